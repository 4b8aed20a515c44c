"""Lets a masked sum go on without a member that is proven to have spoiled it.

If unmasking shows that a survivor has lied, the members vote for the same survivors without it, and reveal again.

Anybody can subtract the second sum from the first, and see the vector that was dropped. So only members whose own
signatures prove their lie may be dropped (`Context.self_convicted`).
"""

from collections.abc import Mapping, Sequence

from p2pfl.core.machine import Effect
from p2pfl.core.statements import (
    ReturnedShares,
    Reveal,
    SecondReturnedShares,
    SecondReveal,
    SecondVote,
    Vote,
)
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.statement_store import Statements


def vote_again(context: Context, certificate: Certificate) -> list[Effect]:
    """Vote for the certified survivors without those that are convicted, unless these are too few for a sum."""
    enrolled = certificate.enrolled
    remaining = tuple(who for who in certificate.survivors if who not in context.self_convicted)
    is_anybody_convicted = len(remaining) < len(certificate.survivors)
    # Without the minimum, liars could get themselves convicted until too few are left to hide each other.
    if not is_anybody_convicted or len(remaining) < enrolled.min_survivors:
        return []
    are_all_hidden = AnonymitySets.of(enrolled, context.statements).hidden(remaining) == remaining
    if not are_all_hidden or context.terms.me in context.statements.of(SecondVote, enrolled.id):
        return []
    return context.publish(SecondVote(context.terms.round, enrolled.id, remaining))


def certificate_of(context: Context, enrolled: Enrolled, *, is_member: bool) -> Certificate | None:
    """Return the certificate of a session that counts now; None while there are too few equal votes.

    Args:
        context: has the votes.
        enrolled: the session.
        is_member: whether this peer takes part in a session. If so, it has secrets to reveal, and accepts a second
            vote only if it has the proof against each member that this vote drops.
    """
    first = Certificate.find(enrolled, context.statements.of(Vote, enrolled.id))
    second = Certificate.find(enrolled, context.statements.of(SecondVote, enrolled.id))
    if second is None:
        return first
    if first is None or not is_member:
        return second
    dropped = set(first.survivors).difference(second.survivors)
    return second if dropped <= context.self_convicted else first


def unmasking_statements(
    statements: Statements, certificate: Certificate
) -> tuple[Mapping[int, Reveal], Mapping[int, ReturnedShares]]:
    """Return, by signer, the two kinds of statements that take the masks off the sum of these survivors.

    A `Reveal` has a survivor's own keys. `ReturnedShares` replace those of survivors that revealed nothing.
    """
    session = certificate.enrolled.id
    returned_first = statements.of(ReturnedShares, session)
    if not certificate.is_second:
        return statements.of(Reveal, session), returned_first
    # After a second vote, the shares that were returned after either vote count.
    returned_again = statements.of(SecondReturnedShares, session)
    returned = {}
    for who in {*returned_first, *returned_again}:
        returned[who] = _joined([each[who] for each in (returned_first, returned_again) if who in each])
    return statements.of(SecondReveal, session), returned


def _joined(given: Sequence[ReturnedShares]) -> ReturnedShares:
    """Return the shares of one member's statements as one."""
    shares = {owner: share for each in given for owner, share in zip(each.owners, each.shares, strict=False)}
    return ReturnedShares(given[0].round, given[0].session, tuple(shares), tuple(shares.values()))
