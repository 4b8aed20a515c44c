"""A member that lies is found by proof, and the others go on without it, in the same round.

Whoever is honest must never be convicted, whatever the others say.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Received, Send
from p2pfl.core.statements import (
    Acknowledged,
    Advert,
    Commitments,
    Content,
    Deal,
    Enrollment,
    Headers,
    Opening,
    Result,
    ReturnedShares,
    Reveal,
    SecondReveal,
    SecondVote,
    Statement,
    Vote,
    decode_statement,
    encode_body,
)
from p2pfl.core.wire import Proof
from p2pfl.crypto.agreement import KeyPair
from p2pfl.crypto.masking.session_keys import pair_mask_key
from p2pfl.gossip.round.blame.conviction import Lie
from p2pfl.gossip.round.enrolled import session_id
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.stages.enroll import Enroll
from tests.gossip.round.liars import LIAR, Protected, ProtectedStar, is_upload, send_wrong_header
from tests.gossip.tampering import chain, die_at, observe, says
from tests.pump import FastKeyring

MEMBERS = [(4, None), (8, None), (8, 2)]
"""How many members, and who dies beside the liar. Of four, one loss is all that a sum can bear."""


def right_of(members: int, dead: int | None) -> tuple[int, ...]:
    return tuple(place for place in range(members) if place not in (LIAR, dead))


def check(pump: Protected, members: int, dead: int | None, lie: Lie) -> None:
    """Run two rounds: both have the mean of the honest members, and all of these convict the liar alone."""
    pump.start()
    if dead is not None:
        pump.kill(dead)
    pump.run_rounds(2, LIAR)
    right = right_of(members, dead)
    assert pump.convicted(LIAR) == {(f"m{LIAR}", str(lie))}
    for node in pump.honest(LIAR):
        assert [record.outcome for record in node.rounds[:2]] == [Outcome.FULL] * 2
        assert pump.holds(node, *right)
        assert f"m{LIAR}" not in node.rounds[1].heard
    assert pump.errors_of(LIAR) == {None}


@pytest.mark.long_except("4-None")
@pytest.mark.parametrize(("members", "dead"), MEMBERS)
def test_without_a_lie_nothing_is_opened(members: int, dead: int | None) -> None:
    pump, opened = Protected(members, rounds=2), []
    observe(pump, lambda s, r, m: says(m, Opening) and opened.append(m))
    pump.start()
    if dead is not None:
        pump.kill(dead)
    pump.run_rounds(2)
    assert not opened
    assert not pump.convicted()
    for node in pump.honest():
        assert node.rounds[0].outcome == Outcome.FULL
        assert pump.holds(node, *(place for place in range(members) if place != dead))


@pytest.mark.sampled
@pytest.mark.long_except("<lambda>0-0-4-None")
@pytest.mark.parametrize(("members", "dead"), MEMBERS)
@pytest.mark.parametrize("word", [0, 1])
@pytest.mark.parametrize("chunks", [lambda index: True, lambda index: index == 2])
def test_a_wrong_header_is_found_and_the_sum_has_all_others(
    monkeypatch: pytest.MonkeyPatch, members: int, dead: int | None, word: int, chunks: Callable[[int], bool]
) -> None:
    send_wrong_header(monkeypatch, word, chunks)
    check(Protected(members, rounds=2), members, dead, Lie.HEADER)


def test_no_pair_of_liars_stops_the_check_of_headers(monkeypatch: pytest.MonkeyPatch) -> None:
    """They commit to a key between them that one of them has with somebody else: no mask can be made of both."""
    other, secrets, create = {1: 2, 2: 1}, dict[int, Secrets](), Secrets.__init__

    def created(self: Secrets, *arguments: Any, **options: Any) -> None:
        create(self, *arguments, **options)
        secrets[self._me] = self

    def with_wrong_key(name: str) -> None:
        right = getattr(Secrets, name)

        def method(self: Secrets, *arguments: Any) -> object:
            if self._me not in other:
                return right(self, *arguments)
            kept, suite, roster = self._pair_keys, self.setting.suite, self.setting.roster
            shared = suite.agreement.shared_secret(secrets[1]._mask_key.private, self._shares.adverts[0].mask_key)
            key = pair_mask_key(suite, shared, self.setting.session, roster[1], roster[0])
            self._pair_keys = {**kept, other[self._me]: key}
            try:
                return right(self, *arguments)
            finally:
                self._pair_keys = kept

        monkeypatch.setattr(Secrets, name, method)

    send_wrong_header(monkeypatch, 0, lambda index: True, liar=1)
    monkeypatch.setattr(Secrets, "__init__", created)
    for name in ("_deal", "accept", "open_headers"):
        with_wrong_key(name)
    pump = Protected(8, rounds=1)
    pump.start()
    pump.run_rounds(1, 1, 2)
    assert pump.convicted(1, 2) == {("m1", str(Lie.HEADER)), ("m2", str(Lie.HEADER))}
    assert {node.rounds[0].outcome for node in pump.honest(1, 2)} == {Outcome.PARTIAL}, "one is the other's deputy"
    assert pump.errors_of(1, 2) == {None}


@pytest.mark.sampled
@pytest.mark.long_except("sealed-4-None")
@pytest.mark.parametrize(("members", "dead"), MEMBERS)
@pytest.mark.parametrize("part", ["sealed", "pairs", "of_seed", "all"])
def test_a_wrong_deal_is_proven_by_the_member_that_got_it(members: int, dead: int | None, part: str) -> None:
    def wrong(said: Content) -> Content:
        if not isinstance(said, Deal):
            return said
        if part == "all":
            return replace(said, sealed=said.sealed[:-1])
        values = list(getattr(said, part))
        values[0] = bytes(len(values[0]))
        return replace(said, **{part: tuple(values)})

    pump = Protected(members, rounds=2)
    pump.lies_told[LIAR] = wrong
    check(pump, members, dead, Lie.DEAL)


@pytest.mark.long_except("False-4-None")
@pytest.mark.parametrize(("members", "dead"), MEMBERS)
@pytest.mark.parametrize("shows_other_keys", [False, True])
def test_who_complains_about_a_right_deal_is_convicted(
    monkeypatch: pytest.MonkeyPatch, members: int, dead: int | None, shows_other_keys: bool
) -> None:
    class Slanderer(Enroll):
        """The liar complains about member 0, and does not keep it to itself that this convicts only itself."""

        def get_ready(self) -> list[Effect]:
            effects, context = super().get_ready(), self.context
            deals = {} if self.enrolled is None else context.statements.signed(Deal, self.enrolled.id)
            if context.terms.me != LIAR or 0 not in deals or self.secrets is None or self.enrolled is None:
                return effects
            complaint = self.secrets.complain(deals[0].digest())
            self.secrets._are_keys_published = False  # it goes on as if nothing had happened
            if shows_other_keys:
                complaint = replace(complaint, mask_key=bytes(32))
            adverts = context.statements.signed(Advert, self.attempt)
            proof = (context.enrollment_of(self.enrolled), adverts[0], adverts[LIAR], deals[0], context.sign(complaint))
            message = Proof(context.terms.charter, context.terms.round, proof)
            return [
                *effects,
                *(Send(peer, message) for peer in context.terms.roster if peer != context.terms.roster[LIAR]),
            ]

    monkeypatch.setattr("p2pfl.gossip.round.session.Enroll", Slanderer)
    check(Protected(members, rounds=2), members, dead, Lie.COMPLAINT)


def deal_another(patch: pytest.MonkeyPatch, part: str) -> None:
    """Let the liar deal shares of another secret than it has committed to."""
    right = Secrets._deal

    def deal(self: Secrets) -> Deal:
        kept = getattr(self, part)
        if self._me == LIAR:
            setattr(self, part, bytes(32) if part == "_seed" else KeyPair(kept.public, bytes(32)))
        try:
            return right(self)
        finally:
            setattr(self, part, kept)

    patch.setattr(Secrets, "_deal", deal)


@pytest.mark.long_except("4")
@pytest.mark.parametrize("members", [4, 8])
def test_a_silent_member_whose_shares_give_no_seed_is_convicted_and_left_out(
    monkeypatch: pytest.MonkeyPatch, members: int
) -> None:
    deal_another(monkeypatch, "_seed")
    pump = Protected(members, rounds=2)
    chain(pump, lambda s, r, m: s == LIAR and says(m, Reveal))
    check(pump, members, None, Lie.SHARES)


@pytest.mark.long
def test_false_shares_of_a_key_cost_one_round_beside_a_death(monkeypatch: pytest.MonkeyPatch) -> None:
    """The liar uploads nothing, and somebody dies: only the liar's shares could take off the mask between the two."""
    deal_another(monkeypatch, "_mask_key")
    pump = Protected(8, rounds=3)
    chain(pump, lambda s, r, m: s == LIAR and (is_upload(m) or says(m, Commitments)))
    die_at(pump, 2, Reveal)
    pump.start()
    pump.run_rounds(3, LIAR)
    assert pump.convicted(LIAR) == {(f"m{LIAR}", str(Lie.SHARES))}
    for node in pump.honest(LIAR):
        assert [record.outcome for record in node.rounds[:3]] == [Outcome.VOID, Outcome.FULL, Outcome.FULL]


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.parametrize("members", [8])
@pytest.mark.parametrize("kind", [Acknowledged, Vote, Reveal, Opening, SecondVote, SecondReveal, Result])
def test_a_death_beside_a_wrong_header_costs_one_round_at_most(
    monkeypatch: pytest.MonkeyPatch, members: int, kind: type
) -> None:
    send_wrong_header(monkeypatch, 0, lambda index: True)
    pump = Protected(members, rounds=3)
    die_at(pump, 2, kind)
    pump.start()
    pump.run_rounds(3, LIAR)
    assert pump.convicted(LIAR) == {(f"m{LIAR}", str(Lie.HEADER))}
    for node in pump.honest(LIAR):
        assert [record.outcome for record in node.rounds[1:3]] == [Outcome.FULL] * 2
    assert pump.errors_of(LIAR) == {None}


