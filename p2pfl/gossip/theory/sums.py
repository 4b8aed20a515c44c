"""Which sums of updates a way of averaging produces, and who reads them. `leakage.py` finds what they reveal."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from fractions import Fraction

import networkx as nx


@dataclass(frozen=True)
class Sum:
    """A weighted sum of updates.

    Attributes:
        weights: pairs of a peer and the weight of its update, in ascending order of peers. No weight is 0.
        readers: the peers that learn the sum; None if it is published.
    """

    weights: tuple[tuple[int, Fraction], ...]
    readers: frozenset[int] | None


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
