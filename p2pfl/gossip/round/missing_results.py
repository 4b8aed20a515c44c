"""Decides when a peer stops waiting for the results of a session, because nobody can make those that are missing.

A holder needs each survivor's upload, and the keys of the leftover masks. After dropouts, either may be gone for good.
"""

from p2pfl.core.statements import Result, ReturnedShares, Reveal
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.survivors import acknowledged, is_summable

_STAGES_FOR_LOST_LINKS = 10
"""How long a peer waits if the results depend on members that it cannot reach. A link can come back."""
_STAGES_FOR_EXCLUDED = 2
"""How long it waits if they depend on members that were excluded for a lie. Those do not come back."""


def is_hopeless(context: Context, holdings: ChunkStore, certificate: Certificate) -> bool:
    """Return whether the missing results have been impossible to make for several stages without a break.

    A peer calls this again and again. The timer `Wait.HOPELESS` starts anew whenever a result seems possible.
    """
    deadlines = context.deadlines
    enrolled = certificate.enrolled
    last_payload_at = context.traffic.quiet_at
    if deadlines.now < last_payload_at + deadlines.step_timeout or deadlines.is_anybody_busy():  # A result may come.
        deadlines.cancel(Wait.HOPELESS)
        return False

    missing = [
        chunk for chunk in holdings.chunks if not holdings.results.has(chunk) and not holdings.results.is_lost(chunk)
    ]
    signed_chunks = context.statements.signed(Result, enrolled.id)
    uploads_at_aggregators = acknowledged(context.statements, enrolled.id)

    def can_sum(chunk: int, members: frozenset[int]) -> bool:
        return is_summable(chunk, certificate.survivors, uploads_at_aggregators, enrolled.aggregators, members)

    reachable = context.reached
    in_this_round = frozenset(who for who in reachable if who == context.terms.me or not context.is_ahead(who))
    # One that has lost its link may have restarted. If not, it is busy sending, and this is not reached.
    may_have_restarted = context.relinked - in_this_round

    def may_come(chunk: int) -> bool:
        # Members in a later round still send the results that they have signed, but sum nothing any more.
        senders = reachable - may_have_restarted if chunk in signed_chunks else in_this_round
        return can_sum(chunk, senders)

    may_any_come = any(may_come(chunk) for chunk in missing)
    is_impossible = not may_any_come or _do_masks_stay_on(context, certificate, in_this_round)

    stages = _STAGES_FOR_LOST_LINKS
    not_excluded = frozenset(enrolled.members).difference(context.convictions)
    is_anybody_excluded = len(not_excluded) < len(enrolled.members)
    if is_anybody_excluded and missing and not any(can_sum(chunk, not_excluded) for chunk in missing):
        stages = _STAGES_FOR_EXCLUDED
    elif is_impossible and context.may_be_pausing(not_excluded - reachable):
        deadlines.allow_pause(Wait.HOPELESS)
    return deadlines.lasts(Wait.HOPELESS, is_impossible, stages * deadlines.step_timeout)


def _do_masks_stay_on(context: Context, certificate: Certificate, in_this_round: frozenset[int]) -> bool:
    """Return whether a survivor has not revealed its keys, and too few members can return their shares of them."""
    if context.masks is None:
        return False
    enrolled = certificate.enrolled
    revealers = context.statements.signed(Reveal, enrolled.id).keys()
    have_all_revealed = revealers >= set(certificate.survivors)
    have_returned = context.statements.signed(ReturnedShares, enrolled.id)
    can_return = in_this_round.union(have_returned).intersection(enrolled.members)
    return not have_all_revealed and len(can_return) < threshold(len(enrolled.members))
