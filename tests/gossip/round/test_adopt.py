"""What members sign that they adopted: it settles what one of them could not check, and proves an average to others."""

from dataclasses import replace

import pytest

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Send, Vector
from p2pfl.core.statements import (
    Adopted,
    Commitments,
    Content,
    Enrollment,
    Products,
    Result,
    Statement,
    Vote,
    decode_statement,
    encode_body,
)
from p2pfl.core.upload_log import Checkpoint
from p2pfl.core.wire import MAX_MESSAGE_BYTES, Proof, StatementMessage, encode_header
from p2pfl.gossip.round.enrolled import Enrolled, session_id
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.release import results_digest
from p2pfl.gossip.round.release_proof import proof_of, verified_release
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.statement_store import Statements
from tests.gossip.round.false_sums import Star
from tests.gossip.round.liars import Federation
from tests.gossip.tampering import die_at
from tests.pump import FastKeyring, GroupPump, Node


class TwoFaced(Federation):
    """Member `liar` tells `victim` other checksums than the rest."""

    liar, victim = 1, 2

    def carry_out(self, place: int, node: Node, effect: Effect) -> None:
        message = effect.message if isinstance(effect, Send) else None
        is_to_victim = isinstance(effect, Send) and effect.peer == self.roster[self.victim]
        if place == self.liar and is_to_victim and isinstance(message, StatementMessage):
            content = message.statement.content
            if message.statement.signer == place and isinstance(content, Products):
                wrong = replace(content, products=tuple(bytes([1]) + each[1:] for each in content.products))
                body = encode_body(wrong)
                signed = decode_statement(place, body, FastKeyring(place).sign(body))
                effect = replace(effect, message=replace(message, statement=signed))
        super().carry_out(place, node, effect)


class TwoFacedStar(TwoFaced, Star):
    """The same among the leaves of a star, whose center is the liar."""


@pytest.mark.long_except("4-None-None")
@pytest.mark.parametrize(("members", "dead", "change_clip"), [(4, None, None), (5, 4, 64.0), (8, 3, None)])
def test_who_is_told_other_checksums_adopts_what_the_others_do(
    members: int, dead: int | None, change_clip: float | None
) -> None:
    pump = type("Sums", (TwoFaced,), {"change_clip": change_clip})(members, rounds=2)
    if dead is not None:
        die_at(pump, dead, Commitments)
    pump.start()
    pump.run(until=lambda: all(len(node.rounds) > 1 for node in pump.honest(pump.liar)), limit=1000)
    victim, honest = pump.nodes[pump.victim], pump.honest(pump.liar)
    assert [record.outcome for record in victim.rounds[:2]] == [Outcome.FULL] * 2
    assert victim.rounds[0].audit == "refuted, settled"
    notes = pump.notes(pump.victim)
    assert notes
    assert all(note.endswith(", so a member signed wrong checksums") for note in notes)
    for round in (1, 2):
        assert len({base.tobytes() for node in honest for base in bases(node, Round(round))}) == 1
    assert pump.errors_of(pump.liar) == {None}


def bases(node: Node, round: Round) -> list[Vector]:
    return [each.base for each in node.records if isinstance(each, Checkpoint) and each.round == round]


@pytest.mark.parametrize(("colluders", "audit"), [(1, "passed"), (0, "refuted, settled")])
def test_a_leaf_that_its_center_lies_to_adopts_what_the_others_do(colluders: int, audit: str) -> None:
    """Where liars are expected, a witness computes the checksum of the center's vector, so the lie is not read."""
    center = Star(5, rounds=1, colluders=colluders).plan(0).terms(Round(0)).center
    assert center is not None
    places = {"liar": center, "victim": (center + 1) % 5}
    pump = type("Sums", (TwoFacedStar,), places)(5, rounds=1, colluders=colluders)
    pump.finish_round()
    victim = pump.nodes[pump.victim]
    assert (victim.rounds[0].outcome, victim.rounds[0].audit) == (Outcome.FULL, audit)
    assert len({node.adopted[Round(0)].tobytes() for node in pump.nodes.values()}) == 1


def test_a_chunk_that_is_lost_for_all_costs_no_longer_wait() -> None:
    """The aggregator of chunk 1 and its deputy die after the votes, so nobody can adopt that chunk."""
    pump = Federation(8, rounds=1)
    for place in (1, 2):
        die_at(pump, place, Result)
    pump.start()
    pump.run(until=lambda: all(node.rounds for node in pump.honest()), limit=1000)
    # The other chunks do not count either: beside two deaths nobody can check them.
    assert {node.rounds[0].outcome for node in pump.honest()} == {Outcome.VOID}
    assert pump.now < 30.0


