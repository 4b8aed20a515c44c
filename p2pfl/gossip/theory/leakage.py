"""What sums of updates reveal: how many colluders isolate one peer's update, and how well fewer estimate it.

Anyone who reads a sum of updates has one linear equation in them. Colluders combine the equations that each of them
reads with their own updates. They know the update of an honest peer u exactly if the unit vector e_u lies in the span
of these rows. The analysis assumes no noise, no prior knowledge of updates, and participants that follow the protocol;
`p2pfl.gossip.round.rules.max_colluders` covers participants that lie. Ways of averaging differ only in the sums that
they produce, so one search covers all of them.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction

import networkx as nx
import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.round.rules import max_colluders

# Which sums of updates a way of averaging produces, and who reads them.


@dataclass(frozen=True)
class Sum:
    """A weighted sum of updates.

    Attributes:
        weights: pairs of a peer and the weight of its update, in ascending order of peers. No weight is 0.
        readers: the peers that learn the sum; None if it is published.
    """

    weights: tuple[tuple[int, Fraction], ...]
    readers: frozenset[int] | None


def clear_sums(graph: nx.Graph) -> list[Sum]:
    """Return what neighbors learn without masks: each single update."""
    return [_plain([peer], frozenset(graph[peer])) for peer in graph]


def neighborhood_sums(graph: nx.Graph) -> list[Sum]:
    """Return the Metropolis-Hastings average of each closed neighborhood, read by the peer in its center.

    The weights are those of `p2pfl.gossip.theory.consensus.metropolis_hastings`, as fractions.
    """
    sums = []
    for peer in graph:
        weights = {other: Fraction(1, 1 + max(graph.degree[peer], graph.degree[other])) for other in graph[peer]}
        own = 1 - sum(weights.values(), Fraction(0))
        if own:
            weights[peer] = own
        sums.append(Sum(tuple(sorted(weights.items())), frozenset([peer])))
    return sums


def group_sums(groups: Iterable[Collection[int]], *, released: bool = False) -> list[Sum]:
    """Return the sum of each group, read by its members, or by everybody if `released`.

    A star is a group that contains its center.
    """
    return [_plain(group, None if released else frozenset(group)) for group in groups]


def _plain(members: Collection[int], readers: frozenset[int] | None) -> Sum:
    return Sum(tuple((member, Fraction(1)) for member in sorted(members)), readers)


# Gaussian elimination modulo the prime 2^61 - 1, on sparse rows.
#
# Which unit vectors lie in a span is the same modulo the prime as over the rationals, unless the prime divides a minor
# of the matrix. For up to 36 sums of equal weights this is impossible: by Hadamard's bound for matrices of zeros and
# ones, no minor reaches the prime.
#
# A reduced basis is a dict of rows by pivot column. Each row is 1 in its pivot column, where all other rows are 0.

PRIME = 2**61 - 1


Row = dict[int, int]


def row_of(each: Sum) -> Row:
    """Return the weights of a sum modulo the prime, by peer."""
    return {peer: weight.numerator * pow(weight.denominator, -1, PRIME) % PRIME for peer, weight in each.weights}


def without(row: Row, colluders: frozenset[int]) -> Row:
    """Return a row without the colluders' own updates, which they can subtract."""
    return {peer: value for peer, value in row.items() if peer not in colluders}


def add_row(basis: dict[int, Row], row: Row) -> None:
    """Add a row to a reduced basis, and reduce the result. `row` is overwritten."""
    for pivot in [column for column in row if column in basis]:
        _subtract(row, row[pivot], basis[pivot])
    if not row:
        return
    pivot = min(row)
    inverse = pow(row[pivot], -1, PRIME)
    scaled = {column: value * inverse % PRIME for column, value in row.items()}
    for other in basis.values():
        if pivot in other:
            _subtract(other, other[pivot], scaled)
    basis[pivot] = scaled


def _subtract(row: Row, factor: int, other: Row) -> None:
    for column, value in other.items():
        left = (row.get(column, 0) - factor * value) % PRIME
        if left:
            row[column] = left
        else:
            row.pop(column, None)


def isolated_peer(basis: dict[int, Row]) -> int | None:
    """Return the first peer whose unit vector is in the span. In a reduced basis it is one of the rows."""
    return min((pivot for pivot, row in basis.items() if len(row) == 1), default=None)


# The equations that colluders can combine, and an enumeration of the sets of colluders that can matter.

_Key = tuple[tuple[int, int], ...]


