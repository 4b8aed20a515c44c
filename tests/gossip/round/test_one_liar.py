"""What one dishonest member can do to the others' round, and that a death beside it changes nothing.

A liar is a stage that deviates, put in the place of the honest one, or a member whose statements are changed and signed
again. The honest members must never be accused, end, or adopt anything but the mean of the right members.
"""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Effect, Trained
from p2pfl.core.statements import (
    Acknowledged,
    Advert,
    Challenge,
    Commitments,
    Content,
    Enrollment,
    Products,
    Proposal,
    ReturnedShares,
    Reveal,
    Vote,
)
from p2pfl.core.wire import Message
from p2pfl.crypto.suite import suite
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.rules import RoundConfig, threshold
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.stages.enroll import Enroll
from p2pfl.gossip.round.survivors import acknowledged, shared
from tests.gossip.round.false_sums import Star, added
from tests.gossip.round.liars import Federation, is_upload
from tests.gossip.tampering import chain, die_at, expect_statement, observe, says
from tests.pump import Node

# Keys


def zero_keys(content: Content) -> Content:
    return replace(content, keys=bytes(len(content.keys))) if isinstance(content, Advert) else content


def short_keys(content: Content) -> Content:
    return replace(content, keys=content.keys[:-1]) if isinstance(content, Advert) else content


@pytest.mark.parametrize("lie", [zero_keys, short_keys])
@pytest.mark.parametrize(
    ("members", "liars", "dead"), [(4, (1,), ()), (5, (1,), (2,)), (8, (1,), (2,)), (8, (0, 5), ()), (8, (6, 7), (2,))]
)
def test_a_wrong_key_costs_its_sender_the_link_and_the_others_nothing(
    lie: Callable[[Content], Content], members: int, liars: tuple[int, ...], dead: tuple[int, ...]
) -> None:
    pump = Federation(members, rounds=2)
    pump.lies_told = dict.fromkeys(liars, lie)
    pump.start()
    for place in dead:
        pump.kill(place)
    pump.run(until=lambda: all(len(node.rounds) > 1 for node in pump.honest(*liars)), limit=1000)
    right = tuple(sorted(set(range(members)) - {*liars, *dead}))
    for node in pump.honest(*liars):
        assert [record.outcome for record in node.rounds[:2]] == [Outcome.FULL] * 2
        assert node.rounds[0].attempt == 0
        assert node.banned == {pump.roster[liar] for liar in liars}
        assert pump.holds(node, *right)
    assert pump.now < 4.0, "training, and a stage at most"


def test_shares_without_owners_and_owners_without_shares_are_left_out() -> None:
    pump = Federation(8, rounds=1, colluders=1)
    pump.lies_told = {1: lambda said: replace(said, shares=()) if isinstance(said, ReturnedShares) else said}
    # A survivor that reveals nothing, so that shares are returned.
    chain(pump, lambda s, r, m: says(m, Reveal) and m.statement.signer == 5)  # type: ignore[union-attr]
    pump.finish_round()
    for node in pump.honest():
        assert node.rounds[0].outcome == Outcome.FULL


# An update that was left out


@pytest.mark.sampled
@pytest.mark.long_except("None-4")
@pytest.mark.parametrize("members", [4, 5, 8])
@pytest.mark.parametrize("change_clip", [None, 64.0])
def test_the_sum_of_an_aggregator_whose_own_update_was_left_out_passes(members: int, change_clip: float | None) -> None:
    pump = type("Changes", (Federation,), {"change_clip": change_clip})(members, rounds=1)
    chain(pump, lambda sender, receiver, message: sender == 1 and is_upload(message))
    pump.finish_round()
    right = tuple(place for place in range(members) if place != 1)
    for place in right:
        record = pump.nodes[place].rounds[0]
        assert record.outcome == Outcome.FULL
        assert record.audit == "compared", "one chunk's deputy is not in the sum"
        assert change_clip is not None or pump.holds(pump.nodes[place], *right)
        assert not pump.notes(place)


# Who is in the session, and who in the sum


