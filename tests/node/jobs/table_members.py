"""Members with tables of chosen sizes, and a start of their training that stops short of the network."""

import numpy as np
import pytest

from p2pfl.core.table_terms import TableTerms
from p2pfl.learning.credit import TABLE, draw_credits
from p2pfl.node.charter.noise_terms import with_noise
from p2pfl.node.jobs.training import run
from p2pfl.tables.draft import with_scales
from tests.node.jobs.peers import found


def noisy(folder, sizes, rounds=3, **averaging):
    """Return the folders of members with so many rows, under the default noise."""
    terms = with_noise({"training": {"rounds": 60}, "averaging": averaging}, 3.0)
    terms["training"]["rounds"] = rounds
    return with_tables(folder, sizes, terms)


def tables(folder, sizes):
    """Write tables with so many rows; return their terms, and each one's `[data]`."""
    random, data = np.random.RandomState(0), []
    for place, rows in enumerate(sizes):
        draw_credits(random.randint(4, size=rows), random).to_csv(folder / f"{place}.csv", index=False)
        data.append({"path": str(folder / f"{place}.csv")})
    return TableTerms.model_validate(with_scales(TABLE.model_dump(exclude_none=True), folder / "0.csv")), data


def with_tables(folder, sizes, terms):
    table, data = tables(folder, sizes)
    return found(folder, len(sizes), "tabular", terms, table, data)


class Crash(Exception):
    pass


def begin(peer, monkeypatch):
    """Run a peer up to the moment when it would first use the network."""

    async def crash(*_):
        raise Crash

    monkeypatch.setattr(run._Run, "_take_part", crash)
    with pytest.raises(Crash):
        run.run_charter(peer)