class Equations:
    """All sums of a round as linear equations, by who reads them.

    Peers are *twins* if swapping them changes no sum. A class of twins is named by its first member.

    Attributes:
        sums: the different sums, each with all its readers. The methods name a sum by its index here.
        peers: all that are in a sum or read one, ascending.
    """

    def __init__(self, sums: Sequence[Sum]) -> None:
        merged: dict[tuple[tuple[int, Fraction], ...], frozenset[int] | None] = {}
        for each in sums:
            before = merged.get(each.weights, frozenset())
            merged[each.weights] = None if before is None or each.readers is None else before | each.readers
        self.sums = [Sum(weights, readers) for weights, readers in merged.items() if weights]
        self._rows = [row_of(each) for each in self.sums]
        self._public = {number for number, each in enumerate(self.sums) if each.readers is None}
        self._read: dict[int, set[int]] = {}
        """By peer, the sums that it reads beside the published ones."""
        for number, each in enumerate(self.sums):
            for reader in each.readers or ():
                self._read.setdefault(reader, set()).add(number)
        columns = {peer for each in self.sums for peer, _ in each.weights}
        self.peers = sorted(columns | set(self._read))
        self._twins = self._find_twins()
        self._reach = self._find_reach()

    def visible(self, colluders: frozenset[int]) -> list[int]:
        """Return the indices of the sums that the colluders read."""
        return sorted(self._public.union(*(self._read.get(peer, ()) for peer in colluders)))

    def basis(self, colluders: frozenset[int]) -> dict[int, Row]:
        """Return a reduced basis of what the colluders know about the honest peers' updates."""
        basis: dict[int, Row] = {}
        for number in self.visible(colluders):
            add_row(basis, without(self._rows[number], colluders))
        return basis

    def isolated(self, colluders: frozenset[int]) -> int | None:
        """Return an honest peer whose update the colluders can compute, or None."""
        return isolated_peer(self.basis(colluders))

    def sharpest(self, colluders: frozenset[int]) -> tuple[int | None, float]:
        """Return the honest peer whose update the colluders estimate best, and the cosine of estimate and update."""
        rows = [
            {peer: float(weight) for peer, weight in self.sums[number].weights} for number in self.visible(colluders)
        ]
        columns = sorted({peer for row in rows for peer in row} - colluders)
        if not columns:
            return None, 0.0
        matrix = np.array([[row.get(peer, 0.0) for peer in columns] for row in rows])
        _, scales, directions = np.linalg.svd(matrix, full_matrices=False)
        # `kept` is an orthonormal basis of the rows' span, so `squares` is the diagonal of P in `best_estimate`.
        kept = directions[scales > 1e-9 * max(1.0, scales[0])]
        squares = np.square(kept).sum(axis=0)
        place = int(np.argmax(squares.round(12)))
        return columns[place], float(np.sqrt(min(1.0, squares[place])))

    def grown(self, colluders: frozenset[int]) -> list[frozenset[int]]:
        """Return the sets with one more colluder who reads a sum that shares a summand with one of theirs.

        Of each class of twins the first members are chosen first, so equivalent sets occur only once.
        """
        counts: dict[int, int] = {}  # by class of twins, how many of the colluders are in it
        for peer in colluders:
            counts[self._twins[peer][0]] = counts.get(self._twins[peer][0], 0) + 1
        nobody: set[int] = set()
        within = nobody.union(*(self._reach[first] for first in counts)) if colluders else set(self._reach)
        free = [self._twins[first] for first in sorted(within) if counts.get(first, 0) < len(self._twins[first])]
        return [colluders | {group[counts.get(group[0], 0)]} for group in free]

    def _find_twins(self) -> dict[int, list[int]]:
        """Return for each peer its class of twins.

        Being twins is transitive, so it suffices to compare each peer with the first of a class.
        """
        rows = [tuple(row.items()) for row in self._rows]
        table = {row: each.readers for row, each in zip(rows, self.sums, strict=True)}
        touching: dict[int, set[_Key]] = {peer: set() for peer in self.peers}
        for row, readers in table.items():
            for peer in {peer for peer, _ in row} | (readers or frozenset()):
                touching[peer].add(row)
        classes: dict[int, list[list[int]]] = {}
        twins: dict[int, list[int]] = {}
        for peer in self.peers:
            alike = classes.setdefault(len(touching[peer]), [])
            for group in alike:
                if _swappable(group[0], peer, touching[peer] | touching[group[0]], table):
                    group.append(peer)
                    twins[peer] = group
                    break
            else:
                twins[peer] = [peer]
                alike.append(twins[peer])
        return twins

    def _find_reach(self) -> dict[int, set[int]]:
        """Return for each class of twins, by its first member, the classes whose rows share a summand with its rows.

        Rows are also connected through published sums.
        """
        # Peers that published sums connect form one part. Each peer touches its own part and those of the sums that it
        # reads. Two classes reach each other if they touch the same part.
        joined = nx.Graph()
        joined.add_nodes_from(self.peers)
        for number in self._public:
            nx.add_path(joined, list(self._rows[number]))
        part = {peer: number for number, component in enumerate(nx.connected_components(joined)) for peer in component}
        touched = {
            peer: {part[peer], *(part[column] for number in self._read.get(peer, ()) for column in self._rows[number])}
            for peer in self.peers
        }
        touching: dict[int, set[int]] = {}
        for peer, parts in touched.items():
            for each_part in parts:
                touching.setdefault(each_part, set()).add(self._twins[peer][0])
        reach: dict[int, set[int]] = {group[0]: set() for group in self._twins.values()}
        for peer, parts in touched.items():
            reach[self._twins[peer][0]].update(*(touching[each_part] for each_part in parts))
        return reach


