"""Who averages with whom in a round: in groups, or in the stars of an overlay.

Every member computes the same groups from the charter alone, without a message. Whether a member is online plays no
part, because peers can differ about that.
"""

import hashlib
from collections.abc import Mapping, Sequence
from itertools import accumulate
from math import ceil
from typing import TYPE_CHECKING

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.charter import Charter
from p2pfl.core.ids import Round
from p2pfl.core.terms import LARGE, AveragingTerms
from p2pfl.gossip.round.rules import min_masked, tolerates

if TYPE_CHECKING:  # networkx is slow to load, and only fixed graphs need it.
    import networkx as nx

Stars = tuple[tuple[int, tuple[int, ...]], ...]
"""The center and the members of each star of a round."""


def groups(beacon: bytes, round: Round, members: Sequence[int], size: int) -> tuple[tuple[int, ...], ...]:
    """Divide the members of a round into max(1, floor(n / size)) groups whose sizes differ by at most one.

    The members are sorted by SHA-256(beacon, round, member) and cut into groups in that order. So nobody who does not
    choose the beacon can predict or influence the groups.

    Args:
        beacon: a random value, fixed for the consortium, that no member could know before it joined.
        round: the round's number.
        members: their places in the roster.
        size: the fewest members of a group, unless there are fewer in all.

    Returns:
        the groups, each with its members in ascending order.
    """
    order = _drawn(beacon, round, members)
    parts = _cut(order, max(1, len(order) // size))
    return tuple(tuple(sorted(part)) for part in parts)


def cohorts(beacon: bytes, members: Sequence[int], min_size: int) -> tuple[tuple[int, ...], ...]:
    """Divide the members, once for all rounds, into as many cohorts of at least `min_size` members as possible."""
    order = _drawn(beacon, "cohorts", members)
    return tuple(tuple(sorted(part)) for part in _cut(order, max(1, len(order) // min_size)))


def groups_of_cohorts(
    beacon: bytes, round: Round, all_cohorts: Sequence[tuple[int, ...]], size: int
) -> tuple[tuple[int, ...], ...]:
    """Combine the cohorts into the groups of a round, each with about `size` members; no cohort is ever split.

    So as long as all members of a cohort take part, no linear combination of the sums of several rounds reveals less
    than the sum over a whole cohort.
    """
    order = _drawn(beacon, round, range(len(all_cohorts)))
    member_count = sum(len(cohort) for cohort in all_cohorts)
    drawn_groups = []
    for cohort_numbers in _cut(order, _group_count_for_cohorts(member_count, len(all_cohorts), size)):
        members = [member for number in cohort_numbers for member in all_cohorts[number]]
        drawn_groups.append(tuple(sorted(members)))
    return tuple(drawn_groups)


def _group_count_for_cohorts(member_count: int, cohort_count: int, size: int) -> int:
    """Return how many groups of about `size` members to make, if each needs at least one whole cohort."""
    return max(1, min(member_count // size, cohort_count))


def _drawn(beacon: bytes, label: Value, members: Sequence[int]) -> list[int]:
    """Return the members in a pseudorandom order that depends on the beacon and a label, such as the round."""
    return sorted(members, key=lambda member: hashlib.sha256(canonical([beacon, label, member])).digest())


def _cut(order: Sequence[int], count: int) -> list[Sequence[int]]:
    """Cut a sequence into `count` parts whose sizes differ by at most one."""
    size, longer_parts = divmod(len(order), count)
    sizes = [size + 1 if number < longer_parts else size for number in range(count)]
    ends = list(accumulate(sizes))
    return [order[end - width : end] for end, width in zip(ends, sizes, strict=True)]


def stars(beacon: bytes, round: Round, graph: "nx.Graph", colluders: int, min_filled: int | None = None) -> Stars:
    """Return the stars of a round: centers with their neighbors. No peer is in two stars, and so in two sums.

    Peers are sorted by SHA-256(beacon, round, place). In that order, each peer that is at least three hops from all
    earlier centers becomes the center of a *whole* star, with all its neighbors. Then the gaps are *filled*: in the
    same order, each peer that is still free takes its free neighbors, if they are enough.

    Args:
        beacon: a random value, fixed for the consortium, that no member could know before it joined.
        round: the round's number.
        graph: the overlay.
        colluders: how many colluding members each star must tolerate; smaller neighborhoods are no stars.
        min_filled: the fewest members of a star that fills a gap; None to draw only whole stars.

    Returns:
        the center of each star, and all its members, the center included, in ascending order.
    """
    around = {node: frozenset({node, *graph[node]}) for node in graph}
    return stars_in_order(_drawn(beacon, round, list(graph)), around, colluders, min_filled)


def stars_in_order(
    order: Sequence[int], around: Mapping[int, frozenset[int]], colluders: int, min_filled: int | None
) -> Stars:
    """Return the `stars` for a given order of the peers. `around` has each peer's neighbors, and the peer itself."""
    taken: set[int] = set()
    drawn = []
    for center in order:
        if taken.isdisjoint(around[center]) and tolerates(len(around[center]), colluders):
            taken |= around[center]
            drawn.append((center, tuple(sorted(around[center]))))
    if min_filled is None:
        return tuple(drawn)
    for center in order:
        if center in taken:
            continue
        free = around[center] - taken
        if len(free) >= min_filled and tolerates(len(free), colluders):
            taken |= free
            drawn.append((center, tuple(sorted(free))))
    return tuple(drawn)


def max_star_colluders(graph: "nx.Graph") -> int | None:
    """Return how many colluders all stars of an overlay can tolerate; None if some peers can never be in a star.

    Each peer must be a possible center or have one as a neighbor. Otherwise its updates would never be in any sum.
    """
    sizes = {node: 1 + degree for node, degree in graph.degree}

    def covers(colluders: int) -> bool:
        centers = {node for node, size in sizes.items() if tolerates(size, colluders)}
        return all(node in centers or not centers.isdisjoint(graph[node]) for node in graph)

    return max(filter(covers, range(max(sizes.values()))), default=None)


def stops_together(charter: Charter) -> bool:
    """Return whether all members must adopt the same average in each round, so that they can stop early together.

    With `training.patience`, training ends once the model no longer improves, and members read that decision from the
    average. A member that has stopped contributes a model that others know. If only some had stopped, a masked sum
    would not hide the updates of the rest.
    """
    return charter.training.patience is not None and charter.averaging.masks == "on"


def combines_groups(charter: Charter) -> bool:
    """Return whether members are too many for one sum, and get a common average as the mean of all groups' averages."""
    averaging = charter.averaging
    return bool(averaging.combine_groups) and len(charter.members) >= max(LARGE, 2 * averaging.group_size)


def is_one_sum(charter: Charter) -> bool:
    """Return whether all members are in one sum in each round, whatever the size of groups."""
    return stops_together(charter) and not combines_groups(charter)


def committee(beacon: bytes, round: Round, members: Sequence[int], size: int) -> tuple[int, ...]:
    """Draw the single group that decides on the final average, in a round after training, if `combines_groups`.

    It has 2 * size - 1 members, which is the most that `groups` ever puts into one group.
    """
    return tuple(sorted(_drawn(beacon, round, members)[: 2 * size - 1]))


def group_sizes(members: int, averaging: AveragingTerms) -> tuple[int, int]:
    """Return the fewest and the most members that a group may have."""
    size = min(averaging.group_size, members)
    if averaging.regroup == "each-round":
        count = max(1, members // size)
        return members // count, ceil(members / count)
    cohort_count = max(1, members // cohort_size(averaging))
    count = _group_count_for_cohorts(members, cohort_count, size)
    # Cohorts in a group times members in a cohort: both rounded down, and both rounded up.
    fewest = (cohort_count // count) * (members // cohort_count)
    most = ceil(cohort_count / count) * ceil(members / cohort_count)
    return fewest, min(members, most)


def group_count(members: int, averaging: AveragingTerms) -> int:
    """Return how many groups there are in a round."""
    size = min(averaging.group_size, members)
    if averaging.regroup == "each-round":
        return max(1, members // size)
    return _group_count_for_cohorts(members, max(1, members // cohort_size(averaging)), size)


def cohort_size(averaging: AveragingTerms) -> int:
    """Return the fewest members of a cohort: as many as a masked sum needs to hide each from the colluders."""
    return min_masked(averaging.colluders)
