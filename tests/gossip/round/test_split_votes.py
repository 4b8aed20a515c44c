"""Peers pause the same member after split votes, whomever the liar deceives."""

import pytest

from p2pfl.core.machine import Send
from p2pfl.core.statements import Acknowledged, Proposal, Vote
from p2pfl.core.wire import Ping
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies import summing
from p2pfl.simulation.lies.agreeing import Selecting
from p2pfl.simulation.lies.liar import Way
from p2pfl.simulation.lies.updating import WithoutSuspensions
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import outcomes, run


def victim(terms):
    return 3 if terms.round < 2 else 2


class Splitting(Agree):
    """Seems gone to the member that lacks its upload. Once that has voted, it proposes all members to the rest."""

    has_left = False

    def acknowledge(self):
        return []

    def propose(self):
        context, terms, session = self.context, self.context.terms, self.enrolled.id
        if not self.has_left and context.statements.of(Acknowledged, session):
            self.has_left = True
            return [Send(terms.roster[victim(terms)], Ping(terms.charter, terms.round + 1))]
        if victim(terms) not in context.statements.of(Vote, session) or self.holdings.is_closed:
            return []
        live = tuple(who for who in terms.group if who != victim(terms))
        return super().acknowledge() + context.publish(Proposal(terms.round, session, live, terms.group))

    def vote(self):
        return []


class InStep(Selecting, WithoutSuspensions):
    stage = Splitting

    def advance(self, *given):
        effects = super().advance(*given)
        if sum(self.heard_at(who) < 0 for who in (0, 2, 3)) > 1:
            self.give_up()
        return effects


@pytest.mark.long
def test_a_liar_that_changes_its_victim_is_suspended(monkeypatch):
    def tell(liar, sent):
        return summing._without(sent, victim(liar.session.terms)) if liar.session else sent

    monkeypatch.setitem(LIES, "split", Way("", tell, InStep))
    for peer in run(Case(1, "none", None, 4, 4, 12, release="0.3.0"), "split"):
        assert outcomes(peer)[8:] == ["full"] * 5


def test_a_member_that_splits_the_votes_is_suspended(monkeypatch):
    monkeypatch.setitem(globals(), "victim", lambda _: 2)
    monkeypatch.setitem(LIES, "split", Way("", summing.starve, InStep))
    for peer in run(Case(1, "none", None, 4, 4, 7, release="0.3.0"), "split"):
        assert outcomes(peer)[:6] == ["void"] * 2 + ["full"] * 4, "the member that lacked the upload takes no turn"
