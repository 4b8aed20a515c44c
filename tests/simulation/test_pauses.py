"""A pause that is shorter than `deadlines.round` costs no round, and a longer one costs a bounded time."""

import pytest

from p2pfl.core.machine import Compute
from p2pfl.core.trace import RoundEnded
from p2pfl.gossip.round.deadlines import RttEstimator, Timeouts, Wait
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.traffic import Traffic
from p2pfl.simulation.faults import Schedule, Stall
from p2pfl.simulation.invariants import InvariantViolated
from p2pfl.simulation.log import StepEntry
from p2pfl.simulation.matrix import PATIENCE
from p2pfl.simulation.matrix.pauses import PAUSE_NETWORKS, PAUSE_STAGES, Pause, PauseDirector, run_pause
from p2pfl.simulation.standard import Case, standard_network

THREE = {"peers": 3}
FOUR = {"peers": 4}
STAR = {"peers": 4, "topology": "ring"}
NOISY = FOUR | {"noise": 1.0, "clip_norm": 1.0}


def run(settings, pause):
    """Return the network after one round with the pause, and that round's records at the members of its sum."""
    director = PauseDirector(pause)
    network = standard_network(
        Case(1, "pauses", Schedule(), rounds=1, release="0.5.0", **settings), director=director, log=True
    )
    network.run(PATIENCE)
    assert len(director.paused) == pause.members
    ended = [event for peer in network.peers for _, event in peer.events if isinstance(event, RoundEnded)]
    return network, [each for each in ended if each.round == 0 and each.enrolled]


NEEDED = {
    "before it is ready": (THREE, Pause("Deal", 17.0)),
    "before its upload": (THREE, Pause("Uploading", 8.0)),
    "all disks are slow": (THREE, Pause("Uploading", 8.0, members=3, fault=Stall)),
    "without links, before its vote": (THREE, Pause("Vote", 55.0)),
    "without links, before it reveals": (THREE, Pause("Reveal", 55.0)),
    "two, in the check": (FOUR, Pause("Challenge", 30.0, members=2)),
    "in a star, before its upload": (STAR, Pause("Uploading", 8.0)),
    "in a star, in the check": (STAR, Pause("Challenge", 17.0)),
}


@pytest.mark.parametrize("name", NEEDED)
def test_a_sum_waits_for_a_member_that_it_needs(name):
    settings, pause = NEEDED[name]
    _, ended = run(settings, pause)
    assert {(each.outcome, each.attempt) for each in ended} == {("full", 0)}
    assert max(each.seconds for each in ended) < pause.seconds + 10


def test_a_sum_does_not_wait_for_a_member_that_it_can_spare():
    _, ended = run(FOUR, Pause("Uploading", 17.0))
    assert sum(each.outcome == "full" and each.seconds < 17 for each in ended) == 3


def test_the_tables_of_the_noise_get_a_thread_and_time():
    network, ended = run(NOISY, Pause("Uploading", 8.0, fault=Stall))
    assert [each.outcome for each in ended] == ["full"] * 4
    effects = [effect for entry in network.log if isinstance(entry, StepEntry) for effect in entry.effects]
    assert [each.key.step for each in effects if isinstance(each, Compute) and each.is_slow] == [Step.MASK] * 4


def test_the_invariant_finds_a_lost_round(monkeypatch):
    monkeypatch.setattr(Timeouts, "allow_pause", lambda *_, **__: None)
    with pytest.raises(InvariantViolated, match="lost round 0 to a pause"):
        run(STAR, Pause("Challenge", 17.0))


def default_timeouts():
    """Stages of one second, and `deadlines.round = 60`."""
    return Timeouts(0.0, RttEstimator(0.25, 7.5).after(0.01), Traffic(0.0))


def test_a_member_that_stays_silent_is_awaited_once_in_a_round():
    timeouts = default_timeouts()
    for wait, ends_at in ((Wait.COLLECT, 92.0), (Wait.VOTERS, 94.0)):
        timeouts.set(wait, 2.0)
        while not timeouts.is_due(wait) and timeouts.now < 1000:
            timeouts.move_to(timeouts.now + 0.25)
            timeouts.allow_pause(wait)
        assert timeouts.now == ends_at


@pytest.mark.parametrize(("wakes_at", "left"), [(2.1, 0.0), (50.0, 2.0), (3600.0, 0.0)])
def test_a_peer_does_not_count_its_own_pause(wakes_at, left):
    timeouts = default_timeouts()
    timeouts.set(Wait.COLLECT, 2.0)
    timeouts.move_to(wakes_at)
    assert timeouts.left(Wait.COLLECT) == left


@pytest.mark.long
@pytest.mark.parametrize("seed", range(0, len(PAUSE_NETWORKS) * len(PAUSE_STAGES), 5))
def test_no_pause_at_any_stage_costs_a_round(seed):
    """Five does not divide the number of stages, so each stage and each network has its turn."""
    assert run_pause(seed) == ""
