"""What people read of forwarded connections."""

from types import SimpleNamespace

import networkx as nx
import pytest
import trio
from trio.testing import MockClock

from p2pfl.core.errors import Unreachable
from p2pfl.core.terms import Deadlines
from p2pfl.core.trace import Entry, Note, decode_entry, encode_entry
from p2pfl.gossip.group import events
from p2pfl.node.doctor.examine import _next_step
from p2pfl.node.doctor.findings import Environment, Finding, Level
from p2pfl.node.doctor.member_checks import member_findings
from p2pfl.node.doctor.probes import Visit
from p2pfl.node.jobs.forwarders import forwarder_facts, with_paths
from p2pfl.node.jobs.training.job_shared import link_warning
from p2pfl.node.monitoring.paths import Paths, keep_paths, last_paths, splits_of
from p2pfl.web.language import reword
from tests.pump import charter_for

CHARTER = charter_for(4, 1, topology="groups").model_copy(update={"forwarding": True, "name": "job-1"})
A, B, C, D = CHARTER.names()


@pytest.mark.parametrize("graph", [nx.florentine_families_graph(), nx.barbell_graph(4, 2), nx.cycle_graph(6)])
def test_the_splitting_members_are_the_articulation_points(graph):
    for me in graph:
        splits = splits_of(graph.edges, me)
        assert splits.keys() == set(nx.articulation_points(graph))
        for lost in splits.keys() - {me}:
            rest = graph.subgraph(set(graph) - {lost})
            assert set(splits[lost]) == set(rest) - nx.node_connected_component(rest, me)


@pytest.fixture
def folder(tmp_path):
    """The folder of the first member on a path, whose connection to the last has broken."""
    a, b, c, d = CHARTER.roster()
    transport = SimpleNamespace(
        identity=a,
        member_links=lambda: {(a, b), (b, c)},
        path_to={a: (), b: (), c: (b,), d: (b, c)}.get,
        is_connected=lambda peer: peer != d,
    )

    async def keep():
        with trio.move_on_after(5):
            await keep_paths(tmp_path, CHARTER, transport)

    trio.run(keep, clock=MockClock(autojump_threshold=0))
    return tmp_path


def test_a_version_without_forwarding_clears_the_paths(folder):
    assert last_paths(folder) == Paths(
        me=A, through={C: (B,)}, broken={D: (B, C)}, splits={B: (C,)}, links=frozenset({(A, B), (B, C)})
    )
    trio.run(keep_paths, folder, CHARTER.model_copy(update={"forwarding": None}), None)
    assert last_paths(folder) == Paths()


def test_only_an_approver_that_depends_on_forwarders_is_told(folder):
    (fact,) = forwarder_facts(SimpleNamespace(folder=folder / "jobs/1", charter=CHARTER))
    assert fact.text.startswith(f"you reach {C} through {B}; you reach {D} through {B}, {C}; a forwarder")
    assert fact.text.endswith("their updates")
    assert not {"reach", "forwarder"} & {*reword("zh", fact.text).split()}
    neighbors = CHARTER.model_copy(update={"members": (CHARTER.member(A), CHARTER.member(B))})
    assert not forwarder_facts(SimpleNamespace(folder=folder / "jobs/1", charter=neighbors))


@pytest.mark.parametrize(
    "note",
    [
        events.suspended_for_losses(1, D, 4),
        events.suspended_for_standstill(1, D, 4),
        events.unready(1, D, 4, is_star=True),
        events.common_cause(1, [B, D], 4),
    ],
)
def test_a_suspension_names_the_path_even_if_it_has_broken(folder, note):
    assert with_paths(note, folder / "jobs/1", CHARTER).text.endswith(f"too: the path to {D} led through {B}, {C}")
    assert decode_entry(encode_entry(Entry(0, 0, 0, note))).event == Note(note.text)


def test_a_forwarded_member_is_no_failure():
    failures = {"address": Unreachable("no")}
    visits = {B: Visit(failures), C: Visit(failures, path=(B,)), D: Visit(failures, may_be_forwarded=True)}
    findings = member_findings(CHARTER, visits, Environment(), in_force=True)
    assert [each.level for each in findings] == [Level.FAIL, Level.OK, Level.OK]
    assert findings[1].what.endswith(f"through {B}")


def test_earlier_paths_outlast_a_restart_and_a_new_path(folder):
    a, _, c, d = CHARTER.roster()
    transport = SimpleNamespace(identity=a, member_links=set, is_connected=lambda peer: peer == c)
    transport.path_to = lambda peer: (d,) if peer == c else ()

    async def keep():
        with trio.move_on_after(5):
            await keep_paths(folder, CHARTER, transport)

    trio.run(keep, clock=MockClock(autojump_threshold=0))
    assert last_paths(folder) == Paths(me=A, through={C: (D,)}, broken={C: (B,), D: (B, C)})


def test_a_ring_splits_only_if_two_members_leave():
    ring = Paths(links=frozenset(zip("abcd", "bcda", strict=True)))
    assert (ring.cut_off("a", "acd"), ring.cut_off("a", "ac"), ring.cut_off("b", "ac")) == ([], ["c"], [])


def test_the_last_sum_warns_of_a_member_that_nobody_forwards_to():
    ring = charter_for(4, 3).model_copy(update={"deadlines": Deadlines(training=60, reconnect=90)})
    assert not link_warning(ring, [C])
    ring = ring.model_copy(
        update={"averaging": ring.averaging.model_copy(update={"last_sum": True, "masks": "on", "protection": 4})}
    )
    assert link_warning(ring, [C]).startswith("the sum of all needs")
    assert link_warning(ring, [C]).endswith("--set averaging.last_sum=false")


def test_an_evaluation_has_no_updates_to_warn_of(folder, monkeypatch):
    monkeypatch.setattr(type(CHARTER), "is_evaluation", True)
    (fact,) = forwarder_facts(SimpleNamespace(folder=folder / "jobs/1", charter=CHARTER))
    assert fact.text.endswith("behind it absent")
    assert "forwarder" not in reword("zh", fact.text)


def test_the_next_step_tells_an_absent_member_from_a_fault_here():
    absent = Finding("reach", Level.FAIL, "does not answer", "ask it", B)
    assert _next_step(None, CHARTER, [absent]).startswith(f"only the connection to {B} fails")
    assert _next_step(None, CHARTER, [absent, Finding("disk", Level.FAIL, "full", "")]).startswith("correct the 2")
