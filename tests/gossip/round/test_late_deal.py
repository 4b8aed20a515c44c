"""A member that deals after another one has given up is left out, and not the other one."""

import pytest

from p2pfl.core.machine import Send
from p2pfl.core.statements import Advert, Deal, Enrollment, Ready
from p2pfl.core.wire import Ping
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import outcomes, run


class Late(AggregationRound):
    """Seems gone to member 2."""

    def advance(self, *given):
        was_member, terms = self.is_member, self.terms
        effects = super().advance(*given)
        if self.is_member and not was_member:
            effects.append(Send(terms.roster[2], Ping(terms.charter, terms.round + 1)))
        if sum(self.heard_at(who) < 0 for who in (0, 2, 3)) > 1:
            self.give_up()
        return effects


def tell(liar, sent):
    has_given_up = liar.session and 2 in liar.session._context.statements.of(Advert, liar.session.attempt + 1)
    kinds = Advert, Enrollment, *([Deal, Ready] if has_given_up else [])
    return each_own(liar, sent, lambda said: said if isinstance(said, kinds) else None)


@pytest.mark.long_except("5")
@pytest.mark.parametrize("members", [4, 5])
def test_a_late_deal_costs_no_round(monkeypatch, members):
    monkeypatch.setitem(LIES, "late", Way("", tell, Late))
    for peer in run(Case(1, "none", None, members, members, 3, release="0.3.0"), "late"):
        assert outcomes(peer) == ["full"] * 4
