"""A sum of shared values stops waiting when a member or the own script has gone for good."""

from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest
import trio
from trio.testing import MockClock

from p2pfl.core.errors import RoundFailed
from p2pfl.core.machine import DroppedOut, Emit, SetTimer
from p2pfl.core.terms import SharedTerms
from p2pfl.core.trace import EvaluationCanceled, WaitingForMetrics
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.node.disk.shared_values import OWN_STATISTICS
from p2pfl.node.jobs.training import driving
from p2pfl.node.jobs.training.script import link as script_link
from p2pfl.node.jobs.training.script.channel import connect, listen
from p2pfl.node.jobs.training.script.messages import Hello, Sum, packed
from p2pfl.node.jobs.training.shared_statistics import SharedStatistics
from p2pfl.node.monitoring.status_file import StatusWriter
from p2pfl.simulation.case_plans import charter_of
from tests.gossip.sharing.members import PATIENCE, Training, crash_at
from tests.memory import MemoryNetwork, MemoryTransport
from tests.pump import charter_for, identities


@pytest.mark.parametrize("dropped_out", [{"m1"}, set()])
def test_the_last_evaluation_is_canceled_when_a_member_leaves_the_job(tmp_path, dropped_out):
    training = Training(tmp_path, [0, 1], peers=4)
    status = StatusWriter(tmp_path / "status.json")

    async def watch():
        fed = []
        with trio.move_on_after(1.5 * driving.POLL_SECONDS):
            await driving.report_dropouts(Mock(feed=fed.append), charter_of(training.case), status, lambda: dropped_out)
        assert fed[:1] in ([], [DroppedOut(frozenset({"peer-1"}))])
        return [SetTimer(each.key, training.network.now) for each in fed[1:]]

    def with_watch(effects):
        events = [each.event for each in effects if isinstance(each, Emit)]
        for event in events:
            status.note(event)
        if any(isinstance(each, WaitingForMetrics) for each in events):
            return effects + trio.run(watch, clock=MockClock(autojump_threshold=0))
        return effects

    training.members[0].tamper = with_watch
    peers = training.run(crash_at(1, Topic.KEY, restart_after=None)).network.peers
    for place in (0, 2, 3):
        ((at, canceled),) = [each for each in peers[place].events if isinstance(each[1], EvaluationCanceled)]
        assert canceled.members == (peers[1].name,)
        assert (at < PATIENCE) == bool(dropped_out)
        assert training.is_done(place)


def test_the_sum_of_statistics_stops_when_its_script_hangs_up(tmp_path, monkeypatch):
    listener = listen(tmp_path)
    monkeypatch.setattr(script_link, "listen", lambda _: listener)
    shared = SharedTerms(statistics={"rows": {"type": "int64"}})
    me = identities(3)[0]
    home = Mock(run_path=tmp_path, config=Mock(listen=(), announce=()))
    transport = MemoryTransport(MemoryNetwork(), me.peer_id)
    first = connect(tmp_path)
    charter = charter_for(3, 1, start=60.0)
    statistics = SharedStatistics(home, charter, Mock(identity=me), lambda: transport, watch=lambda _: first.close())

    def summer(values, is_gone):
        assert not is_gone()
        with pytest.raises(RoundFailed, match="the script has ended") as raised:
            statistics.totals(values, is_gone)
        raise raised.value

    spy = Mock(side_effect=summer)
    first.send(packed(Sum({"rows": np.array(10)})))
    with closing(connect(tmp_path)) as second:
        second.send(packed(Hello(7, True, {}, has_summed=True)))
        link = script_link.ScriptLink(tmp_path, None, shared, spy)
        assert link.hello.examples == 7
        link.refuse("the test is over")
    spy.assert_called_once()
    assert not (tmp_path / OWN_STATISTICS).exists()  # So the next script may give corrected values.
