"""A liar and its victim lack each other's uploads. Third members forward the upload, or see who withholds it."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.core.machine import BulkReceived, Received
from p2pfl.core.statements import Acknowledged, Commitments, Proposal, Vote
from p2pfl.core.wire import Chunk, Message, Part, StatementMessage, Want
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Timeouts
from p2pfl.gossip.round.payloads.chunk_store import MAX_COPIES
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.stages.agree import Agree
from p2pfl.gossip.round.survivors import largest
from tests.gossip.round.forwarded import ROUNDS, assert_all_stay, is_forwarding, watch
from tests.gossip.round.liars import LIAR, is_upload, letters, tell_apart
from tests.gossip.tampering import chain, expect, happened, observe, says
from tests.pump import GroupPump

ITS_DEPUTY, ITS_AGGREGATOR = LIAR + 1, LIAR - 1
"""The victim is the liar's deputy, or the liar is the victim's."""
GROUPS = [(4, ITS_DEPUTY, True), (4, ITS_AGGREGATOR, False), (5, 4, True), (8, ITS_DEPUTY, False)]
each_group = pytest.mark.parametrize(("members", "victim", "masked"), GROUPS)


def group(members: int, masked: bool = True, **more: object) -> GroupPump:
    kind = type("Pump", (GroupPump,), {"masked": masked, **more})
    return kind(members, 16, rounds=ROUNDS + 1, group_size=members)


def is_vote(message: Message) -> bool:
    return isinstance(message, StatementMessage) and isinstance(message.statement.content, Vote)


def deny(monkeypatch: pytest.MonkeyPatch, members: int, victim: int, leads: bool = True) -> None:
    """Let the liar acknowledge all uploads but the victim's; if it leads, it proposes and votes before all others."""
    state, propose, others = Context.publish, Agree.propose, tuple(who for who in range(members) if who != victim)

    def lying(context, said):
        if context.terms.me == LIAR and isinstance(said, Acknowledged):
            said = replace(said, uploaders=(*others, 60, 61))  # Two invented members make it the longest.
            happened(lying)
        return state(context, said)

    def at_once(agree):
        context, round, session = agree.context, agree.context.terms.round, agree.enrolled.id
        if context.terms.me != LIAR or not leads:
            return propose(agree)
        if agree.voted is not None:
            return []
        agree.voted = others
        return context.publish(Proposal(round, session, others, others)) + context.publish(Vote(round, session, others))

    expect(lying)
    monkeypatch.setattr(Context, "publish", lying)
    monkeypatch.setattr(Agree, "propose", at_once)


def withhold(
    pump: GroupPump, victim: int, gives: Callable[[int], bool] = lambda receiver: False, **options: bool
) -> None:
    """Let the liar give the chunks that the victim is to hold only to some, until the victim has acknowledged."""

    def is_withheld(sender: int, receiver: int, message: Message) -> bool:
        if sender != LIAR or not is_upload(message) or gives(receiver):
            return False
        session = pump.nodes[LIAR].machine.session
        is_meant = message.chunk == victim or (message.chunk == LIAR and victim == ITS_DEPUTY)
        return is_meant and victim not in session._context.statements.of(Acknowledged, session.id)

    chain(pump, is_withheld, **options)


def of_liar(pump: GroupPump) -> str:
    """Return for each round whether the liar is in the sum, as an honest member has recorded it: y or n."""
    return "".join("y" if f"m{LIAR}" in each.heard else "n" for each in pump.nodes[3].rounds[:ROUNDS])


# A liar


@pytest.mark.long
@pytest.mark.parametrize("leads", [False, True], ids=["waits", "proposes at once"])
@each_group
def test_who_gives_its_upload_to_nobody_is_left_out_itself(monkeypatch, members, victim, masked, leads):
    pump = group(members, masked)
    deny(monkeypatch, members, victim, leads)
    withhold(pump, victim)
    assert_all_stay(pump)
    assert of_liar(pump) == "n" * ROUNDS


@pytest.mark.long
@pytest.mark.parametrize("thirds", [(3,), range(8)], ids=["one", "all"])
@each_group
def test_an_upload_that_a_third_member_gets_is_forwarded(monkeypatch, members, victim, masked, thirds):
    pump = group(members, masked)
    deny(monkeypatch, members, victim)
    withhold(pump, victim, lambda receiver: receiver in thirds and receiver != victim)
    assert_all_stay(pump)
    assert of_liar(pump) == "y" * ROUNDS


