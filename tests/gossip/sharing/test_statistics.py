"""The sum of statistics before a training, in the simulated network."""

import itertools
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Finish, Send, SetTimer, TimerFired
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.messages import Topic
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.gossip.sharing.named_sum import Summing
from p2pfl.gossip.sharing.statistics import STATISTICS, AfterStatistics, StatisticsMachine
from p2pfl.simulation.chance import stream
from p2pfl.simulation.faults import Schedule
from p2pfl.simulation.network.spec import PeerSpec
from p2pfl.simulation.simnet import Network
from tests.gossip.sharing.members import crash_at, is_of_sum

NAMES = {PeerId(f"peer{place}"): name for place, name in enumerate(("north", "south", "east"))}


class Site:
    """Sums its values, and then stays, as a peer that trains does."""

    def __init__(self, place, classes):
        random = np.random.default_rng(place)
        self.me = list(NAMES)[place]
        self.values = {"sum": random.normal(size=3) * 1e9**place, "rows": np.array(2**55 + place)}
        self.values["matrix"] = random.integers(0, 10**9, (classes, classes))
        self.starts = itertools.count(7)  # as after scripts that have waited in vain
        self.chain = self.totals = self.end = None
        self.tamper = lambda effect: effect

    def start(self, disk):
        party = Party(bytes(32), self.me, NAMES, start=next(self.starts), patience=60)
        self.summing = Summing(party, suite("aes"), stream(party.start, self.me).randbytes)
        self.machine = StatisticsMachine(self.summing, lambda: self.values, self.store, self.chain)
        return self

    def store(self, chain, totals):
        self.chain, self.totals = chain, totals

    def handle(self, input, now):
        if input == TimerFired("end"):
            return [Finish()]
        effects = self.machine.handle(input, now)
        if effects and isinstance(effects[-1], Finish):
            self.end = effects.pop()
            effects.append(SetTimer("end", now + 40))
            if self.end.error is None:
                training = Mock(handle=lambda *_: [])
                self.machine = AfterStatistics(training, self.summing.id_of(STATISTICS), self.machine.agreed_chain)
        return [self.tamper(effect) for effect in effects]


def run(director=None, classes=2, change=lambda site: None):
    sites = [Site(place, classes) for place in range(3)]
    change(sites[1])
    specs = [
        PeerSpec(site.me, NAMES[site.me], site.start, None, tuple(p for p in NAMES if p != site.me)) for site in sites
    ]
    Network(specs, Schedule(()), 0, director=director).run(200)
    return sites


def verify(sites):
    for site in sites:
        assert site.end == Finish()
        np.testing.assert_equal(site.totals, sites[0].totals)
    central = {name: sum(site.values[name] for site in sites) for name in sites[0].values}
    np.testing.assert_allclose(sites[0].totals["sum"], central.pop("sum"), rtol=1e-15)
    for name, total in central.items():
        np.testing.assert_array_equal(sites[0].totals[name], total, strict=True)


def test_a_matrix_of_a_thousand_classes_is_summed_exactly():
    verify(run(classes=1000))


@pytest.mark.parametrize("topic", [Topic.KEY, Topic.UPLOAD, Topic.END, Topic.AGREED])
@pytest.mark.parametrize("sent", [0, 1, 2])
def test_all_get_the_same_bits_through_a_kill(topic, sent):
    verify(run(director=crash_at(None, topic, sent, restart_after=20)))


def test_without_a_member_there_is_no_total_and_it_is_named():
    north, _, _ = run(director=crash_at(None, Topic.KEY, restart_after=None))
    assert north.totals is None
    assert "no values of south came" in str(north.end.error)


def test_a_member_that_has_lost_its_totals_is_told_so():
    lose = lambda site: setattr(site, "store", lambda *_: None)  # noqa: E731
    _, south, _ = run(director=crash_at(None, Topic.AGREED, 2), change=lose)
    assert "has lost the totals" in str(south.end.error)


def test_another_shape_gives_no_total():
    sites = run(change=lambda site: site.values.update(matrix=site.values["matrix"].ravel()))
    assert all(site.totals is None and site.end.error for site in sites)


def test_a_liar_cannot_restart_the_sum_for_ever():
    starts = itertools.count(100)

    def with_new_start(effect):
        if not is_of_sum(effect, None, Topic.KEY):
            return effect
        return Send(effect.peer, replace(effect.message, round=next(starts)))

    north, _, _ = run(change=lambda site: setattr(site, "tamper", with_new_start))
    assert "restarted too often" in str(north.end.error)
