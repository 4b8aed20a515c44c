"""A liar cannot make members so unequal in patience that they miss each other's attempts."""

from dataclasses import replace

import pytest

from p2pfl.core.machine import Received
from p2pfl.core.statements import (
    Adopted,
    Advert,
    Challenge,
    Deal,
    Enrollment,
    Products,
    Ready,
    Recount,
    Result,
    ReturnedShares,
    Reveal,
    Vote,
)
from p2pfl.core.wire import Chunk, Part, Ping
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.liar import Way, each_own
from p2pfl.simulation.standard import Case
from tests.gossip.round.forwarded import ROUNDS, assert_all_stay
from tests.gossip.round.liars import LIAR, letters
from tests.gossip.round.simulated import outcomes, run
from tests.gossip.round.uneven import Group, Seldom
from tests.gossip.tampering import chain, says, signed


class Stretching(AggregationRound):
    """Never gets ready. It tells all but member 2, late, that it is ready for invented sessions."""

    told = 0

    def advance(self, now, *given):
        effects, context, joined = super().advance(now, *given), self._context, self._enroll._joined_at
        if joined is not None and now > joined + 2 and self.told < 3:
            self.told += 1
            invented = context.sign(Ready(self.terms.round, bytes([self.told]) * 32))
            effects += context.pass_on([invented], set(self.terms.group) - {2})
        if sum(self.heard_at(who) < 0 for who in (0, 2, 3)) > 1:
            self.give_up()
        return effects


def tell(liar, sent):
    def change(said):
        is_invented = isinstance(said, Ready) and len(set(said.session)) == 1
        return said if is_invented or isinstance(said, Advert | Enrollment | Deal) else None

    return each_own(liar, sent, change)


def test_a_member_that_is_ready_for_invented_sessions_costs_no_round(monkeypatch):
    monkeypatch.setitem(LIES, "stretch", Way("", tell, Stretching))
    for peer in run(Case(1, "none", None, 5, 5, 4, release="0.3.0"), "stretch"):
        assert outcomes(peer) == ["full"] * 5


SILENCES = {
    "no result": (Result,),
    "no reveal or result": (Vote, Reveal, ReturnedShares, Result),
    "no products": (Products, Recount),
    "nothing after its upload": (Vote, Reveal, ReturnedShares, Result, Challenge, Products, Recount, Adopted),
}


@pytest.mark.sampled
@pytest.mark.long_except("0-up to 5 times-a hidden Ready-no result")
@pytest.mark.parametrize("silence", SILENCES)
@pytest.mark.parametrize("cause", ["a hidden Ready", "its own measurements"])
@pytest.mark.parametrize("patience", [10.0, 60.0], ids=["up to 5 times", "up to 30 times"])
@pytest.mark.parametrize("slow", [0, 2, 3])
def test_a_silent_liar_costs_no_chunk_beside_a_member_with_long_stages(slow, patience, cause, silence):
    pump = Group(4, masked=True, rounds=ROUNDS + 1, patience=patience)
    if cause == "its own measurements":
        pump.nodes[slow].machine.session_type = Seldom

    def is_withheld(sender, receiver, message):
        is_result = isinstance(message, Chunk) and message.part is Part.RESULT
        is_hidden = cause == "a hidden Ready" and receiver == slow and says(message, Ready)
        return sender == LIAR and (is_result or is_hidden or any(says(message, kind) for kind in SILENCES[silence]))

    chain(pump, is_withheld)
    assert_all_stay(pump)


def linger(pump, gone_for=None):
    """Let the liar sign no checksums, and stay in each member's round; to one member it claims to be in the next."""

    def is_withheld(sender, receiver, message):
        round = pump.round_of(receiver)
        if sender == LIAR and (says(message, Products) or message.round > round):
            claim = Ping(message.charter, round + (receiver == gone_for))
            pump.queue.append((receiver, Received(pump.peers[LIAR], claim)))
            return True
        return sender == LIAR and (says(message, Recount) or says(message, Adopted))

    chain(pump, is_withheld)


@pytest.mark.long_except("0")
@pytest.mark.parametrize("victim", [0, 2, 3])
def test_a_silent_liar_that_seems_gone_to_one_member_costs_it_no_chunk(victim):
    """The victim ends its check after a stage. The others wait to the end, which a late result puts off."""
    pump, voted_at = Group(4, masked=True), {}

    def is_delayed(sender, receiver, message):
        if says(message, Vote):
            voted_at.setdefault(message.round, pump.now)
        is_result = isinstance(message, Chunk) and message.part is Part.RESULT
        return sender == LIAR and is_result and pump.now < voted_at[message.round] + 1.5

    linger(pump, gone_for=victim)
    chain(pump, is_delayed)
    assert letters(pump, 2) == dict.fromkeys((0, 2, 3), "ff")


@pytest.mark.long
@pytest.mark.parametrize(("slow", "patience", "cause"), [(0, 10.0, "a hidden Ready"), (2, 60.0, "its measurements")])
def test_a_silent_liar_that_stays_holds_no_member_with_long_stages_in_the_check(slow, patience, cause):
    pump = Group(4, masked=True, rounds=ROUNDS + 1, patience=patience)
    linger(pump)
    if cause == "a hidden Ready":
        chain(pump, lambda sender, receiver, message: sender == LIAR and receiver == slow and says(message, Ready))
    else:
        pump.nodes[slow].machine.session_type = Seldom
    assert_all_stay(pump)


@pytest.mark.long_except("4-slow0")
@pytest.mark.parametrize(("members", "slow"), [(4, (2, 3)), (5, (3, 4))])
def test_a_silent_liar_costs_no_chunk_that_only_members_with_long_stages_compare(members, slow):
    pump = Group(members, masked=True, rounds=4)
    linger(pump)
    chain(pump, lambda sender, receiver, message: sender == LIAR and receiver in slow and says(message, Ready))
    assert set(letters(pump, 3).values()) == {"fff"}


@pytest.mark.long_except("4-2")
@pytest.mark.parametrize(("members", "slow"), [(4, 0), (4, 2), (4, 3), (5, 2)])
def test_a_comparison_that_is_signed_too_early_costs_a_slow_member_nothing(members, slow):
    """The others end their check at once, without that member's checksums."""
    pump, told_at = Group(members, masked=True, rounds=ROUNDS + 1), {}

    def is_delayed(sender, receiver, message):
        if not says(message, Products):
            return False
        said, signer = message.statement.content, message.statement.signer
        if sender == signer == LIAR:
            early = signed(LIAR, Recount(said.round, said.session, (), 2**members - 1))
            pump.queue.append((receiver, Received(pump.peers[LIAR], replace(message, statement=early))))
        return signer == slow and pump.now < told_at.setdefault(message.round, pump.now) + 5

    chain(pump, is_delayed)
    assert_all_stay(pump)
    assert {pump.nodes[who].rounds[1].audit for who in pump.nodes.keys() - {LIAR, slow}} == {"settled"}