@pytest.mark.long
def test_changes_in_short_words_are_forwarded(monkeypatch):
    pump = group(4, change_clip=1000.0)
    deny(monkeypatch, 4, ITS_DEPUTY)
    withhold(pump, ITS_DEPUTY, lambda receiver: receiver == 3)
    assert_all_stay(pump)
    assert of_liar(pump) == "y" * ROUNDS


@pytest.mark.long
@pytest.mark.parametrize("gives", [False, True], ids=["to nobody", "to third members"])
@each_group
def test_a_liar_that_closes_its_link_keeps_nobody_out(monkeypatch, members, victim, masked, gives):
    pump = group(members, masked)
    deny(monkeypatch, members, victim)
    withhold(pump, victim, lambda receiver: gives and receiver != victim, required=not gives)

    def closes(sender, receiver, message):
        if is_upload(message) and {sender, receiver} == {LIAR, victim}:
            pump.part(LIAR, victim)
            return True
        if sender == victim and is_vote(message) and frozenset((LIAR, victim)) not in pump.links:
            pump.join(LIAR, victim)
        return False

    chain(pump, closes)
    assert_all_stay(pump)


@pytest.mark.sampled
@pytest.mark.long_except("chunk-1.5-slow None")
@pytest.mark.parametrize("slow", [None, 0, 2, 3], ids=lambda who: f"slow {who}")
@pytest.mark.parametrize("late", [1.5, 3.1, 4.1, 7.0, 10.9, 12.1, 15.9])
@pytest.mark.parametrize("what", ["chunk", "commitments"])
def test_no_timing_keeps_the_victim_out(monkeypatch, what, late, slow):
    """The liar gives one third member what it lacks so many seconds into the round. One member's stages are longest."""
    pump, began = group(4, masked=False), {}
    deny(monkeypatch, 4, ITS_DEPUTY)

    def stage(deadlines):
        session = None if slow is None else pump.nodes[slow].machine.session
        is_slow = session is not None and session._context.deadlines is deadlines
        return deadlines.longest_stage if is_slow else 4 * deadlines.patience.shortest

    def is_time(receiver):
        return receiver == 3 and pump.now >= began.setdefault(pump.round_of(LIAR), pump.now - 1) + late

    monkeypatch.setattr(Timeouts, "step_timeout", property(stage))
    withhold(pump, ITS_DEPUTY, is_time)
    if what == "commitments":
        tell_apart(pump, lambda to, said: None if isinstance(said, Commitments) and not is_time(to) else said)
    assert_all_stay(pump)


@pytest.mark.long
@pytest.mark.parametrize("members", [4, 5])
def test_members_wait_for_the_vote_of_one_that_asked_in_vain_and_has_the_longest_stages(monkeypatch, members):
    """The liar stays, but withholds its upload from that member, and neither acknowledges nor votes."""
    pump, slow = group(members), 3

    def stage(deadlines):
        session = pump.nodes[slow].machine.session
        is_slow = session is not None and session._context.deadlines is deadlines
        return deadlines.longest_stage if is_slow else 4 * deadlines.patience.shortest

    def is_withheld(sender, _, message):
        is_agreeing = any(says(message, kind) for kind in (Acknowledged, Proposal, Vote))
        return sender == LIAR and (is_agreeing or (is_upload(message) and message.chunk == slow))

    monkeypatch.setattr(Timeouts, "step_timeout", property(stage))
    chain(pump, is_withheld)
    assert set(letters(pump, 2).values()) == {"ff"}


@pytest.mark.long
@pytest.mark.parametrize("receivers", [(ITS_DEPUTY,), range(4)], ids=["to the victim", "to all"])
@pytest.mark.parametrize("masked", [True, False])
def test_a_false_upload_is_as_good_as_none(monkeypatch, masked, receivers):
    pump, transmit = group(4, masked), GroupPump.transmit
    deny(monkeypatch, 4, ITS_DEPUTY)

    def falsely(self, sender, receiver, message, payload):
        if sender == LIAR and receiver in receivers and is_upload(message) and message.chunk == ITS_DEPUTY:
            payload = np.concatenate([payload[:-1], payload[-1:] ^ 1 if masked else payload[-1:] + 1])
            happened(falsely)
        transmit(self, sender, receiver, message, payload)

    expect(falsely)
    monkeypatch.setattr(GroupPump, "transmit", falsely)
    assert_all_stay(pump)


