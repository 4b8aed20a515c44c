"""If one member leaves with the last average, a liar cannot keep the others waiting."""

import pytest

from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.faults import Freeze
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import run


class Staying(AggregationRound):
    """Names its base after training. Then it keeps its links, and neither signs nor leaves."""

    def advance(self, *given):
        return self._enroll.advertise() if self.terms.after_training else super().advance(*given)

    def give_up(self):
        pass


@pytest.mark.parametrize("seconds", [4.5, 12])
def test_all_end_if_a_late_member_completes_the_signatures(monkeypatch, seconds):
    monkeypatch.setitem(LIES, "stay", Way("", session=Staying))
    for peer in run(Case(1, "none", None, 4, 4, 1, release="0.3.0"), "stay", Freeze(2.14, 2.14 + seconds, 3)):
        assert peer.finished
        assert peer.error is None
