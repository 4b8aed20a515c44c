"""Ends the wait for uploads, and signs whose have come. `agree.py` calls this as the first step of its agreement.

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
from p2pfl.gossip.round.payloads.holdings import Holdings
from p2pfl.gossip.round.traffic import forwarding_seconds


def acknowledge(holdings: Holdings, anonymity_sets: AnonymitySets) -> list[Effect]:
    """Sign whose chunks have arrived, once all have, or once the slowest member should have sent them."""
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
    uploaders = set(enrolled.members) - missing
    # Leave out the members that made earlier sums lose a chunk, as long as enough members remain for a sum.
    for who in context.suspended.for_losses:
        would_survive = anonymity_sets.hidden(uploaders - {who})  # Only updates that hide among enough others survive.
        if len(would_survive) >= enrolled.min_survivors:
            uploaders = uploaders - {who}
    return [
        *_pass_on_commitments(context, enrolled.id, missing & context.suspects),
        *context.publish(Acknowledged(context.terms.round, enrolled.id, tuple(sorted(uploaders)))),
    ]


def _set_deadlines(holdings: Holdings) -> None:
    """Set deadlines that leave even the slowest peer time to acknowledge. Giving up early would cost a vote."""
    deadlines = holdings.context.deadlines
    forwards = holdings.context.terms.forwards
    others_done_in = deadlines.latest(Wait.COLLECT)
    deadlines.set(Wait.PROPOSE_ANYWAY, others_done_in + 2 * deadlines.longest_stage)
    if forwards:
        others_done_in += forwarding_seconds(holdings.enrolled.format.size(0))
    deadlines.set(Wait.CERTIFY, others_done_in + voting_stages(holdings.enrolled) * deadlines.longest_stage)
    if forwards:
        # After a request to forward, a member awaits acknowledgements and a better proposal for two stages each.
        deadlines.put_off(Wait.CERTIFY, holdings.forwarding.answered_at + 5 * deadlines.longest_stage)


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