def test_other_commitments_for_the_victim_convict_the_liar(monkeypatch):
    pump = group(4)
    deny(monkeypatch, 4, ITS_DEPUTY)
    withhold(pump, ITS_DEPUTY, lambda receiver: receiver != ITS_DEPUTY)

    def told(receiver, said):
        is_other = isinstance(said, Commitments) and receiver == ITS_DEPUTY
        return replace(said, digests=(bytes(32),) * 4) if is_other else said

    tell_apart(pump, told)
    pump.start()
    pump.run(until=lambda: all(pump.nodes[who].rounds for who in (0, 2, 3)))
    assert [pump.nodes[who].rounds[0].outcome for who in (0, 2, 3)] == ["full"] * 3
    assert all(LIAR in pump.nodes[who].machine.session.convictions for who in (0, 2, 3))


@pytest.mark.long
def test_asking_for_the_victims_upload_while_it_trains_casts_no_doubt_on_it(monkeypatch):
    pump, victim = group(4, train_seconds=6.0), ITS_DEPUTY
    deny(monkeypatch, 4, victim)
    withhold(pump, victim)
    noted, sent = set(), watch(pump)

    def asks(sender, receiver, message):
        session = pump.nodes[LIAR].machine.session
        if sender == LIAR and receiver != victim and session is not None:
            want = Want(message.charter, session.terms.round, session.id, Part.FORWARDED, LIAR, victim)
            pump.queue.append((receiver, Received(pump.roster[LIAR], want)))
        watched = pump.nodes[3].machine.session
        if watched is not None and watched._stages is not None:
            noted.update(watched._stages.holdings.forwarding.withholders)

    observe(pump, asks)
    assert_all_stay(pump)
    assert any(isinstance(message, Chunk) and receiver == LIAR for _, receiver, message in sent)
    assert noted == {LIAR}


def test_a_liar_beside_a_death_keeps_nobody_out_of_a_group_of_eight(monkeypatch):
    pump, dead = group(8, masked=False), 5
    deny(monkeypatch, 8, ITS_DEPUTY, leads=False)
    withhold(pump, ITS_DEPUTY)
    chain(pump, lambda sender, _, message: bool(sender == dead and is_upload(message) and not pump.kill(dead)))
    pump.start()
    honest = [node for who, node in pump.nodes.items() if who not in (LIAR, dead)]
    pump.run(until=lambda: all(node.rounds for node in honest))
    assert {node.rounds[0].outcome for node in honest} == {"full"}


# A broken link


@pytest.mark.long
@pytest.mark.parametrize("how", ["down", "loses uploads"])
@each_group
def test_a_broken_link_costs_nobody_an_update(members, victim, masked, how):
    pump = group(members, masked)

    def is_broken(sender, receiver, message):
        is_meant = is_upload(message) and {sender, receiver} == {LIAR, victim}
        if is_meant and how == "down":
            pump.part(LIAR, victim)
        return is_meant

    chain(pump, is_broken)
    assert_all_stay(pump)
    assert of_liar(pump) == "y" * ROUNDS


def test_a_copy_that_arrives_when_it_is_needed_no_more_ends_its_transfer(monkeypatch):
    pump, slow, still_coming = group(4), [], []
    feed, machine = pump.feed, pump.nodes[ITS_AGGREGATOR].machine

    def with_a_slow_copy(name, input):
        is_copy = isinstance(input, BulkReceived) and is_forwarding(input.message)
        if is_copy and not slow and not still_coming:
            slow.append(input)
            return []
        effects = feed(name, input)
        if slow and ITS_AGGREGATOR in machine.session._context.statements.of(Acknowledged, machine.session.id):
            feed(ITS_AGGREGATOR, slow.pop())
            still_coming.append(dict(machine.session._context.traffic.coming))
        return effects

    monkeypatch.setattr(pump, "feed", with_a_slow_copy)
    withhold(pump, ITS_AGGREGATOR, lambda receiver: receiver != ITS_AGGREGATOR)
    assert_all_stay(pump)
    assert still_coming == [{}]


@pytest.mark.long_except("False")
@pytest.mark.parametrize("masked", [True, False])
def test_a_false_forwarded_copy_blames_nobody_and_blocks_no_right_one(masked):
    pump, suspects = group(4, masked), set()

    def forges(sender, receiver, message):
        if receiver == LIAR and isinstance(message, Want) and message.part is Part.FORWARDED:
            size = pump.nodes[sender].machine.session._stages.holdings.size(message.chunk)
            copy = Chunk(message.charter, message.round, message.session, Part.FORWARDED, message.chunk, size)
            forged = BulkReceived(pump.roster[LIAR], replace(copy, uploader=message.uploader), bytearray(size))
            pump.queue.append((sender, forged))
            happened("a forged copy")
            return True
        suspects.update(getattr(pump.nodes[sender].machine.session, "suspects", ()))
        return is_upload(message) and {sender, receiver} == {0, 2}

    expect("a forged copy")
    chain(pump, forges)
    assert_all_stay(pump)
    assert not suspects