@pytest.mark.long
def test_a_wrong_header_is_found_beside_a_member_that_was_left_out_and_died(monkeypatch: pytest.MonkeyPatch) -> None:
    """The dead member cannot open its masks with the liar. But these are known, because it is not in the sum."""
    send_wrong_header(monkeypatch, 0, lambda index: True)
    pump = Protected(8, rounds=1)
    chain(pump, lambda s, r, m: s == 2 and is_upload(m))
    die_at(pump, 2, Acknowledged)
    pump.start()
    pump.run_rounds(1, LIAR)
    assert pump.convicted(LIAR) == {(f"m{LIAR}", str(Lie.HEADER))}
    assert {node.rounds[0].outcome for node in pump.honest(LIAR)} <= {Outcome.FULL, Outcome.PARTIAL}, "two are lost"


@pytest.mark.long_except("4")
@pytest.mark.parametrize("members", [4, 8])
def test_two_different_headers_convict_whoever_signed_both(members: int) -> None:
    """Some get other headers than the rest. That costs a round at most."""
    pump, told = Protected(members, rounds=3), set[int]()

    def other(said: Content) -> Content:
        if not isinstance(said, Headers) or len(told) % 2:
            return said
        return replace(said, headers=(bytes(16),) * len(said.headers))

    pump.lies_told[LIAR] = other
    observe(pump, lambda s, r, m: s == LIAR and says(m, Headers) and told.add(len(told)))
    pump.start()
    pump.run_rounds(3, LIAR)
    assert {lie for _, lie in pump.convicted(LIAR)} <= {str(Lie.TWICE), str(Lie.HEADER)}
    assert {who for who, _ in pump.convicted(LIAR)} == {f"m{LIAR}"}
    for node in pump.honest(LIAR):
        assert [record.outcome for record in node.rounds[1:3]] == [Outcome.FULL] * 2