# Proofs


def ended(members: int = 4, **charter: object) -> tuple[GroupPump, AggregationRound]:
    pump = Federation(members, rounds=2, **charter)
    pump.start()
    pump.run(until=lambda: all(node.machine.round >= 1 for node in pump.nodes.values()))
    past = pump.nodes[0].machine._inbox.past.get(Round(0))
    assert past is not None
    return pump, past


def signed_by(place: int, content: Adopted | Result) -> Statement:
    body = encode_body(content)
    return decode_statement(place, body, FastKeyring(place).sign(body))


def test_an_aggregator_that_falsifies_its_chunk_for_one_that_catches_up_is_refused() -> None:
    pump, past = ended()
    proof, terms, keyring = past.output.proof(), pump.plan(3).all_terms(Round(0)), FastKeyring(3)
    honest = verified_release(terms, keyring, proof, pump.masks(3))
    assert honest.digests == past.output.release().digests  # type: ignore[union-attr]
    liar, wrong = 1, bytes(32)
    forged = [
        signed_by(liar, replace(each.content, digest=wrong))
        if isinstance(each.content, Result) and each.content.chunk == liar
        else each
        for each in proof
    ]
    results = results_digest([wrong if chunk == liar else each for chunk, each in enumerate(honest.digests)])
    own = signed_by(liar, Adopted(Round(0), past.id, results, 0))
    for added in ([], [own], [own, own]):
        with pytest.raises(Malformed, match="too few members have adopted"):
            verified_release(terms, keyring, [*forged, *added], pump.masks(3))
    with pytest.raises(Malformed, match="too few members have adopted"):
        verified_release(terms, keyring, [each for each in proof if not isinstance(each.content, Adopted)])


def test_a_round_with_a_lost_chunk_proves_no_average() -> None:
    pump, past = ended()
    partial = results_digest([bytes(32), *past.output.release().digests[1:]])
    said = [
        (0, Result(Round(0), past.id, 0, bytes(32))),
        *((who, Adopted(Round(0), past.id, partial, 0)) for who in (1, 2)),
    ]
    proof = [*past.output.proof(), *(signed_by(*each) for each in said)]
    with pytest.raises(Malformed, match="a chunk is lost"):
        verified_release(pump.plan(3).all_terms(Round(0)), FastKeyring(3), proof, pump.masks(3))


def test_who_was_away_catches_up_with_a_proof_that_enough_members_signed() -> None:
    pump = Federation(5, rounds=5)
    pump.start()
    pump.run(until=lambda: pump.nodes[0].machine.round >= 1)
    for other in range(1, 5):
        pump.part(0, other)
    pump.run(until=lambda: pump.nodes[1].machine.round >= 4)
    for other in range(1, 5):
        pump.join(0, other)
    pump.run(limit=1000)
    assert any("caught up" in getattr(event, "text", "") for event in pump.nodes[0].events)
    assert len({node.adopted[max(node.adopted)].tobytes() for node in pump.nodes.values()}) == 1
    assert not any(node.banned for node in pump.nodes.values())


def test_the_largest_proof_fits_into_a_message() -> None:
    """64 members, of whom as many may collude as the rules allow, sign with both keys of the suite `gm`."""
    members, digest, round = tuple(range(136, 200)), bytes(range(32)), Round(2**48)
    terms = replace(GroupPump(4).plan(0).terms(Round(0)), group=members, colluders=31)
    enrollment = Enrollment(round, 0, members, (digest,) * 64, digest)
    session = session_id(terms, enrollment)
    statements, votes = Statements(), Vote(round, session, members)
    signed: list[tuple[int, Content]] = [(136, enrollment), *((who, votes) for who in members)]
    signed += [(who, Result(round, session, chunk, digest)) for chunk, who in enumerate(members)]
    signed += [(who, Adopted(round, session, results_digest((digest,) * 64), 2**64 - 1)) for who in members]
    for who, content in signed:
        statements.add(decode_statement(who, encode_body(content), bytes(128)))
    certificate = Certificate.find(Enrolled.of(terms, None, enrollment), statements.of(Vote, session))
    assert certificate is not None
    proof = proof_of(certificate, statements)
    assert len(proof) == 1 + 48 + 64 + 32
    assert len(encode_header(Proof(digest, round, proof))) <= MAX_MESSAGE_BYTES
