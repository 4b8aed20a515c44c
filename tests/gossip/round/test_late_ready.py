"""A member that gets ready after another one has given up does not split the group."""

import pytest

from p2pfl.core.machine import Send
from p2pfl.core.statements import Advert, Commitments, Deal, Enrollment, Ready
from p2pfl.core.wire import Ping
from p2pfl.gossip.round.session import Session
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.enrolling import NeverReady
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case
from tests.gossip.round.test_all_sums import outcomes, run


class Late(Session):
    """Seems gone to member 2, and gets ready when that has given up. It also lures these members away."""

    lured = ()
    has_left = is_ready = False

    def advance(self, *given):
        effects, context, terms = super().advance(*given), self._context, self.terms
        if self.is_member and not self.has_left:
            self.has_left = True
            effects.append(Send(terms.roster[2], Ping(terms.charter, terms.round + 1)))
        if not self.is_ready and (advert := context.statements.of(Advert, 1).get(2)):
            self.is_ready = True
            effects += context.pass_on([context.sign(advert)], self.lured)
            effects += context.show((Ready,), self.id, set(terms.group) - set(self.lured))
        if sum(self.heard_at(who) < 0 for who in (0, 2, 3)) == 3:
            self.give_up()
        return effects


def tell(liar, sent):
    kinds = Advert, Enrollment, Deal, *([Ready] if liar.session and liar.session.is_ready else [])
    return each_own(liar, sent, lambda said: said if isinstance(said, kinds) else None)


@pytest.mark.long
@pytest.mark.parametrize(("members", "lured"), [(4, ()), (4, (3,)), (5, ()), (8, (3,))])
def test_members_return_to_a_session_that_others_have_begun(monkeypatch, members, lured):
    monkeypatch.setattr(Late, "lured", lured)
    monkeypatch.setitem(LIES, "late", Way("", tell, Late))
    for peer in run(Case(1, "none", None, members, members, 3, masked=True, protection=4), "late"):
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
    for peer in run(Case(1, "none", None, members, members, 2, masked=True, protection=4), "late"):
        assert outcomes(peer) == ["full"] * 3
