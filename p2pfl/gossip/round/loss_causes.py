"""Finds the members that may have caused the loss of a part of the average.

A sum of the members' vectors (a *session*) goes like this:

1. Each member cuts its vector into *chunks*, and uploads each to that chunk's *aggregator*, or later to its *deputy*.
2. Each aggregator *acknowledges*, with its signature, whose uploads it has received.
3. From the acknowledgements, the members vote on the *survivors*: those whose vectors are in the sum. Enough equal
   votes make a *certificate*.
4. Each aggregator sums the survivors' uploads, and signs that *result*.

A member can be a survivor although one aggregator lacks its upload, or else each aggregator could leave out whom it
likes. If the member then never sends that upload, the chunk is *lost*. All chunks are lost if the votes are *split*, so
that there is no certificate.

After each round, `group/suspension.py` asks `causes_of_loss` who may be responsible, and hands the answer to
`losses.py`. Silence cannot be proven, so the answer may include honest members. Members are named by their index.
"""

from p2pfl.core.statements import Challenge, Products, Result, Reveal, Vote
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.survivors import acknowledged


def causes_of_loss(context: Context, holdings: ChunkStore) -> set[int]:
    """Return the members that may have caused the loss of a chunk in a session; none if nothing was lost.

    Args:
        context: the round's terms, the signed statements, and this peer's links.
        holdings: the uploads and results that this peer has got in the session.
    """
    terms = context.terms
    lost = [chunk for chunk in holdings.chunks if chunk not in holdings.results.decoded]
    if not terms.guards.suspends_for_losses or not lost or not holdings.is_member:
        return set()
    survivors = set(holdings.survivors)
    # A group can also be a star, in which one member, the center, sums the whole vectors of the others, its leaves.
    if terms.center == terms.me:
        return _causes_in_star(context, holdings, survivors - {terms.me})
    if terms.center is not None:  # A leaf of a star cannot see what the other leaves do.
        return set()
    unlinked = set(holdings.enrolled.members) - context.linked
    if len(unlinked) > 1:  # Two crashed members explain a loss: they may be a chunk's aggregator and deputy.
        return set()
    if holdings.certificate is None:
        return _causes_of_split_votes(context, holdings)
    return _causes_of_lost_chunks(context, holdings, survivors, lost) - {terms.me}


def _causes_of_split_votes(context: Context, holdings: ChunkStore) -> set[int]:
    """Return who can have split the votes.

    Votes differ on a member whose upload some aggregator has not acknowledged. Then either that member has withheld the
    upload, or the aggregator denies that it got it.
    """
    enrolled = holdings.enrolled
    voted = [set(vote.survivors) for vote in context.statements.of(Vote, enrolled.id).values()]
    in_some_vote = {who for who in enrolled.members if any(who in survivors for survivors in voted)}
    in_every_vote = in_some_vote.intersection(*voted)
    disputed = in_some_vote - in_every_vote
    causes: set[int] = set()
    for aggregator, received in acknowledged(context.statements, enrolled.id).items():
        for uploader in disputed - received:
            causes.add(uploader)
            # Unless this peer saw the uploader withhold it, either of the two may lie.
            if uploader not in holdings.forwarding.withholders:
                causes.add(aggregator)
    return causes


def _causes_of_lost_chunks(context: Context, holdings: ChunkStore, survivors: set[int], lost: list[int]) -> set[int]:
    """Return the survivors whose uploads the aggregator or the deputy of a lost chunk lacked."""
    enrolled = holdings.enrolled
    received_by = acknowledged(context.statements, enrolled.id)
    # Chunk and signer of each result that was signed, whether it counts or was refuted.
    summed = {(chunk, each.signer) for chunk, each in context.statements.signed(Result, enrolled.id).items()}
    summed |= {(chunk, each.signer) for chunk, each in holdings.results.refuted.items()}
    causes: set[int] = set()
    for chunk in lost:
        aggregator, deputy = enrolled.holders(chunk)
        # An aggregator that has signed a result must have had all uploads, whatever it acknowledged.
        if (chunk, aggregator) not in summed and aggregator in received_by:
            causes |= survivors - received_by[aggregator]
        # The deputy can replace a failed aggregator only with the aggregator's own upload, which is due in advance.
        if aggregator in survivors and deputy in received_by and aggregator not in received_by[deputy]:
            causes.add(aggregator)
    return causes


def _causes_in_star(context: Context, holdings: ChunkStore, leaves: set[int]) -> set[int]:
    """Return the leaves that may have spoiled the sum of this peer, their center, which knows that its sum is right."""
    if not context.terms.checks_all:
        # With the older protections, only the leaves' checksums test the sum. If they refuted it, any may be false.
        was_refuted_by_checksums = any(not each.is_unchecked for each in holdings.results.refuted.values())
        return leaves if was_refuted_by_checksums else set()
    # Each leaf must sign these three statements in this order. Blame the leaves that were the first to fall silent.
    for kind in (Reveal, Challenge, Products):
        signers = context.statements.signed(kind, holdings.enrolled.id)
        if silent := leaves.difference(signers):
            return silent
    return set()  # `p2pfl.gossip.group.suspension` finds whose checksums are wrong.
