"""A member that gets ready after another one has given up does not split the group."""

import pytest

from p2pfl.core.statements import Advert, Commitments, Ready
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.enrolling import NeverReady
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case
from tests.gossip.round.late_ready import Late, tell
from tests.gossip.round.simulated import outcomes, run


@pytest.mark.long
@pytest.mark.parametrize(("members", "lured"), [(4, ()), (4, (3,)), (5, ()), (8, (3,))])
def test_members_return_to_a_session_that_others_have_begun(monkeypatch, members, lured):
    monkeypatch.setattr(Late, "lured", lured)
    monkeypatch.setitem(LIES, "late", Way("", tell, Late))
    for peer in run(Case(1, "none", None, members, members, 3, release="0.3.0"), "late"):
        assert outcomes(peer) == ["full"] * 4


class LateTwice(NeverReady):
    """Lets two attempts fail. Then it calls half of the members back to the first, and the rest to the second."""

    has_called = False

    def advance(self, *given):
        effects, context, given_up = super().advance(*given), self._context, self._enroll.given_up
        others = [who for who in self.terms.group if who != self.terms.me]
        if not self.has_called and len(given_up) == 2 and context.statements.of(Advert, 2).keys() >= set(others):
            self.has_called = True
            for half, (enrolled, _) in enumerate(given_up):
                ready = context.statements.of(Ready, enrolled.id)[0]
                upload = Commitments(self.terms.round, enrolled.id, (bytes(32),) * len(enrolled.members))
                effects += context.pass_on(map(context.sign, (ready, upload)), others[half::2])
        return effects


def miss_last_attempt(liar, sent):
    return each_own(liar, sent, lambda said: None if getattr(said, "attempt", 0) == 2 else said)


@pytest.mark.long_except("4")
@pytest.mark.parametrize("members", [4, 6])
def test_members_do_not_return_to_different_sessions(monkeypatch, members):
    monkeypatch.setitem(LIES, "late", Way("", miss_last_attempt, LateTwice))
    for peer in run(Case(1, "none", None, members, members, 2, release="0.3.0"), "late"):
        assert outcomes(peer) == ["full"] * 3
