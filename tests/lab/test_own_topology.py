"""An own topology is followed if it changes, and gets a warning if it never connects."""

import networkx as nx
import numpy as np
import pytest

from p2pfl.lab import Topology, schedule_of
from p2pfl.lab.results.outdated import MENDED, faults_of
from p2pfl.lab.scenario_topology import topology_of
from p2pfl.lab.theory.matrix import to_dense
from tests.lab.scenarios import scenario


def own(matrix, **attributes):
    return type("Own", (Topology,), {"matrix": staticmethod(matrix), **attributes})()


def pairs(peers, round, random):
    return nx.Graph((peer, (peer + 1) % peers) for peer in range(round % 2, peers, 2))


def shuffled(peers, round, random):
    return nx.cycle_graph(random.permutation(peers).tolist())


def test_alternating_pairs_are_followed_without_a_warning(caplog):
    schedule = schedule_of(own(pairs), 6, 0)
    assert [to_dense(schedule.at(round))[0, 1] for round in range(4)] == [0.5, 0, 0.5, 0]
    assert caplog.messages == []


@pytest.mark.parametrize(("rounds", "changed"), [(90, {77}), (10**6, range(900_000, 10**6))])
def test_a_late_change_is_found(rounds, changed, monkeypatch):
    monkeypatch.setattr("p2pfl.lab.settings.own_topology.PROBED_ROWS", 600)

    def matrix(peers, round, random):
        return nx.path_graph(peers) if round in changed else nx.cycle_graph(peers)

    assert schedule_of(own(matrix), 6, 0, rounds).period is None


def test_a_static_graph_keeps_one_matrix(caplog):
    assert schedule_of(own(lambda peers, *_: nx.cycle_graph(peers)), 6, 0).period == 1
    assert caplog.messages == []


@pytest.mark.parametrize(("attributes", "period"), [({}, None), ({"period": 1}, 1), ({"period": None}, None)])
def test_a_random_graph_is_asked_for_its_period(attributes, period, caplog):
    assert schedule_of(own(shuffled, **attributes), 6, 0).period == period
    assert ("period = 1 to keep the first" in caplog.text) == (not attributes)


@pytest.mark.parametrize(
    ("topology", "parts"),
    [
        (own(pairs, period=1), 3),
        (own(lambda peers, *_: np.eye(peers), period=None), 6),
        (own(lambda peers, *_: np.eye(peers)[[0] * peers], sums="row"), 6),
    ],
)
def test_peers_that_never_connect_get_a_warning(topology, parts, caplog):
    schedule_of(topology, 6, 0, 10)
    assert f"Own never connects all peers in 10 rounds: {parts} parts" in caplog.text


LATE = """
import networkx as nx
from p2pfl.lab import Topology

class Late(Topology):
    def matrix(self, peers, round, random):
        return nx.cycle_graph(peers) if round < 8 else nx.complete_graph(peers)
"""


@pytest.mark.parametrize(("steps", "period"), [(1, 1), (2, None)])
def test_a_scenario_probes_each_averaging_of_its_rounds(steps, period, tmp_path):
    (tmp_path / "late.py").write_text(LATE)
    asked = scenario(averaging={"topology": f"{tmp_path}/late.py:Late", "gossip_steps": steps})
    assert topology_of(asked, 0).period == period
    assert "round 0" in faults_of(asked, {"mended": MENDED.keys() - {"period"}})