def _swappable(one: int, other: int, rows: Iterable[_Key], table: Mapping[_Key, frozenset[int] | None]) -> bool:
    """Return whether swapping two peers maps the given rows to rows of the table with equally swapped readers."""
    swap = {one: other, other: one}
    for row in rows:
        swapped = tuple(sorted((swap.get(peer, peer), value) for peer, value in row))
        before = table[row]
        readers = None if before is None else frozenset(swap.get(peer, peer) for peer in before)
        if table.get(swapped, frozenset()) != readers:
            return False
    return True


def colluder_sets(known: Equations, max_colluders: int, sets: int) -> Iterator[list[frozenset[int]] | None]:
    """Yield lists of the sets of 0, 1, ... up to `max_colluders` colluders that can matter.

    If there are more than `sets` in total, the last element is None.
    """
    level = {frozenset[int]()}
    left = sets
    for _ in range(max_colluders + 1):
        yield sorted(level, key=sorted)
        left -= len(level)
        larger: set[frozenset[int]] = set()
        for colluders in level:
            larger.update(known.grown(colluders))
            if len(larger) > left:
                yield None
                return
        level = larger


# How many colluders isolate a peer's update, and how well fewer of them estimate it.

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
        at_least: no set with fewer members can compute anybody's update.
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

    The search goes by size. It only examines sets whose sums are connected, because rows without a common summand do
    not help each other. Of peers that can be swapped without changing the sums, it only examines the first ones.

    Args:
        sums: the sums of a round. Sums of several rounds can be combined only if the peers contribute the same each
            time.
        sets: the most sets to examine. If that does not suffice, the result is the best of a greedy search.

    Returns:
        None if there is no sum to solve.
    """
    equations = Equations(sums)
    best = _bound(equations)
    if best is None:
        return None
    for size, level in enumerate(colluder_sets(equations, len(best.colluders) - 1, sets)):
        if level is None:
            return Isolation(best.colluders, best.victim, size)
        for colluders in level:
            victim = equations.isolated(colluders)
            if victim is not None:
                return Isolation(colluders, victim, size)
    return Isolation(best.colluders, best.victim, len(best.colluders))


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
    for level in colluder_sets(equations, colluders, sets):
        if level is None:
            return None if best is None else Estimate(best.colluders, best.victim, best.cosine, exact=False)
        for together in level:
            victim, cosine = equations.sharpest(together)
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
    """Return how many members of a group can isolate an update by lying about who survived.

    If they get two different sets of survivors certified, the difference of the two sums isolates an update. This takes
    one more than the group tolerates, but never more than all members except one, who learn the last update from an
    honest round.
    """
    return max(1, min(max_colluders(members) + 1, members - 1))


def rounds_until_isolated(
    drawn: Iterable[Sequence[Sum]], colluders: Collection[int] = frozenset()
) -> tuple[int, int] | None:
    """Return after how many rounds an unchanging contribution can be computed, and whose.

    This is the worst case of contributions that are similar from round to round: the unknowns are the same in every
    round.

    Args:
        drawn: the sums of each round. The search ends with them.
        colluders: the peers that combine what they read with their own updates.

    Returns:
        The number of rounds and the victim, or None if these rounds do not suffice.
    """
    together = frozenset(colluders)
    basis: dict[int, Row] = {}
    for count, sums in enumerate(drawn, 1):
        for each in sums:
            if each.readers is None or not together.isdisjoint(each.readers):
                add_row(basis, without(row_of(each), together))
        victim = isolated_peer(basis)
        if victim is not None:
            return count, victim
    return None


def _bound(equations: Equations) -> Isolation | None:
    """Return a set that isolates: the best obvious one, or a smaller one that a greedy search finds."""
    obvious = [isolation for each in equations.sums if (isolation := _obvious(each)) is not None]
    if not obvious:
        return None
    best = min(obvious, key=lambda isolation: (len(isolation.colluders), sorted(isolation.colluders)))
    guesses = MAX_GUESSES
    for start in sorted(equations.grown(frozenset()), key=lambda some: (_shortest(equations, some), sorted(some))):
        colluders = start
        while guesses > 0 and len(colluders) < len(best.colluders):
            victim = equations.isolated(colluders)
            if victim is not None:
                best = Isolation(colluders, victim, 0)
                break
            larger = equations.grown(colluders)
            guesses -= len(larger)
            if not larger:
                break
            colluders = min(larger, key=lambda some: (_shortest(equations, some), sorted(some)))
    return best


def _obvious(each: Sum) -> Isolation | None:
    """Return a reader of a sum with all other summands except one; if it is published, all summands except one."""
    summands = frozenset(peer for peer, _ in each.weights)
    if each.readers is None:
        return Isolation(summands - {max(summands)}, max(summands), 0)
    for reader in sorted(each.readers, key=lambda peer: (peer not in summands, peer)):
        others = summands - {reader}
        if others:
            return Isolation(others - {max(others)} | {reader}, max(others), 0)
    return None


def _shortest(equations: Equations, colluders: frozenset[int]) -> int:
    """Return the fewest honest summands in a row that the colluders know."""
    return min((len(row) for row in equations.basis(colluders).values()), default=len(equations.peers))
