"""The norm bound of a peer that jumps to its neighbors' round."""

from dataclasses import replace

import numpy as np

from p2pfl.gossip.norm_bound import NormBound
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