def test_a_wrong_header_is_found_where_changes_are_summed(monkeypatch: pytest.MonkeyPatch) -> None:
    send_wrong_header(monkeypatch, 0, lambda index: True)
    monkeypatch.setattr(Protected, "change_clip", 64.0)
    pump = Protected(5, rounds=2)
    pump.start()
    pump.run_rounds(2, LIAR)
    assert pump.convicted(LIAR) == {(f"m{LIAR}", str(Lie.HEADER))}
    assert {record.outcome for node in pump.honest(LIAR) for record in node.rounds[:2]} == {Outcome.FULL}


@pytest.mark.parametrize("is_center", [False, True])
def test_who_uploads_a_wrong_header_to_a_star_is_convicted(monkeypatch: pytest.MonkeyPatch, is_center: bool) -> None:
    center = ProtectedStar(6, rounds=1).plan(0).terms(Round(0)).center
    assert center is not None
    liar = center if is_center else (center + 1) % 6
    send_wrong_header(monkeypatch, 0, lambda index: True, liar)
    pump = ProtectedStar(6, rounds=2)
    pump.start()
    pump.run_rounds(2, liar)
    assert pump.convicted(liar) == {(f"m{liar}", str(Lie.HEADER))}
    assert pump.errors_of(liar) == {None}
    if not is_center:
        assert {node.rounds[0].outcome for node in pump.honest(liar)} == {Outcome.FULL}


def test_a_proof_of_nonsense_costs_its_sender_the_link_and_ends_nobody() -> None:
    """The liar's own signed statements, in the form of a proof, with contents that no honest member signs."""
    pump, round = Protected(4, rounds=3), Round(1)
    pump.start()
    pump.run_rounds(1)
    terms = pump.plan(LIAR).terms(round)

    def sign(content: Content) -> Statement:
        body = encode_body(content)
        return decode_statement(LIAR, body, FastKeyring(LIAR).sign(body))

    advert = sign(Advert(round, 0, 0.0, bytes(range(96))))
    enrollment = Enrollment(round, 0, (0, 1, 2, 3), (advert.digest(),) * 4)
    session, zeros, none = session_id(terms, enrollment), (bytes(32),) * 4, (b"",) * 4
    deal = sign(Deal(round, session, zeros, zeros, none, none))
    opening, headers = Opening(round, session, LIAR, b"short", none, none), Headers(round, session, (bytes(16),) * 4)
    for rest in ([advert], [deal], [sign(headers), sign(opening)], [sign(headers)]):
        proof = Proof(terms.charter, round, (sign(enrollment), advert, deal, *rest))
        for who in (0, 2, 3):
            pump.feed(who, Received(pump.roster[LIAR], proof))
    assert all(pump.roster[LIAR] in pump.nodes[who].banned for who in (0, 2, 3))
    assert not pump.convicted(LIAR)
    assert pump.errors_of(LIAR) == {None}


@pytest.mark.long
def test_a_silent_member_that_returns_no_share_of_its_own_seed_is_convicted_all_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    deal_another(monkeypatch, "_seed")
    pump = Protected(8, rounds=2)
    pump.lies_told[LIAR] = lambda said: (
        ReturnedShares(said.round, said.session, (LIAR,), (b"none",)) if isinstance(said, Reveal) else said
    )
    check(pump, 8, None, Lie.SHARES)
