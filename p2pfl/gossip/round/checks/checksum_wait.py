"""Decides when a peer stops waiting for the other members' checksums before the deadline. `exchange.py` calls this.

The *survivors* are the members whose vectors are in a sum. Each signs a challenge, and then checksums with which all
can check the sum. If these leave doubts, members *recount*: they add up the vectors again. At last they sign which sum
they have *adopted*. A check has one or two *runs*, each with statements and deadlines of its own.

Each peer measures its own *stage*, the usual wait for an answer. So the deadlines of some members may be much shorter
than this peer's. If it always waited in full, it would fall behind them.
"""

from p2pfl.core.statements import Adopted, Content
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.sum_check import CHECKSUMS, RECOUNTS


def is_waiting_useless(holdings: ChunkStore, run: int) -> bool:
    """Return whether the survivors whose checksums are missing are gone, or faster members have moved on."""
    return (
        are_silent_gone(holdings, CHECKSUMS[run], Wait.CHECKSUMMERS_GONE, run)
        or _have_others_adopted(holdings, run)
        or _do_others_recount(holdings, run)
    )


def are_silent_gone(holdings: ChunkStore, kind: type[Content], timer: Wait, run: int) -> bool:
    """Return whether all survivors that have not signed this kind of statement gave no sign of life for a stage."""
    context = holdings.context
    signed = context.statements.signed(kind, holdings.enrolled.id)
    silent = [who for who in holdings.survivors if who not in signed and who != context.terms.me]
    return context.are_gone(silent, timer, run)


def _have_others_adopted(holdings: ChunkStore, run: int) -> bool:
    """Return whether so many members adopted a sum, a stage or more ago, that one of them is honest.

    They would begin the next round without this peer.
    """
    context = holdings.context
    adopters = context.statements.of(Adopted, holdings.enrolled.id).keys() & holdings.enrolled.members
    are_enough = _may_follow_faster_members(context) and len(adopters) > max(1, context.terms.colluders)
    return context.deadlines.lasts(Wait.OTHERS_ADOPTED, are_enough, context.deadlines.step_timeout, run)


def _do_others_recount(holdings: ChunkStore, run: int) -> bool:
    """Return whether only one survivor's checksums are missing, and another member has already recounted.

    That member would give up a right sum if this peer were too slow to confirm it.
    """
    if not _may_follow_faster_members(holdings.context):
        return False
    statements = holdings.context.statements
    session = holdings.enrolled.id
    silent = set(holdings.survivors) - statements.signed(CHECKSUMS[run], session).keys()
    recounters = statements.signed(RECOUNTS[run], session).keys()
    return len(silent) == 1 and bool(recounters - silent)


def _may_follow_faster_members(context: Context) -> bool:
    """Return whether the charter has that rule. It applies only to groups that recount."""
    return context.is_recounted and context.terms.guards.keeps_step