@pytest.mark.long
@pytest.mark.parametrize("gives", [False, True])
def test_lost_requests_and_answers_are_repeated(monkeypatch, gives):
    pump, seen = group(4), Counter()
    deny(monkeypatch, 4, ITS_DEPUTY)
    withhold(pump, ITS_DEPUTY, lambda receiver: gives and receiver != ITS_DEPUTY)

    def loses_the_first(*each):
        if not is_forwarding(each[2]) and not isinstance(each[2], Want):
            return False
        seen[each] += 1
        return seen[each] == 1

    chain(pump, loses_the_first)
    assert_all_stay(pump)
    assert max(each.seconds for each in pump.nodes[0].rounds[1:ROUNDS]) < 10, "nobody waits until a deadline"


# What it costs


@pytest.mark.long_except("False")
@pytest.mark.parametrize("masked", [True, False])
def test_a_round_without_a_fault_forwards_nothing(masked):
    pump = group(5, masked)
    sent = watch(pump)
    assert_all_stay(pump)
    assert not sent


@pytest.mark.long_except("False")
@pytest.mark.parametrize("masked", [True, False])
def test_a_death_costs_no_more_time_than_without_forwarding(monkeypatch, masked):
    def seconds(forwards: bool) -> float:
        monkeypatch.setattr(RoundConfig, "forwards", forwards)
        pump = group(4, masked)

        def dies(sender, _, message):
            return bool(sender == LIAR and is_upload(message) and message.round == 2 and not pump.kill(LIAR))

        chain(pump, dies)
        letters(pump, 3)
        return pump.nodes[0].rounds[2].seconds

    assert seconds(forwards=True) <= seconds(forwards=False)


def test_a_member_fetches_from_one_uploader_at_a_time_for_an_asker_and_not_at_every_request():
    pump, wants = group(8, masked=False), []
    chain(pump, lambda sender, _, message: is_vote(message))
    pump.start()
    pump.run(until=lambda: pump.now > 1.1)
    session, sent = pump.nodes[0].machine.session, watch(pump)

    def ask(chunk: int, uploader: int) -> list[int]:
        want = Want(pump.charter.hash(), session.terms.round, session.id, Part.FORWARDED, chunk, uploader)
        effects = pump.feed(0, Received(pump.roster[LIAR], want))
        return [pump.names[each.peer] for each in effects if isinstance(getattr(each, "message", None), Want)]

    assert not any([ask(5, 2), ask(63, 2), ask(LIAR, LIAR), ask(LIAR, 0), ask(LIAR, 99)]), "not its chunk, or nobody's"
    for _ in range(3):
        wants += [who for uploader in range(2, 8) for who in ask(LIAR, uploader)]
    assert wants == [2]
    pump.deliver()
    assert not any(ask(LIAR, uploader) for uploader in range(2, 8))
    assert [message.uploader for _, _, message in sent] == list(range(2, 8))
    assert {chunk for chunk, _ in session._stages.holdings.uploads.hashed} == {0, 7}, (
        "it keeps only what it may have to sum"
    )


def test_endless_requests_make_a_member_fetch_an_upload_only_a_few_times():
    pump = group(4, masked=False)
    chain(pump, lambda sender, _, message: is_vote(message))
    pump.start()
    pump.run(until=lambda: pump.now > 1.1)
    session, sent = pump.nodes[0].machine.session, watch(pump)
    want = Want(pump.charter.hash(), session.terms.round, session.id, Part.FORWARDED, LIAR, 2)
    while pump.now < 10:
        pump.feed(0, Received(pump.roster[LIAR], want))
        pump.deliver()
        pump.pass_time()
    assert session.outcome is None
    assert len(sent) == MAX_COPIES


# Who survives

MUTUAL = {0: {0, 2, 3}, 1: {1, 2, 3}, 2: {0, 1, 2, 3}, 3: {0, 1, 2, 3}}


@pytest.mark.parametrize(("withholders", "left_out"), [((), 0), ((0,), 0), ((1,), 1), ((0, 1), 0), ((2,), 0)])
def test_what_a_member_has_seen_itself_comes_before_the_lot(withholders, left_out):
    everybody = frozenset(range(4))
    _, survivors = largest(MUTUAL, range(4), range(4), everybody, lot=lambda who: bytes([who]), withholders=withholders)
    assert everybody.difference(survivors) == {left_out}
