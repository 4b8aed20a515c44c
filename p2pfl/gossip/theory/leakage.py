"""What sums of updates reveal: how many colluders isolate one peer's update, and how well fewer estimate it.

Anyone who reads a sum of updates has one linear equation in them. Colluders combine the equations that each of them
reads with their own updates. They know the update of an honest peer u exactly if the unit vector e_u lies in the span
of these rows. The analysis assumes no noise, no prior knowledge of updates, and participants that follow the protocol;
`p2pfl.gossip.round.rules.max_colluders` covers participants that lie. Ways of averaging differ only in the sums that
they produce, so one search covers all of them (`sums.py`). `equations.py` says what a given set of colluders knows.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.round.rules import max_colluders
from p2pfl.gossip.theory.elimination import Row, add_row, isolated_peer, row_of, without
from p2pfl.gossip.theory.equations import Equations, colluder_sets
from p2pfl.gossip.theory.sums import Sum

MAX_SETS = 100_000
"""The most sets of colluders that an exact search examines, which takes some seconds. If there are more, the result is
a bound."""


MAX_GUESSES = 2_000
"""The most sets that the greedy search for an upper bound examines."""


@dataclass(frozen=True)
class Isolation:
    """A set of colluders that can compute one peer's update.

    Attributes:
        colluders: the set; empty if published sums suffice.
        victim: the peer whose update they can compute.
        at_least: a lower bound: no set with fewer members can compute anybody's update. 0 if none is proven.
    """

    colluders: frozenset[int]
    victim: int
    at_least: int

    @property
    def exact(self) -> bool:
        """Whether no smaller set suffices. Otherwise a set of `at_least` or more members may."""
        return self.at_least == len(self.colluders)


@dataclass(frozen=True)
class Estimate:
    """The best linear estimate that colluders can make of one peer's update.

    Attributes:
        colluders: the set.
        victim: the peer whose update is estimated best.
        cosine: the expected cosine of estimate and update for independent updates of equal length; 1 if it is isolated.
        exact: whether no other set of the same size does better. Otherwise one may.
    """

    colluders: frozenset[int]
    victim: int
    cosine: float
    exact: bool


def isolating_set(sums: Sequence[Sum], sets: int = MAX_SETS) -> Isolation | None:
    """Return the smallest set of colluders that can compute an honest peer's update, or bounds on its size.

    A greedy search first finds some set that isolates. Then all smaller sets are tried, by size. A set is skipped if
    it falls into two parts whose sums have no summand in common. Peers whose swap changes no sum are interchangeable,
    so of the sets that differ only by such peers, one is tried.

    Args:
        sums: the sums of a round. Sums of several rounds can be combined only if the peers contribute the same each
            time.
        sets: the most sets to examine. If that does not suffice, the result is the best of a greedy search.

    Returns:
        None if there is no sum to solve.
    """
    equations = Equations(sums)
    best = _greedy_isolation(equations)
    if best is None:
        return None
    smaller_sets = colluder_sets(equations, max_colluders=len(best.colluders) - 1, sets=sets)
    for size, sets_of_size in enumerate(smaller_sets):
        if sets_of_size is None:  # There are too many sets of this size.
            return Isolation(best.colluders, best.victim, at_least=size)
        for colluders in sets_of_size:
            victim = equations.isolated(colluders)
            if victim is not None:
                return Isolation(colluders, victim, at_least=size)
    return Isolation(best.colluders, best.victim, at_least=len(best.colluders))


def best_estimate(sums: Sequence[Sum], colluders: int, sets: int = MAX_SETS) -> Estimate | None:
    """Return the best linear estimate of an honest peer's update that a number of colluders can make.

    Let A be the rows that the colluders know, and P the projector on their span. For independent updates of mean zero
    and equal length, the best linear estimate of x_u has the cosine sqrt(e_u' P e_u) with x_u. For one sum of 1 + h
    honest peers with equal weights this is 1 / sqrt(1 + h), as in `worst_cosine`.

    Args:
        sums: the sums of a round.
        colluders: the largest number of colluders.
        sets: the most sets to examine. If that does not suffice, the result is the best of those.

    Returns:
        None if no sum contains an honest peer's update.
    """
    equations = Equations(sums)
    best: Estimate | None = None
    for sets_of_size in colluder_sets(equations, colluders, sets):
        if sets_of_size is None:  # There are too many sets of this size.
            return None if best is None else Estimate(best.colluders, best.victim, best.cosine, exact=False)
        for together in sets_of_size:
            victim, cosine = equations.sharpest(together)  # the peer whose update this set estimates best
            if victim is not None and (best is None or cosine > best.cosine + 1e-12):
                best = Estimate(together, victim, cosine, exact=True)
    return best


def worst_cosine(contributors: int, colluders: int, alpha_min: float = 1.0) -> float:
    """Return how well colluders estimate an update from the only sum that contains it: 1 / sqrt(1 + h alpha_min^2).

    In the worst case the update has weight 1, and each of the h = contributors - colluders - 1 other honest ones has
    alpha_min.

    Args:
        contributors: the smallest number of contributors to a sum.
        colluders: how many of them collude.
        alpha_min: the smallest weight of a contributor, relative to the largest; 1 if all weights are equal.

    Raises:
        InvalidConfig: alpha_min is not above 0 and at most 1.
    """
    if not 0 < alpha_min <= 1:
        raise InvalidConfig(f"alpha-min must be above 0 and at most 1, not {alpha_min:g}")
    honest = max(0, contributors - colluders - 1)
    return float(1 / np.sqrt(1 + honest * alpha_min**2))


def lying_colluders(members: int) -> int:
    """Return how many members of a group can isolate an update by lying about whose updates are in the sum.

    If they get the group to unmask two sums that differ by one member, the difference is that member's update. This
    takes one more colluder than the group tolerates. It never takes more than all members but one, since those learn
    the remaining update without any lie.
    """
    return max(1, min(max_colluders(members) + 1, members - 1))


def rounds_until_isolated(
    drawn: Iterable[Sequence[Sum]], colluders: Collection[int] = frozenset()
) -> tuple[int, int] | None:
    """Return after how many rounds an unchanging contribution can be computed, and whose.

    This is the worst case of contributions that are similar from round to round: the unknowns are the same in every
    round.

    Args:
        drawn: for each round to examine, its sums.
        colluders: the peers that combine what they read with their own updates.

    Returns:
        The number of rounds and the victim, or None if these rounds do not suffice.
    """
    together = frozenset(colluders)
    basis: dict[int, Row] = {}  # the equations so far, after Gaussian elimination
    for count, sums in enumerate(drawn, 1):
        for each in sums:
            if each.readers is None or not together.isdisjoint(each.readers):
                add_row(basis, without(row_of(each), together))
        victim = isolated_peer(basis)
        if victim is not None:
            return count, victim
    return None


def _greedy_isolation(equations: Equations) -> Isolation | None:
    """Return a small set of colluders that isolates an update, though perhaps not the smallest.

    It begins with the best set that needs only one sum. Then it starts from each single peer, and adds one colluder
    after the other, until the set isolates somebody or is no smaller than the best so far.
    """
    from_one_sum = [isolation for each in equations.sums if (isolation := _isolation_from(each)) is not None]
    if not from_one_sum:
        return None
    best = min(from_one_sum, key=lambda isolation: (len(isolation.colluders), sorted(isolation.colluders)))

    def distance_to_isolation(colluders: frozenset[int]) -> tuple[int, list[int]]:
        return _fewest_unknowns(equations, colluders), sorted(colluders)  # The second only breaks ties.

    guesses_left = MAX_GUESSES
    single_peers = equations.grown(frozenset())
    for start in sorted(single_peers, key=distance_to_isolation):
        colluders = start
        while guesses_left > 0 and len(colluders) < len(best.colluders):
            victim = equations.isolated(colluders)
            if victim is not None:
                best = Isolation(colluders, victim, at_least=0)
                break
            with_one_more = equations.grown(colluders)
            guesses_left -= len(with_one_more)
            if not with_one_more:
                break
            colluders = min(with_one_more, key=distance_to_isolation)
    return best


def _isolation_from(one_sum: Sum) -> Isolation | None:
    """Return colluders that isolate an update from a single sum: one reads it, and they subtract all other summands."""
    summands = frozenset(peer for peer, _ in one_sum.weights)
    if one_sum.readers is None:  # It is published, so they need no reader.
        victim = max(summands)
        return Isolation(summands - {victim}, victim, at_least=0)
    # A reader that is a summand saves one colluder, so those come first.
    for reader in sorted(one_sum.readers, key=lambda peer: (peer not in summands, peer)):
        others = summands - {reader}
        if others:
            victim = max(others)
            return Isolation((others - {victim}) | {reader}, victim, at_least=0)
    return None


def _fewest_unknowns(equations: Equations, colluders: frozenset[int]) -> int:
    """Return the fewest honest updates in any equation that the colluders know. With 1, they isolate it."""
    return min((len(row) for row in equations.basis(colluders).values()), default=len(equations.peers))