def chooses_session(liar: int, others: Callable[[Round], tuple[int, ...]]) -> type[Enroll]:
    """Return a stage in which a liar proposes itself and two others, before the rest can propose anything."""

    class Choosy(Enroll):
        def propose(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
            context, round = self.context, self.context.terms.round
            adverts = context.statements.signed(Advert, self.attempt)
            members = tuple(sorted((liar, *others(round))))
            has_proposed = liar in context.statements.of(Enrollment, self.attempt)
            if (
                context.terms.me != liar
                or has_proposed
                or self.enrolled is not None
                or not set(members) <= set(adverts)
            ):
                return [] if context.terms.me == liar else super().propose(expected, lagging)
            named = tuple(adverts[member].digest() for member in members)
            return context.publish(
                Enrollment(round, self.attempt, members, named, self.attendance.common_base(members))
            )

    return Choosy


class Spread(Federation):
    """Members train for different times: the liar and its victims are ready first."""

    early: tuple[int, ...] = ()

    def train(self, place: int, node: Node, trained: Trained) -> None:
        self.train_seconds = 1.0 if place in self.early else 2.5
        super().train(place, node, trained)


@pytest.mark.sampled
@pytest.mark.long_except("4-None-True-Federation")
@pytest.mark.parametrize("kind", [Federation, Spread])
@pytest.mark.parametrize(
    ("members", "dead", "masked"), [(4, None, True), (8, None, True), (8, None, False), (8, 2, True)]
)
def test_nobody_chooses_a_session_of_a_few(
    monkeypatch: pytest.MonkeyPatch, members: int, dead: int | None, kind: type[Federation], masked: bool
) -> None:
    """The liar proposes three. Of eight, it only costs time: all others are in the sum, also beside one that dies."""
    liar, victims = members - 1, (0, 1)
    monkeypatch.setattr("p2pfl.gossip.round.session.Enroll", chooses_session(liar, lambda round: victims))
    pump = type("Drawn", (kind,), {"masked": masked, "early": (*victims, liar)})(members, rounds=2)
    expect_statement(pump, liar, Enrollment, lambda said: len(said.members) == 3)
    # Nobody else learns in time that the liar takes part.
    chain(pump, lambda s, r, m: s == liar and says(m, Advert) and m.round < 2 and r not in victims and pump.now < 1.5)
    pump.start()
    if dead is not None:
        pump.kill(dead)
    pump.run(until=lambda: all(len(node.rounds) > 1 for node in pump.honest(liar)), limit=1000)
    honest = set(range(members)) - {liar, dead}
    for place in honest:
        for record in pump.nodes[place].rounds[:2]:
            assert len(record.enrolled) >= threshold(members - (dead is not None))
            if members == 8:
                assert record.outcome == Outcome.FULL
                assert {f"m{who}" for who in honest - {place}} <= set(record.heard)
    assert pump.errors_of(liar) == {None}


def test_an_enrollment_by_one_that_takes_no_part_counts_as_absent(monkeypatch: pytest.MonkeyPatch) -> None:
    class Outside(Enroll):
        """Member 3 proposes the others, but not itself, and never adverts."""

        def advertise(self) -> list[Effect]:
            return [] if self.context.terms.me == 3 else super().advertise()

        def propose(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
            context, members = self.context, (0, 1, 2)
            if context.terms.me != 3:
                return super().propose(expected, lagging)
            adverts = context.statements.signed(Advert, 0)
            if 3 in context.statements.of(Enrollment, 0) or not set(members) <= set(adverts):
                return []
            named = tuple(adverts[member].digest() for member in members)
            return context.publish(Enrollment(context.terms.round, 0, members, named))

    monkeypatch.setattr("p2pfl.gossip.round.session.Enroll", Outside)
    pump = Federation(4, rounds=1)
    expect_statement(pump, 3, Enrollment, lambda said: 3 not in said.members)
    pump.start()
    pump.run(until=lambda: all(node.rounds for node in pump.honest(3)), limit=1000)
    for node in pump.honest(3):
        assert node.rounds[0].outcome == Outcome.FULL
        assert pump.holds(node, 0, 1, 2)


def chooses_survivors(liar: int, chosen: tuple[int, ...]) -> type[Agree]:
    """Return a stage in which a liar proposes a few survivors, before it says that it lacks the others' chunks."""

    class Choosy(Agree):
        def acknowledge(self) -> list[Effect]:
            context, session, members = self.context, self.enrolled.id, self.enrolled.members
            lists, needed = acknowledged(context.statements, session), threshold(len(members))
            if context.terms.me != liar or self.holdings.is_closed:
                return super().acknowledge()
            if len(lists) < needed - 1:
                return []
            lists[liar] = set(chosen)
            live = tuple(sorted([*sorted(lists.keys() - {liar})[: needed - 1], liar]))
            survivors = shared({who: lists[who] for who in live}, members, members)
            has_proposed = liar in context.statements.of(Proposal, session)
            proposal = Proposal(context.terms.round, session, live, survivors)
            return [*([] if has_proposed else context.publish(proposal)), *super().acknowledge()]

    return Choosy


@pytest.mark.long_except("4-None")
@pytest.mark.parametrize(("members", "dead"), [(4, None), (8, None), (8, 3)])
def test_nobody_chooses_a_few_survivors(monkeypatch: pytest.MonkeyPatch, members: int, dead: int | None) -> None:
    liar = members - 1
    chosen = (0, 1, liar)
    monkeypatch.setattr("p2pfl.gossip.round.session_stages.Agree", chooses_survivors(liar, chosen))
    pump = Federation(members, rounds=2)
    expect_statement(pump, liar, Proposal, lambda said: set(said.survivors) <= set(chosen))
    pump.lies_told[liar] = lambda said: replace(said, uploaders=chosen) if isinstance(said, Acknowledged) else said
    if dead is not None:
        die_at(pump, dead, Commitments)
    pump.start()
    pump.run(until=lambda: all(len(node.rounds) > 1 for node in pump.honest(liar)), limit=1000)
    for node in pump.honest(liar):
        for record in node.rounds[:2]:
            # Of four, three are enough for a liar to split the votes.
            assert record.outcome == Outcome.FULL or (members == 4 and record.outcome == Outcome.VOID)
            assert not record.heard or len(record.heard) + 1 >= threshold(len(record.enrolled))
    assert pump.errors_of(liar) == {None}


@pytest.mark.long_except("0")
@pytest.mark.parametrize("dead", [None, 0])
def test_the_center_of_a_star_cannot_sum_with_a_few_of_its_leaves(
    monkeypatch: pytest.MonkeyPatch, dead: int | None
) -> None:
    center = Star(8, rounds=1).plan(0).terms(Round(0)).center
    assert center is not None
    leaves = [place for place in range(8) if place not in (center, dead)]
    stage = chooses_session(center, lambda round: (leaves[0], leaves[1]))
    monkeypatch.setattr("p2pfl.gossip.round.session.Enroll", stage)
    pump = Star(8, rounds=1)
    expect_statement(pump, center, Enrollment, lambda said: len(said.members) == 3)
    pump.start()
    if dead is not None and dead != center:
        pump.kill(dead)
    pump.run(until=lambda: all(pump.nodes[place].rounds for place in leaves), limit=1000)
    for place in leaves:
        record = pump.nodes[place].rounds[0]
        assert len(record.enrolled) >= threshold(8) or not record.heard, record
        assert pump.nodes[place].error is None


@pytest.mark.parametrize(("colluders", "audit"), [(1, "refuted, lost"), (0, "lost")])
def test_a_center_that_falsifies_and_keeps_its_checksum_to_itself_has_no_sum_adopted(colluders, audit) -> None:
    pump = Star(5, rounds=2, colluders=colluders, lies=dict.fromkeys(range(5), added(4, 1)))
    center = pump.plan(0).terms(Round(0)).center
    chain(pump, lambda s, r, m: says(m, Products) and m.statement.signer == center)  # type: ignore[union-attr]
    leaves = [node for place, node in pump.nodes.items() if place != center]
    pump.start()
    pump.run(until=lambda: all(leaf.rounds for leaf in leaves))
    assert {(leaf.rounds[0].outcome, leaf.rounds[0].audit) for leaf in leaves} == {(Outcome.VOID, audit)}


# An aggregator that nobody can check


def keeps_own_part(pump: Federation, deputy: int = 2) -> None:
    """Let the aggregator of chunk 1 never send its own upload of it to the chunk's deputy."""
    chain(pump, lambda s, r, m: s == 1 and r == deputy and is_upload(m) and m.chunk == 1)  # type: ignore[union-attr]


@pytest.mark.sampled
@pytest.mark.long
@pytest.mark.parametrize("members", [4, 8])
@pytest.mark.parametrize("leaves", [False, True])
@pytest.mark.parametrize("dead", [None, 3])
def test_an_aggregator_that_keeps_its_upload_from_its_deputy_has_no_sum_adopted(
    members: int, leaves: bool, dead: int | None
) -> None:
    """Not even if it then leaves, as if it had died. The deputy's sum takes the place of the false one."""
    if members == 4 and dead is not None:
        pytest.skip("two of four are too few for a sum")
    pump = Federation(members, rounds=1, lies={1: added(4, 2**24)})
    keeps_own_part(pump)
    signed = set()

    def leave(sender: int, receiver: int, message: Message) -> None:
        if leaves and says(message, Challenge) and pump.nodes[1].alive:
            signed.add(sender)
            if len(signed) == members - 1 - (dead is not None):
                pump.kill(1)

    observe(pump, leave)
    pump.start()
    if dead is not None:
        pump.kill(dead)
    pump.run(until=lambda: all(node.rounds for node in pump.honest(1)), limit=1000)
    right = tuple(place for place in range(members) if place != dead)
    for node in pump.honest(1):
        assert node.rounds[0].outcome == Outcome.FULL
        assert pump.holds(node, *right)


def test_an_upload_that_got_lost_between_honest_members_accuses_nobody() -> None:
    pump = Federation(4, rounds=1)
    challenged = set()

    def drop(sender: int, receiver: int, message: Message) -> bool:
        if says(message, Challenge):
            challenged.add(sender)
        return sender == 1 and receiver == 2 and is_upload(message) and len(challenged) < 4

    chain(pump, drop)
    pump.finish_round()
    for place, node in pump.nodes.items():
        assert (node.rounds[0].outcome, node.rounds[0].audit) == (Outcome.FULL, "passed")
        assert pump.holds(node, 0, 1, 2, 3)
        assert not pump.notes(place)


def test_a_key_of_two_liars_that_no_cipher_takes_is_left_out() -> None:
    """They commit to it towards each other, and nobody else can see that it is none."""
    terms = RoundConfig(
        bytes(32), tuple(map(PeerId, "abcd")), 0, Round(0), (0, 1, 2, 3), 1, 3, parameters=8, patience=1.0,
        leader_seed=bytes(32), checks_all=True,
    )  # fmt: skip
    enrolled = Enrolled(terms, None, 0, bytes(32), terms.group, b"")
    masks = MaskTerms(suite("aes"), 32, 8.0, np.random.default_rng(1).bytes)
    members = [Secrets(masks, terms.roster, who, Round(0), b"context") for who in terms.group]
    adverts = {who: each.advert() for who, each in enumerate(members)}
    deals = [each.begin(enrolled.id, terms.group, adverts) for each in members]
    for liar, other in ((1, 2), (2, 1)):
        members[liar]._pair_keys[other] = b"short"
        deals[liar] = members[liar]._deal()
    for who, member in enumerate(members):
        for dealer, deal in enumerate(deals):
            if dealer != who:
                member.accept(dealer, deal)
        votes = dict.fromkeys((0, 1, 3), Vote(Round(0), enrolled.id, (0, 1, 3)))
        member.certify(Certificate(enrolled, (0, 1, 3), votes))
    reveals = {who: members[who].reveal() for who in (0, 1, 3)}
    assert reveals[1].pairs == (b"short",)
    assert members[0].recovery.leftover(reveals, {}) is None
