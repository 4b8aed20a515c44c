"""An honest leader is not left out because a liar has kept its advert from it."""

from p2pfl.core.machine import Send
from p2pfl.core.statements import Advert, Enrollment, Vote
from p2pfl.core.wire import Bye, StatementMessage
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.faults import Slow
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import outcomes, run


class Early(AggregationRound):
    def advance(self, now, *given):
        self.training_ends = self.training_ends or now
        return super().advance(now, *given)


def tell(liar, sent):
    """Say goodbye to the first honest leader in place of an advert."""
    if liar.session is None or liar.session.terms.after_training:
        return sent
    terms = liar.session.terms
    leader = terms.roster[min(set(terms.group) - {liar.place}, key=lambda who: terms.leader_rank(0, who))]

    def change(effect):
        if isinstance(effect, Send) and effect.peer == leader and isinstance(effect.message, StatementMessage):
            statement = effect.message.statement
            if statement.signer == liar.place and isinstance(statement.content, Advert):
                return Send(leader, Bye(terms.charter, 0))
        return effect

    return each_own(liar, [*map(change, sent)], lambda said: None if isinstance(said, Vote | Enrollment) else said)


def test_an_early_advert_that_the_leader_lacks_costs_nothing(monkeypatch):
    monkeypatch.setitem(LIES, "hide", Way("", tell, Early))
    slow = [Slow(0.0, 1000.0, who, 4) for who in range(4)]
    for peer in run(Case(1, "none", None, 4, 4, 3, release="0.3.0"), "hide", *slow):
        assert outcomes(peer) == ["full"] * 4
