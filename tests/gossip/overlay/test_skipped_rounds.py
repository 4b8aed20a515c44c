"""The norm bound of a peer that jumps to its neighbors' round."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import Round
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.overlay.own_model import Bounds
from p2pfl.gossip.overlay.plan import Plan
from tests.pump import OverlayPump, charter_for


class Limited(OverlayPump):
    def build(self, peer, known):
        self.plans[peer] = replace(self.plans[peer], norm_bound=NormBound(0.0, 1, local_steps=2))
        return super().build(peer, known)


def end_after_a_lost_disk(kind):
    charter = charter_for(6, 1, rounds=230, topology="complete")
    pump = kind(charter, np.zeros(1, np.float32), lambda peer, round, vector: vector + 1, train_seconds=1.0)
    pump.start()
    node, victim = pump.nodes[pump.roster[0]], pump.roster[2]
    pump.run(until=lambda: 200 in node.adopted)
    pump.kill(victim)
    pump.restart(victim, None)
    pump.run()
    return node.model[0]


def test_a_peer_that_lost_its_disk_draws_the_others_back_no_farther_than_without_a_limit():
    assert end_after_a_lost_disk(Limited) >= end_after_a_lost_disk(OverlayPump)


@pytest.mark.parametrize(
    ("skipped", "first_distance", "moved"),
    [(30, 30, 30 * 7 / 8), (30, 1, 0.25 * 7 / 8), (0, 8, 0.25 * 7 / 8)],
    ids=["still behind", "caught up", "never behind"],
)
def test_a_peer_that_hears_one_of_seven_neighbors_has_caught_up_only_if_that_is_near(skipped, first_distance, moved):
    charter = charter_for(8, 1, rounds=50, topology="complete")
    plan = replace(Plan.for_peer(charter, charter.roster()[0]), norm_bound=NormBound(1.0, 1))
    own = np.zeros(1, np.float32)
    bounds = Bounds(plan, own)
    bounds.skip(skipped)
    one = next(iter(plan.weights))
    bounds.adopted(own, {one: own + first_distance}, {one: plan.weights[one]}, Round(30))
    average = bounds.adopted(own, dict.fromkeys(plan.weights, own + 30), plan.weights, Round(31))
    assert average.vector == pytest.approx([moved], rel=1e-3)
