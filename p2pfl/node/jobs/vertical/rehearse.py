"""A vertical job on files, in one process."""

import os
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.settings import validate
from p2pfl.crypto import suite as suites
from p2pfl.gossip.vertical.script import Progress
from p2pfl.node.disk.store import make_folder
from p2pfl.node.jobs.vertical.files import keep
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.vertical.ids import lots
from p2pfl.vertical.models import Model
from p2pfl.vertical.people import People, read_people
from p2pfl.vertical.protocol import Outcome
from p2pfl.vertical.rehearsal import rehearse
from p2pfl.vertical.report import Report, measured
from p2pfl.vertical.terms import MAX_IDS, MAX_MEMBERS, Choices, VerticalTerms


def rehearse_files(
    files: Sequence[Path],
    terms: Mapping[str, Any],
    holder: Mapping[str, Any],
    partner: Mapping[str, Any],
    *,
    suite: str = "aes",
    options: ReadOptions = NO_OPTIONS,
    output: Path | None = None,
    progress: Progress = lambda *_: None,
) -> Report:
    """Run a job, and return the label holder's report with all members' notes.

    Args:
        files: the label holder's table, then each partner's. Members are named after them.
        terms: keys of `VerticalTerms`.
        holder: the label holder's `Choices`.
        partner: those of each partner.
        suite: the cipher suite.
        options: how to read the files.
        output: gets a folder for each member, with what it would keep.
        progress: is told how far the job is.

    Raises:
        P2pflError: a file or a setting is wrong, or the job fails as it would between real members.
    """
    if not 2 <= len(files) <= MAX_MEMBERS:
        raise InvalidConfig(f"name 2 to {MAX_MEMBERS} tables: first the label holder's, then one for each partner")
    names = [path.name.partition(".")[0] or "table" for path in files]
    names = names if len(set(names)) == len(names) else [f"{name}-{place + 1}" for place, name in enumerate(names)]
    choices = [validate(Choices, dict(each), "the options") for each in [holder] + [partner] * (len(files) - 1)]
    values = {"most_ids": MAX_IDS, "holder": names[0], "id_parts": len(choices[0].id), **terms}
    agreed = validate(VerticalTerms, values, "the job")
    if agreed.holder != names[0]:
        raise InvalidConfig("holder: the label holder is the one whose table comes first; leave it out")
    members = {
        name: read_people(path, agreed, own, is_holder=name == agreed.holder, options=options)
        for name, path, own in zip(names, files, choices, strict=True)
    }
    with ThreadPoolExecutor(os.cpu_count()) as pool:

        def run(people: Mapping[str, People]) -> dict[str, Outcome]:
            return rehearse(agreed, people, suites.suite(suite), progress, pool.map)

        outcomes = run(members)
        found = _transferred(agreed, members, run) if agreed.action == "transfer" else {}
    for name in names if output is not None else ():
        make_folder(folder := Path(str(output)) / name)
        keep(folder, members[name], None)
        keep(folder, members[name], outcomes[name])
    notes = {
        note: name for name in reversed(names) for note in outcomes[name].report.notes if "learns the count" not in note
    }
    told = (*(f"{name}: {note}" for note, name in reversed(notes.items())), *found.pop("notes", ()))
    return outcomes[agreed.holder].report.model_copy(update={"notes": told, **found})


def _transferred(terms: VerticalTerms, members: Mapping[str, People], run: Any) -> dict[str, Any]:
    """Measure a transfer, which real members cannot: repeat it without some people, and score these."""
    own = members[terms.holder]
    common = set.intersection(*(set(each.ids) for each in members.values()))
    is_held = (lots(own.ids, terms.seed) < terms.held_out) & np.array([each in common for each in own.ids])
    kept, held = np.flatnonzero(~is_held), np.flatnonzero(is_held)
    (rows, person), (held_rows, _), y = own.rows_of(kept), own.rows_of(held), np.asarray(own.y)
    fewer = replace(own, ids=[own.ids[at] for at in kept], person=person, x=own.x[:, rows], y=y[rows])
    try:
        outcomes = run({**members, terms.holder: fewer})
    except RoundFailed:
        return {"notes": ["the common people are too few to hold some out and measure the partners' models"]}
    found = {}
    for name, people in members.items():
        if isinstance(model := outcomes[name].model, Model):
            row_of = {people.ids[each]: row for row, each in enumerate(people.person.tolist())}
            x = people.x[:, [row_of[own.ids[each]] for each in own.person[held_rows]]]
            found[name] = measured(y[held_rows], model.predict(x), bool(own.classes))
    return {"model": "each partner's own regression", "held_out": len(held), "partners": found}
