"""Lies that combine several steps, or depend on what went wrong before."""

from dataclasses import replace
from random import Random

import numpy as np
import pytest

from p2pfl.core.machine import Send
from p2pfl.core.statements import Adopted, Advert, Deal, Enrollment, Result, SecondReveal
from p2pfl.core.trace import Note, RoundEnded
from p2pfl.core.wire import Part, StatementMessage
from p2pfl.crypto.suite import suite
from p2pfl.gossip.round.deadlines import RttEstimator
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.case_plans import plans_of
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies import summing
from p2pfl.simulation.lies.liar import Way, each_message, each_own, resigned
from p2pfl.simulation.lies.updating import WithoutSuspensions
from p2pfl.simulation.simnet import SimulatedKeyring
from p2pfl.simulation.standard import Case
from tests.gossip.round.simulated import events, outcomes, run


@pytest.fixture
def beside(monkeypatch):
    def honest(tell, session=WithoutSuspensions, **settings):
        monkeypatch.setitem(LIES, "combined", Way("", tell, session))
        return run(replace(Case(1, "none", None, 4, 4, 4, release="0.3.0"), **settings), "combined")

    return honest


@pytest.mark.long
def test_a_deputy_that_starves_its_aggregator_is_suspended_although_it_signs_a_sum(beside):
    class Forgetful(WithoutSuspensions):
        def computed(self, key, result):
            effects = super().computed(key, result)
            if key.step == "reduce" and key.chunk == 0:
                self._stages.holdings.results.arrived.pop(0, None)
            return effects

    for peer in beside(lambda _, sent: summing._without(summing._without(sent, 0), 0, Part.RESULT), Forgetful):
        assert outcomes(peer)[:4] == ["partial", "partial", "full", "full"]


@pytest.mark.long
def test_values_at_the_clip_in_a_first_average_that_is_partial_end_nobody(beside, monkeypatch):
    monkeypatch.setattr("p2pfl.simulation.standard._train", lambda *given: (given[4] * np.float32(1.01), 1.0, 10))
    for peer in beside(lambda liar, sent: summing.starve(liar, summing.overflow(liar, sent)), rounds=3):
        assert events(peer, RoundEnded)[1].clipped
        assert peer.finished
        assert peer.error is None


@pytest.mark.long
def test_an_aggregator_outside_the_sum_casts_no_suspicion_on_those_in_it(beside):
    def tell(liar, sent):
        def twice(effect):
            content = effect.message.statement.content if isinstance(effect.message, StatementMessage) else None
            if not isinstance(content, Result) or effect.message.statement.signer != liar.place:
                return [effect]
            return [effect, Send(effect.peer, resigned(liar, effect.message, replace(content, digest=b"9" * 32)))]

        for chunk in range(len(liar.members)):
            sent = summing._without(sent, chunk)
        return each_message(sent, twice)

    for peer in beside(tell, peers=8, group=8, rounds=5, masked=False):
        assert outcomes(peer) == ["full"] * 6
        assert not [note for note in events(peer, Note) if "in all sums" in note.text]


def test_a_common_base_needs_no_liar_s_signature_if_a_member_missed_the_last_sum(beside, monkeypatch):
    advance = AggregationRound.advance

    def missing(session, *given):
        if (
            session.terms.me == 3
            and session.terms.round == 1
            and session.survivors
            and session._stages.holdings.results.verdicts
        ):
            session.give_up()
        return advance(session, *given)

    monkeypatch.setattr(AggregationRound, "advance", missing)
    honest = beside(
        lambda liar, sent: each_own(liar, sent, lambda said: None if isinstance(said, Adopted) else said), rounds=2
    )
    assert outcomes(honest[2])[1] == "void"
    assert {peer.adopted[-1][1].tobytes() for peer in honest} == {honest[0].adopted[1][1].tobytes()}
    assert not events(honest[0], RoundEnded)[2].audit, "nothing was summed"


@pytest.mark.long
@pytest.mark.parametrize("members", [4, 8])
def test_enrollments_out_of_turn_do_not_stop_the_others(beside, members):
    for peer in beside(LIES["rush"].tell, LIES["rush"].session, peers=members, group=members):
        assert outcomes(peer)[:4].count("full") >= 3


@pytest.mark.long
def test_turns_that_a_liar_has_caused_let_it_void_one_round_at_most(beside):
    def tell(liar, sent):
        round = liar.session.terms.round if liar.session else 0
        return (
            summing.tell_other_checksums(liar, sent)
            if round in (0, 1, 6)
            else summing.starve(liar, sent)
            if round > 6
            else sent
        )

    for peer in beside(tell, peers=5, group=5, rounds=20):
        assert outcomes(peer).count("void") <= 1
        assert outcomes(peer).count("partial") <= 3


def test_a_member_that_says_ready_and_never_deals_is_left_out(beside):
    for peer in beside(lambda liar, sent: each_own(liar, sent, lambda said: None if isinstance(said, Deal) else said)):
        assert outcomes(peer) == ["full"] * 5


def test_what_only_one_peer_may_see_makes_no_suspect():
    """That peer would refuse the others' session, and be left out itself."""
    plans, masks = (
        plans_of(Case(1, peers=4, release="0.3.0"))[0],
        MaskTerms(suite("aes"), 32, 64.0, Random(1).randbytes, 1.0),
    )
    peers = [
        AggregationRound(
            plan.terms(0),
            SimulatedKeyring(b"", plan.me, 4),
            RttEstimator(0.25, 1.0),
            0.0,
            masks,
            base=np.zeros(64, np.float32),
        )
        for plan in plans
    ]
    for peer in peers:
        peer.training_ends, peer._context.base_digest = 0.0, bytes(32)
        peer.advance(0.0, frozenset(range(4)))
    adverts = [peer._context.statements.signed(Advert, 0)[peer.terms.me] for peer in peers]
    liar, victim, *_ = sorted(peers, key=lambda peer: peer.terms.leader_rank(0, peer.terms.me))
    wrong_base = Enrollment(0, 0, (0, 1, 2, 3), tuple(each.digest() for each in adverts), b"x" * 32)
    invented = [SecondReveal(0, b"9" * 32, seed, ()) for seed in (b"a", b"b")]
    for statement in (*adverts, *map(liar._context.sign, (wrong_base, *invented))):
        victim.take_statement(statement, 0.0)
    victim.advance(0.0, frozenset(range(4)))
    assert not victim.suspects
    assert not victim.is_member
