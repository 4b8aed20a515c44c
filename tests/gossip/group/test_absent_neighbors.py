"""In stars, `deadlines.absent` also limits the wait between two rounds."""

import pytest

from p2pfl.core.trace import Waiting
from p2pfl.gossip.group.star_machine import StarMachine
from p2pfl.gossip.overlay.plan import Plan
from tests.pump import GroupPump

ABSENT = 300.0


class Ring(GroupPump):
    """Five peers on a ring, whose links all fall when peer 0 enters a round."""

    masked = True

    def __init__(self, round, absent=ABSENT):
        self.absent = absent
        super().__init__(5, rounds=12)
        self.start()
        self.run(until=lambda: self.round_of(0) >= round)
        for link in self.first_links():
            self.part(*link)

    def build(self, place, known):
        averaging = self.charter.averaging.model_copy(update={"topology": "ring", "tolerance": 1e3})
        deadlines = self.charter.deadlines.model_copy(update={"absent": self.absent})
        self.charter = self.charter.model_copy(update={"averaging": averaging, "deadlines": deadlines})
        settling = Plan.for_peer(self.charter, self.roster[place])
        return StarMachine(self.plan(place), settling, self.keyring(place), self.initial, known, self.masks(place))

    def first_links(self):
        return list(self.plan(0).graph.edges)


@pytest.mark.long_except("1")
@pytest.mark.parametrize("round", [1, 2, 3, 4])
def test_peers_without_neighbors_end_and_say_why(round):
    ring = Ring(round)
    ring.run(until=lambda: ring.now > ABSENT - 10)
    assert not any(node.finished for node in ring.nodes.values())
    ring.run(limit=ABSENT + 100)
    assert all("did not come back within 300 s" in str(node.error) for node in ring.nodes.values())
    for place, node in enumerate(ring.nodes.values()):
        plan = ring.plan(place)
        blamed = str(node.error).partition(": ")[2].partition(" did not")[0].split(", ")
        assert set(blamed) <= {plan.names[who] for who in plan.neighbors}


@pytest.mark.long
@pytest.mark.parametrize(("absent", "away"), [(ABSENT, 200), (None, 1000)])
def test_they_say_that_they_wait_and_go_on_when_the_neighbors_return(absent, away):
    ring = Ring(2, absent)
    ring.run(until=lambda: ring.now > away)
    assert all(sum(isinstance(event, Waiting) for event in node.events) == 1 for node in ring.nodes.values())
    for link in ring.first_links():
        ring.join(*link)
    ring.run()
    assert not any(node.error for node in ring.nodes.values())
