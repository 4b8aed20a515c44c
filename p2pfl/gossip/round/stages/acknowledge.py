"""Ends the wait for uploads, and signs a list of who has uploaded. `agree.py` calls this before the group's vote.

Each member cuts its vector into chunks, and uploads each chunk to the member that sums it, its *aggregator*. An
aggregator then signs the list of the members whose chunks it has, its *acknowledgement*. From these lists the group
votes on the *survivors*, whose vectors go into the sum.

Waits are counted in *stages*, each the time for one exchange of messages (`deadlines.py`). With `terms.forwards`,
members fetch missing uploads for each other (`forward.py`), which takes more time.
"""

from collections.abc import Collection

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Acknowledged, Commitments, Headers
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.traffic import forwarding_seconds


def acknowledge(holdings: ChunkStore, anonymity_sets: AnonymitySets) -> list[Effect]:
    """Close the uploads and acknowledge them, once all chunks have arrived or their deadline has passed.

    Args:
        holdings: the chunks that this peer has received. `enrolled` there has the members that began this sum.
        anonymity_sets: says whose updates would be hidden among enough others in a sum.
    """
    context = holdings.context
    enrolled = holdings.enrolled
    if holdings.is_closed:
        return []
    has_timed_out = context.deadlines.is_over(Wait.COLLECT) and not holdings.forwarding.is_asking
    missing: set[int] = set()
    for chunk, who in holdings.wanted():
        if not holdings.uploads.is_whole(chunk, who):
            if not has_timed_out:
                return []
            missing.add(who)
    holdings.is_closed = True
    if context.terms.forwards:
        holdings.forwarding.withholders |= missing - {context.terms.me}
    _set_deadlines(holdings)
    if context.terms.me not in enrolled.aggregators:
        return []
    uploaders = _without_suspended(holdings, anonymity_sets, set(enrolled.members) - missing)
    return [
        *_pass_on_commitments(context, enrolled.id, missing & context.suspects),
        *context.publish(Acknowledged(context.terms.round, enrolled.id, tuple(sorted(uploaders)))),
    ]


def _without_suspended(holdings: ChunkStore, anonymity_sets: AnonymitySets, uploaders: set[int]) -> set[int]:
    """Leave out the members that made earlier sums lose a chunk, as long as enough members remain for a sum."""
    for who in holdings.context.suspended.for_losses:
        would_survive = anonymity_sets.hidden(uploaders - {who})
        if len(would_survive) >= holdings.enrolled.min_survivors:
            uploaders = uploaders - {who}
    return uploaders


def _set_deadlines(holdings: ChunkStore) -> None:
    """Set when to propose survivors without further acknowledgements, and until when the vote may last.

    Both deadlines leave even the slowest member time to acknowledge, since its vote may be needed.
    """
    deadlines = holdings.context.deadlines
    forwards = holdings.context.terms.forwards
    others_done_in = deadlines.latest(Wait.COLLECT)
    deadlines.set(Wait.PROPOSE_ANYWAY, others_done_in + 2 * deadlines.longest_stage)
    if forwards:
        chunk_bytes = holdings.enrolled.format.size(chunk=0)
        others_done_in += forwarding_seconds(chunk_bytes)
    deadlines.set(Wait.CERTIFY, others_done_in + voting_stages(holdings.enrolled) * deadlines.longest_stage)
    if forwards:
        # Once its request to forward is answered, a member may wait two stages for acknowledgements, and two for a
        # better proposal. Its vote then takes one more to arrive.
        stages_to_last_vote = 2 + 2 + 1
        last_vote_at = holdings.forwarding.answered_at + stages_to_last_vote * deadlines.longest_stage
        deadlines.put_off(Wait.CERTIFY, last_vote_at)


def voting_stages(enrolled: Enrolled) -> int:
    """Return how many stages a vote may take: one for each of up to four leaders, and three more."""
    return min(len(enrolled.members), 4) + 3


def _pass_on_commitments(context: Context, session: bytes, suspects: Collection[int]) -> list[Effect]:
    """Send all members what suspects have signed about their uploads, so that two versions of it are noticed."""
    if not context.terms.guards.proves_lies:
        return []
    statements = []
    for kind in (Commitments, Headers):
        by_signer = context.statements.signed(kind, session)
        statements += [by_signer[who] for who in suspects if who in by_signer]
    return context.pass_on(statements, context.terms.group)
