"""The equations that colluders can combine, and the sets of colluders that can matter.

Two things keep the number of sets small. A further colluder helps only if its rows share a summand with those of the
others. And of *twins*, peers whose swap changes no sum, only the number among the colluders matters.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fractions import Fraction

import networkx as nx
import numpy as np

from p2pfl.gossip.theory.elimination import Row, add_row, isolated_peer, row_of, without
from p2pfl.gossip.theory.sums import Sum

_FrozenRow = tuple[tuple[int, int], ...]
"""The items of a `Row`, as a key of a dict."""


class Equations:
    """All sums of a round as linear equations, by who reads them.

    Peers that are twins of each other form a *class*. Its first member *represents* it, and is its key in dicts.

    Attributes:
        sums: the different sums, each with all its readers. The methods name a sum by its index here.
        peers: all that are in a sum or read one, ascending.
    """

    def __init__(self, sums: Sequence[Sum]) -> None:
        self.sums = _merged(sums)
        self._rows = [row_of(each) for each in self.sums]
        self._public = {number for number, each in enumerate(self.sums) if each.readers is None}
        self._read_by: dict[int, set[int]] = {}
        """By peer, the sums that it reads beside the published ones."""
        for number, each in enumerate(self.sums):
            for reader in each.readers or ():
                self._read_by.setdefault(reader, set()).add(number)
        summands = {peer for each in self.sums for peer, _ in each.weights}
        self.peers = sorted(summands | set(self._read_by))
        self._twins = self._find_twins()
        self._class_of = {peer: twins[0] for peer, twins in self._twins.items()}
        self._reach = self._find_reach()

    def visible(self, colluders: frozenset[int]) -> list[int]:
        """Return the indices of the sums that the colluders read."""
        return sorted(self._public.union(*(self._read_by.get(peer, ()) for peer in colluders)))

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
        _, singular_values, directions = np.linalg.svd(matrix, full_matrices=False)
        span = directions[singular_values > 1e-9 * max(1.0, singular_values[0])]  # orthonormal, [rank, columns]
        # The best estimate of a peer's update is the projection of its unit vector on the span of the rows. The length
        # of that projection is the cosine.
        squared_cosines = np.square(span).sum(axis=0)
        best = int(np.argmax(squared_cosines.round(12)))
        return columns[best], float(np.sqrt(min(1.0, squared_cosines[best])))

    def grown(self, colluders: frozenset[int]) -> list[frozenset[int]]:
        """Return the useful ways to add one colluder: the new one's rows must share a summand with the others' rows.

        Twins are added in their order, so equivalent sets occur only once.
        """
        colluders_in_class = Counter(self._class_of[peer] for peer in colluders)
        if colluders:
            candidates = {other for each in colluders_in_class for other in self._reach[each]}
        else:  # Anybody can be the first colluder.
            candidates = set(self._reach)
        larger = []
        for representative in sorted(candidates):
            colluding = colluders_in_class[representative]  # These are always the first of their class.
            honest_twins = self._twins[representative][colluding:]
            if honest_twins:
                larger.append(colluders | {honest_twins[0]})
        return larger

    def _find_twins(self) -> dict[int, list[int]]:
        """Return for each peer its class of twins.

        Being twins is transitive, so it suffices to compare each peer with the first of a class.
        """
        rows = [tuple(row.items()) for row in self._rows]
        readers_of_row = {row: each.readers for row, each in zip(rows, self.sums, strict=True)}
        rows_of_peer: dict[int, set[_FrozenRow]] = {peer: set() for peer in self.peers}  # as summand or reader
        for row, readers in readers_of_row.items():
            for peer in {peer for peer, _ in row} | (readers or frozenset()):
                rows_of_peer[peer].add(row)
        # Twins occur in equally many rows, so a peer is compared only with the classes that have its number.
        classes_by_row_count: dict[int, list[list[int]]] = {}
        twins: dict[int, list[int]] = {}
        for peer in self.peers:
            candidates = classes_by_row_count.setdefault(len(rows_of_peer[peer]), [])
            for members in candidates:
                representative = members[0]
                affected_rows = rows_of_peer[peer] | rows_of_peer[representative]
                if _swappable(representative, peer, affected_rows, readers_of_row):
                    members.append(peer)
                    twins[peer] = members
                    break
            else:  # The peer begins a new class.
                twins[peer] = [peer]
                candidates.append(twins[peer])
        return twins

    def _find_reach(self) -> dict[int, set[int]]:
        """Return for each class of twins the classes whose rows share a summand with its rows.

        Rows are also connected through published sums.
        """
        # Peers that are summands of the same published sum, directly or through others, form a component.
        graph = nx.Graph()
        graph.add_nodes_from(self.peers)
        for number in self._public:
            nx.add_path(graph, list(self._rows[number]))
        component_of = {peer: index for index, peers in enumerate(nx.connected_components(graph)) for peer in peers}

        # A peer has information on its own component, and on those of the summands in the sums that it reads.
        seen_by = {peer: {component_of[peer]} for peer in self.peers}
        for peer, numbers in self._read_by.items():
            seen_by[peer].update(component_of[summand] for number in numbers for summand in self._rows[number])

        classes_that_see: dict[int, set[int]] = {}  # by component
        for peer, components in seen_by.items():
            for component in components:
                classes_that_see.setdefault(component, set()).add(self._class_of[peer])

        # Two classes reach each other if they have information on the same component.
        reach: dict[int, set[int]] = {representative: set() for representative in self._class_of.values()}
        for peer, components in seen_by.items():
            reach[self._class_of[peer]].update(*(classes_that_see[component] for component in components))
        return reach


def _merged(sums: Sequence[Sum]) -> list[Sum]:
    """Merge sums with equal weights into one, with the readers of all. It is published if any of them is."""
    readers_of: dict[tuple[tuple[int, Fraction], ...], frozenset[int] | None] = {}
    for each in sums:
        earlier = readers_of.get(each.weights, frozenset())
        if earlier is None or each.readers is None:
            readers_of[each.weights] = None
        else:
            readers_of[each.weights] = earlier | each.readers
    return [Sum(weights, readers) for weights, readers in readers_of.items() if weights]


def _swappable(
    one: int, other: int, rows: Iterable[_FrozenRow], table: Mapping[_FrozenRow, frozenset[int] | None]
) -> bool:
    """Return whether swapping two peers changes none of these sums.

    `table` has the readers of every row. With the two peers swapped, each of `rows` must again be in the table, and
    have the swapped readers.
    """
    swap = {one: other, other: one}
    for row in rows:
        swapped_row = tuple(sorted((swap.get(peer, peer), value) for peer, value in row))
        readers = table[row]
        swapped_readers = None if readers is None else frozenset(swap.get(peer, peer) for peer in readers)
        # A row that is not in the table has no readers. None would mean that it is published.
        if table.get(swapped_row, frozenset()) != swapped_readers:
            return False
    return True


def colluder_sets(equations: Equations, max_colluders: int, sets: int) -> Iterator[list[frozenset[int]] | None]:
    """Yield lists of the sets of 0, 1, ... up to `max_colluders` colluders that can matter.

    `sets` limits the total number of sets. If the next list would exceed it, this yields None and ends, which tells the
    caller that the search is incomplete.
    """
    level = {frozenset[int]()}
    left = sets
    for _ in range(max_colluders + 1):
        yield sorted(level, key=sorted)
        left -= len(level)
        larger: set[frozenset[int]] = set()
        for colluders in level:
            larger.update(equations.grown(colluders))
            if len(larger) > left:
                yield None
                return
        level = larger
