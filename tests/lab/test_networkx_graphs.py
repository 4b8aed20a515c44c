"""Any networkx graph is a topology, as a setting and as what a `Topology` returns, or is refused by name."""

import networkx as nx
import numpy as np
import pytest

from p2pfl import Scenario, simulate
from p2pfl.core.errors import InvalidConfig
from p2pfl.lab import Topology, open_runs, schedule_of
from p2pfl.lab.compare import compare
from p2pfl.lab.scenario_topology import topology_of
from p2pfl.lab.settings.scenario_graph import node_names
from p2pfl.lab.sweep import points, sweep
from p2pfl.lab.theory.matrix import to_dense

PATH = np.array([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3
PUSHED = np.array([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]])
ARROWS = [(0, 1), (0, 2), (1, 2), (2, 0)]
LAZY = np.array([[0.9, 0.1, 0], [0.1, 0.7, 0.2], [0, 0.2, 0.8]])
TASK = """
import networkx as nx, numpy as np, torch, p2pfl
from p2pfl.lab import Topology

class Levels(p2pfl.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def data(self, settings):
        examples = p2pfl.Examples(torch.ones(8, 1), torch.tensor([0.0, 3, 6, 12]).repeat(2)[:, None])
        return p2pfl.Data(examples, examples, owners=np.array(["north", "east", "west", "south"] * 2))

    def loss(self, outputs, targets):
        return (outputs - targets).square().mean()

    def metrics(self, outputs, targets):
        return {}

class Line(Topology):
    def matrix(self, peers, round, random):
        return nx.path_graph(["north", "east", "west", "south"])
"""


def given(graph, **options):
    return topology_of(Scenario(averaging={"topology": graph, "options": options}), 0)


def returning(matrix, peers=3, **attributes):
    return schedule_of(
        type("Own", (Topology,), {"matrix": lambda *given: matrix(given[2]), **attributes})(), peers, 0, 4
    )


def small(tmp_path, topology, **settings):
    (tmp_path / "own.py").write_text(TASK)
    return Scenario(
        data={"task": f"{tmp_path}/own.py:Levels", "partition": "owners"}, averaging={"topology": topology},
        training={"rounds": 1, "local_steps": 1, "learning_rate": 0.5}, **settings,
    )  # fmt: skip


@pytest.mark.parametrize(
    ("graph", "weights", "matrix", "kind"),
    [
        (nx.Graph([("bank 10", "bank 2"), ("bank 2", "bank 1")]), None, PATH, "doubly"),
        (nx.grid_2d_graph(1, 3), None, PATH, "doubly"),
        (nx.MultiGraph([(1, 2), (2, 1), (2, 3), (3, 3)]), None, PATH, "doubly"),
        (nx.from_numpy_array(np.ceil(PATH)), None, PATH, "doubly"),
        (nx.DiGraph(ARROWS), None, PUSHED, "column"),
        (nx.from_numpy_array(LAZY), "file", LAZY, "doubly"),
        (nx.from_numpy_array(LAZY - np.diag(LAZY.diagonal())), "file", LAZY, "doubly"),
        (nx.from_numpy_array(PUSHED.T, create_using=nx.DiGraph), "file", PUSHED, "column"),
        (nx.from_numpy_array(PUSHED, create_using=nx.DiGraph), "file", PUSHED.T, "row"),
    ],
)
def test_each_kind_of_graph_gives_its_matrix(graph, weights, matrix, kind, caplog):
    for schedule in (given(graph, **({"weights": weights} if weights else {})), returning(lambda _: graph)):
        assert np.allclose(to_dense(schedule.at(0)), matrix)
        assert schedule.kind == kind
    assert caplog.messages == []


def weighted(*links, kind=nx.Graph):
    return kind([(one, other, {} if weight is None else {"weight": weight}) for one, other, weight in links])


@pytest.mark.parametrize(
    ("graph", "words"),
    [
        (nx.path_graph([1, "1", 2]), "both written '1'"),
        (nx.path_graph([1, 2, object()]), "object without a name"),
        (weighted(("a", "b", 0.1), ("a", "b", 0.2), ("b", "c", 0.1), kind=nx.MultiGraph), "a to b is there twice"),
        (weighted(("a", "b", 0.1), ("b", "c", None)), "b to c has the weight None"),
        (weighted(("a", "b", 0.1), ("b", "c", np.nan)), "b to c has the weight nan"),
        (weighted((0, 1, 0.1), (1, 2, 0.1), (2, 2, 0.5)), "peer 2 sum to 0.6"),
        (weighted((0, 1, 3), (1, 2, 4)), "peer 1 has 7"),
    ],
)
def test_an_unclear_graph_is_refused_by_name(graph, words):
    with pytest.raises((InvalidConfig, ValueError), match=words):
        given(graph, weights="file")
    with pytest.raises(InvalidConfig, match=f"Own.matrix: .*{words}"):
        returning(lambda _: graph)


def test_weights_of_a_given_graph_need_a_decision():
    with pytest.raises(InvalidConfig, match="to metropolis-hastings if not"):
        given(nx.karate_club_graph())
    assert given(nx.karate_club_graph(), weights="metropolis-hastings").n == 34


@pytest.mark.parametrize("graph", [nx.empty_graph(3), nx.path_graph(3, nx.DiGraph)])
def test_a_graph_that_never_connects_gets_a_warning(graph, caplog):
    given(graph)
    assert "the graph never connects all peers: 3 parts" in caplog.text


def test_an_adjacency_matrix_that_only_passes_models_on_gets_one_warning(caplog):
    hops = nx.from_numpy_array(np.roll(np.eye(3), 1, 1), create_using=nx.DiGraph)
    returning(lambda _: hops)
    assert caplog.text.count("do not average") == 1
    hops.add_edge(0, 0, weight=0)
    assert np.array_equal(to_dense(returning(lambda _: hops).at(0)), np.roll(np.eye(3), 1, 0))
    assert len(caplog.messages) == 1


def test_an_array_as_topology_is_refused_with_a_way_to_give_it():
    with pytest.raises(ValueError, match="is an array; return it from"):
        given(np.eye(3))


@pytest.mark.parametrize("kind", [int, float])
def test_owners_that_are_whole_floats_sit_at_the_nodes_with_their_numbers(kind, tmp_path):
    scenario = small(tmp_path, nx.path_graph(list(map(kind, [1, 2, 3, 10]))))
    (tmp_path / "own.py").write_text(TASK.replace('["north", "east", "west", "south"] * 2', "[1.0, 2, 3, 10] * 2"))
    models = []
    simulate(scenario, observe=lambda state: models.append(state.models.flatten().tolist()))
    assert models[1] == pytest.approx([1, 3, 7, 10], abs=1e-4)


def test_returned_graphs_must_keep_their_nodes_and_their_sums():
    with pytest.raises(InvalidConfig, match="round 1 has the node 'd'"):
        returning(lambda round: nx.path_graph("abd" if round else "abc"))
    with pytest.raises(InvalidConfig, match='round 1, only each column sums to 1; give the class sums = "column"'):
        returning(lambda round: nx.DiGraph(ARROWS) if round else nx.cycle_graph(3, nx.DiGraph))
    assert np.allclose(to_dense(returning(lambda _: nx.DiGraph(ARROWS), sums="row").at(0)).sum(1), 1)


@pytest.mark.parametrize("engine", ["dense", "simnet"])
@pytest.mark.parametrize("way", ["graph", "class"])
def test_owners_sit_at_the_nodes_with_their_names(way, engine, tmp_path):
    line = nx.path_graph(["north", "east", "west", "south"]) if way == "graph" else f"{tmp_path}/own.py:Line"
    scenario = small(tmp_path, line, peers=4, engine=engine)
    models = []
    simulate(scenario, observe=lambda state: models.append(state.models.flatten().tolist()))
    expected = {"north": 1, "east": 3, "west": 7, "south": 10}  # One step reaches the owner's level.
    assert dict(zip(node_names(scenario), models[1], strict=True)) == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize(
    ("graph", "words"), [(nx.cycle_graph(4, nx.DiGraph), "is directed"), (nx.Graph(["ab", "cd"]), "from a to all")]
)
def test_real_peers_refuse_what_they_cannot_link(graph, words, tmp_path):
    with pytest.raises(InvalidConfig, match=words):
        simulate(small(tmp_path, graph, engine="simnet"))


def test_a_sweep_keeps_its_graphs_and_tells_them_apart(tmp_path):
    star = nx.star_graph(3)
    star.name = "hub"
    graphs = [star, nx.path_graph(4), nx.path_graph([1, 0, 2, 3]), "ring"]
    scenario = small(tmp_path, nx.complete_graph(4), peers=4, sweep={"averaging.topology": graphs})
    swept = sweep(scenario, tmp_path, jobs=1)
    hub, one, other, ring = compare(swept.runs).labels
    assert (hub, ring, one[:-6], other[:-6]) == ("hub", "ring", "graph of 3 links #", "graph of 3 links #")
    assert set(swept.frame["averaging.topology"]) == {hub, one, other, ring}
    assert {run.scenario.hash() for run in open_runs(swept.folder)} == {each.hash() for each in points(scenario)}


def test_the_graph_gives_the_number_of_peers():
    swept = Scenario(sweep={"averaging": [{"topology": nx.petersen_graph()}, {"topology": nx.path_graph(3)}]})
    assert [point.peers for point in points(swept)] == [10, 3]
    with pytest.raises(ValueError, match="the graph has 3 nodes, and peers is 4"):
        Scenario(peers=4, averaging={"topology": nx.path_graph(3)})
