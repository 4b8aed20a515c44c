"""The leaves of a star compare the center's result with the uploads, whatever becomes of one leaf."""

from dataclasses import replace

import pytest

from p2pfl.core.machine import Send
from p2pfl.core.statements import DIGEST_BYTES, Adopted, Challenge, Products, Recount
from p2pfl.core.trace import MemberConvicted, RoundEnded
from p2pfl.core.wire import StatementMessage
from p2pfl.gossip.round.release import results_digest
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.faults import Crash, Delay, Lie, Schedule
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import standard_network
from tests.gossip.round.simulated import STAR, events, outcomes, run


class TwoFaced(AggregationRound):
    """As a leaf, tells only the center that it has adopted the result, and the other leaves something else."""

    has_told = False

    def advance(self, *given):
        effects, context, terms = super().advance(*given), self._context, self.terms
        challenge = context.statements.of(Challenge, self.id).get(terms.me)
        if challenge is not None and not self.has_told and terms.center != terms.me:
            self.has_told = True
            for who in terms.group:
                results = results_digest(challenge.digests) if who == terms.center else bytes(DIGEST_BYTES)
                effects += context.pass_on([context.sign(Adopted(terms.round, self.id, results, 2))], [who])
        return effects


def hinder(liar, sent):
    def change(said):
        if isinstance(said, Recount) or (isinstance(said, Adopted) and not said.unchecked):
            return None
        return replace(said, products=()) if isinstance(said, Products) else said

    return each_own(liar, sent, change)


@pytest.mark.long_except("4")
@pytest.mark.parametrize("members", [4, 5])
def test_no_leaf_makes_the_center_stop_showing_the_uploads(monkeypatch, members):
    monkeypatch.setitem(LIES, "two-faced", Way("", hinder, TwoFaced))
    for peer in run(replace(STAR, peers=members, rounds=3), "two-faced", Delay(0.0, 500.0, 0.03, 2)):
        assert outcomes(peer)[:3] == ["full"] * 3


class DiesBefore:
    """Ends a leaf when it is about to send a kind of statement."""

    def __init__(self, leaf, kind):
        self.leaf, self.kind = leaf, kind

    def step(self, network, peer, _input, effects):
        sent = [each.message for each in effects if isinstance(each, Send) and peer.place == self.leaf]
        kinds = [type(each.statement.content) for each in sent if isinstance(each, StatementMessage)]
        return [(0, Crash(network.now, self.leaf, None))] if self.kind in kinds else []


def beside_a_death(leaf, kind, *faults):
    network = standard_network(replace(STAR, rounds=1, faults=Schedule(faults)), director=DiesBefore(leaf, kind))
    network.run(1000)
    assert network.peers[leaf].gone
    return [peer for peer in network.peers if not peer.gone and not peer.lying]


@pytest.mark.parametrize("kind", [Challenge, Products])
@pytest.mark.parametrize("leaf", [0, 3], ids=["witness", "other"])
def test_a_leaf_that_dies_before_the_check_costs_no_round(leaf, kind):
    first = [events(peer, RoundEnded)[0] for peer in beside_a_death(leaf, kind)]
    assert [(each.outcome, len(each.heard)) for each in first] == [("full", 3)] * 3
    assert {each.audit for each in first} - {"settled"} == {"compared"}


@pytest.mark.parametrize("leaf", [0, 3], ids=["witness", "other"])
def test_a_leaf_that_dies_before_the_check_hides_no_false_sum(leaf):
    for peer in beside_a_death(leaf, Challenge, Lie(0.0, 1, "cover", ())):
        assert "full" not in outcomes(peer)
        assert [each.member for each in events(peer, MemberConvicted)] == ["m1"]
