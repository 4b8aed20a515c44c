"""Owners sit at the nodes that bear their names."""

import numpy as np
import pytest

from p2pfl.lab.results.outdated import MENDED, faults_of
from p2pfl.lab.setup import Setup
from p2pfl.lab.simulate import simulate
from tests.lab.scenarios import OWNED_TASK, scenario

OWNERS = ["west", "east", "south", "north", "center"]
RING = [("south", "west"), ("west", "north"), ("north", "center"), ("center", "east"), ("east", "south")]


@pytest.fixture
def consortium(tmp_path):
    def consortium(links=RING, owners=OWNERS, topology="graph", **values):
        (tmp_path / "sites.py").write_text(OWNED_TASK % 1)
        (tmp_path / "links.txt").write_text("".join(f"{one} {other}\n" for one, other in links))
        graph = {"options": {"file": str(tmp_path / "links.txt")}} if topology == "graph" else {"edges": links}
        return scenario(
            peers=5, averaging={"topology": topology, **graph}, evaluation={"peers": 0},
            data={"task": f"{tmp_path}/sites.py:Owned", "partition": "owners", "settings": {"owners": owners}},
            training={"rounds": 1, "local_steps": 1, "learning_rate": 1.0}, **values,
        )  # fmt: skip

    return consortium


@pytest.mark.parametrize("engine", ["dense", "simnet"])
@pytest.mark.parametrize("topology", ["graph", "edges"])
def test_each_owner_averages_with_the_neighbors_that_the_graph_names(consortium, topology, engine, caplog):
    models = []
    run = simulate(consortium(topology=topology, engine=engine), observe=lambda state: models.append(state.models + 0))
    for owner, model in zip(run.peers[run.peers["round"] == 1]["owner"], models[-1], strict=True):
        star = {end for link in RING if owner in link for end in link}
        assert float(model) == pytest.approx(np.mean([3.0 ** OWNERS.index(name) for name in star]), rel=1e-4)
    assert "random places" not in caplog.text


def test_numbered_owners_keep_their_nodes_when_attackers_get_random_places(consortium):
    owners = [10, 2, 7, 30, 4]
    links = list(zip(owners, np.roll(owners, 1), strict=True))
    setup = Setup(consortium(links, owners, attackers={"attack": "sign-flip", "count": 1}))
    for seed in range(3):
        assert [owners[row] for row in setup.shares(seed).order] == [sorted(owners)[at] for at in setup.places(seed)]


def test_a_name_that_differs_gets_a_warning(consortium, caplog):
    Setup(consortium(owners=["West", *OWNERS[1:]]))
    assert "no node is called 'West' and no owner is called 'west'" in caplog.text


def test_stored_runs_of_owners_on_a_named_graph_are_outdated(consortium):
    stored = {"mended": MENDED.keys() - {"owners"}}
    assert "random places" in faults_of(consortium(), stored)
    assert not faults_of(scenario(data={"partition": "owners"}), stored)
