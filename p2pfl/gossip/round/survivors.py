"""Who survives in a session: what follows from the acknowledgements, and what is best proposed.

An acknowledgement lists whose chunks an aggregator holds. Everything here is a pure function of such lists:
`lists` has them by aggregator, and `live` are the aggregators whose lists count.
"""

from collections.abc import Callable, Collection, Mapping, Sequence

from p2pfl.core.statements import Acknowledged, Advert, Commitments, Ready
from p2pfl.gossip.round.chunks import pair
from p2pfl.gossip.round.rules import ANY_BASES, AnonymitySets, Enrolled, threshold
from p2pfl.gossip.round.statement_store import Statements


def acknowledged(statements: Statements, session: bytes) -> dict[int, set[int]]:
    """Return whose chunks each aggregator of a session says that it holds."""
    return {who: set(each.uploaders) for who, each in statements.of(Acknowledged, session).items()}


def shared(
    lists: Mapping[int, set[int]], members: Sequence[int], aggregators: Sequence[int], alike: AnonymitySets = ANY_BASES
) -> tuple[int, ...]:
    """Return the survivors that follow from these acknowledgements: the members that all of them name.

    If the acknowledgements of two aggregators or more are missing, none of those aggregators survives: one may have
    held the only copy of another one's chunk. Neither does a member whose update too few others would hide.
    """
    in_all_lists = [who for who in members if all(who in each for each in lists.values())]
    if len(aggregators) - len(lists) >= 2:
        in_all_lists = [who for who in in_all_lists if who in lists]
    # Known summands: an update is not hidden by members that may have uploaded known models.
    return alike.hidden(in_all_lists)


def largest(
    lists: Mapping[int, set[int]],
    members: Sequence[int],
    aggregators: Sequence[int],
    here: frozenset[int],
    alike: AnonymitySets = ANY_BASES,
    *,
    lot: Callable[[int], bytes] | None = None,
    withholders: Collection[int] = (),
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Choose whose acknowledgements count, at least T of the aggregators'.

    The best choice has T of the members as survivors, or else nobody votes for it. Then it loses the fewest chunks if
    all members that are not here are dead; then it has the most survivors that are here, and then the most survivors.
    If two choices are equal, an aggregator does not count that lacks what most others have: it may be lying.
    Leaving out acknowledgements matters: else one aggregator that received little, or says so, would cost everybody the
    round. Its deputy sums its chunk.

    If two members lack each other's uploads, nothing that is signed shows which one lies. Of equally many survivors,
    those are best that have the fewest `withholders`: members that this peer has itself seen to withhold an upload.
    If that leaves a choice, the acknowledgement does not count that comes first by `lot`, on which no member may have
    an influence. Without a lot it is the shorter one.

    Returns:
        Whose acknowledgements count, and who survives.
    """

    def value(live: Sequence[int]) -> tuple[bool, int, int, int, int, int]:
        """Return how good a choice is, as a key to compare by; the docstring above has the order."""
        survivors = shared({who: lists[who] for who in live}, members, aggregators, alike)
        chunks = range(len(aggregators))
        kept = sum(is_summable(chunk, survivors, lists, aggregators, here) for chunk in chunks)
        lacking = sum(len(usual - lists[who]) for who in live)
        is_enough = len(survivors) >= threshold(len(members))
        withholding = sum(who in withholders for who in survivors)
        return is_enough, kept, len(here.intersection(survivors)), len(survivors), -withholding, -lacking

    usual = {who for who in members if 2 * sum(who in each for each in lists.values()) > len(lists)}
    live = [who for who in aggregators if who in lists]
    best = value(live)
    # Leave out one acknowledgement after the other, as long as that makes the choice better.
    while len(live) > threshold(len(aggregators)):
        order = sorted(live, key=lot) if lot else sorted(live, key=lambda who: (len(lists[who]), who))
        fewer = [[who for who in live if who != left_out] for left_out in order]
        values = [value(each) for each in fewer]
        if max(values) <= best:
            break
        best = max(values)
        live = fewer[values.index(best)]
    return tuple(live), shared({who: lists[who] for who in live}, members, aggregators, alike)


def is_summable(
    chunk: int,
    survivors: Sequence[int],
    lists: Mapping[int, set[int]],
    aggregators: Sequence[int],
    here: frozenset[int],
) -> bool:
    """Return whether the members that are here can sum a chunk, from what they hold or can send again."""
    aggregator, deputy = pair(aggregators, chunk)
    gone = {who for who in survivors if who not in here}
    by_aggregator = aggregator in here and gone <= lists.get(aggregator, set())
    # Of members that are gone, a deputy has at most the upload of its own aggregator.
    by_deputy = deputy in here and gone <= ({aggregator} & lists.get(deputy, set()))
    return by_aggregator or by_deputy


def absent(
    statements: Statements, group: Sequence[int], attempt: int, enrolled: Enrolled | None, survivors: Sequence[int]
) -> dict[int, str]:
    """Return the members of a group that are not in the sum, each with the stage at which it was lost."""
    session = b"" if enrolled is None else enrolled.id
    reasons = {}
    for who in group:
        if who in survivors:
            continue
        if who not in statements.signed(Advert, attempt):
            reasons[who] = "enroll: not announced"
        elif enrolled is not None and who not in enrolled.members:
            reasons[who] = "enroll: not proposed"
        elif who not in statements.signed(Ready, session):
            reasons[who] = "enroll: not ready"
        elif who not in statements.signed(Commitments, session):
            reasons[who] = "upload: nothing came"
        else:
            reasons[who] = "upload: not acknowledged by all"
    return reasons
