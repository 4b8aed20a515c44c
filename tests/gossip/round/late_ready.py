"""A liar that says late that it is ready."""

from p2pfl.core.machine import Send
from p2pfl.core.statements import Advert, Deal, Enrollment, Ready
from p2pfl.core.wire import Ping
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.lies.liar import each_own


class Late(AggregationRound):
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
