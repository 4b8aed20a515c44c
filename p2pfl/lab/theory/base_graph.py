"""The Base-(k+1) graph: a sequence of sparse rounds after which every peer has the exact average, for every n.

The source is Takezawa et al. 2023, "Beyond Exponential Graph" (arXiv 2305.11420), algorithms 1 to 3. Each round is a
list of links with a receiver, a sender and a weight. Peers without links keep their vectors.

k, the `degree`, is the most others that a peer meets in a round. Each of three constructions builds on the one before:

1. `_hypercube` works if n has no prime factor above k + 1. Six nodes form a 3 x 2 grid. If the columns average in one
   round and the rows in the next, all have the exact average. The paper calls this a hyper-hypercube.
2. `simple_base_graph` works for any n. It splits the nodes into *parts* that each have a hypercube, and adds rounds in
   which the parts exchange. A part consists of equal *blocks*. Their sizes follow from the digits of n in base k + 1.
   With k = 2, 7 = 2 * 3 + 1 * 1: one part has two blocks of three nodes, and the other has one block of one node.
3. `base_graph` combines the two, which can save rounds if n has both small and large prime factors.
"""

from dataclasses import dataclass
from functools import cache
from itertools import cycle

import numpy as np
from numpy.typing import NDArray

Nodes = NDArray[np.int64]


@dataclass(frozen=True, eq=False)
class Links:
    """Entries of a mixing matrix: receivers and senders, int64 [links], with weights, float64 [links]."""

    receivers: Nodes
    senders: Nodes
    weights: NDArray[np.float64]


Round = list[Links]
"""The mixing matrix of one round, in pieces."""


def base_graph(n: int, degree: int) -> list[Round]:
    """Return the rounds of the Base-(degree+1) graph on nodes 0 to n-1 (algorithm 3).

    Let n = p q, where q has no factor up to degree + 1. The nodes are divided into p subsets of q nodes. First each
    subset runs a simple base graph, then a hyper-hypercube connects the subsets. If a simple base graph of all nodes
    has fewer rounds, that is the result.
    """
    nodes = np.arange(n, dtype=np.int64)
    simple = simple_base_graph(nodes, degree)
    q = n
    for factor in range(2, degree + 2):
        while q % factor == 0:
            q //= factor
    if q in {1, n}:  # n has only small prime factors, or only large ones, so there is nothing to combine.
        return simple
    subsets = nodes.reshape(n // q, q)
    rounds = []
    for links_of_round in simple_base_graph(np.arange(q, dtype=np.int64), degree):
        rounds.append([_in_each(subsets, links) for links in links_of_round])
    # The nodes at the same position in all subsets form a hypercube.
    rounds += [[average(groups)] for groups in _hypercube(subsets.T, degree)]
    return min(simple, rounds, key=len)


def _in_each(subsets: Nodes, links: Links) -> Links:
    """Return links among the nodes 0 to q - 1 repeated in each row of `subsets`, [p, q]."""
    receivers = subsets[:, links.receivers].ravel()
    senders = subsets[:, links.senders].ravel()
    return Links(receivers, senders, np.tile(links.weights, len(subsets)))


def simple_base_graph(nodes: Nodes, degree: int) -> list[Round]:
    """Return the rounds of the simple Base-(degree+1) graph on `nodes` (algorithm 2).

    The nodes are split into parts, largest first; see `_parts`. Then there are three stages:

    1. Each part averages within itself.
    2. In one round for each part, the nodes of all later parts exchange with it. Afterwards each of its blocks has the
       right mean, that of all nodes, and so have the later parts together.
    3. As soon as a part has had its exchange, each of its blocks averages within itself.
    """
    has_hypercube = len(nodes) == 1 or _factors(len(nodes), degree + 1) is not None
    if has_hypercube:
        return [[average(groups)] for groups in _hypercube(_as_one_block(nodes), degree)]
    parts = _parts(nodes, degree + 1)  # each [blocks, size of a block]
    largest = parts[0]
    # The largest part takes the longest: to average as a whole, one round to exchange, and to average its blocks.
    first_exchange = len(_hypercube(_as_one_block(largest), degree))
    round_count = first_exchange + 1 + len(_hypercube(largest, degree))
    rounds: list[Round] = [[] for _ in range(round_count)]

    # Stage 1.
    for part in parts:
        _average_blocks(rounds[:first_exchange], _as_one_block(part), degree)

    # Stages 2 and 3.
    *earlier_parts, last_part = parts
    for number, part in enumerate(earlier_parts):
        exchange = first_exchange + number
        later_nodes = np.concatenate([later.ravel() for later in parts[number + 1 :]])
        rounds[exchange] += _exchange(part, later_nodes, degree)
        _average_blocks(rounds[exchange + 1 :], part, degree)

    # The last part has no later one to meet. If its blocks are single nodes, it averages as a whole.
    _, block_size = last_part.shape
    last_blocks = _as_one_block(last_part) if block_size == 1 else last_part
    after_exchanges = first_exchange + len(earlier_parts)
    _average_blocks(rounds[after_exchanges:], last_blocks, degree)
    return rounds


def _as_one_block(nodes: Nodes) -> Nodes:
    """Return all these nodes as a single block, [1, nodes]."""
    return nodes.reshape(1, -1)


def average(groups: Nodes) -> Links:
    """Return the links with which each row of `groups`, [count, size], averages."""
    count, size = groups.shape
    receivers = np.repeat(groups, size, axis=1).ravel()
    senders = np.tile(groups, (1, size)).ravel()
    return Links(receivers, senders, np.full(count * size * size, 1.0 / size))


def _exchange(part: Nodes, later_nodes: Nodes, degree: int) -> list[Links]:
    """Return the links with which node j of `later_nodes` meets node j of each block of `part`, [blocks, size]."""
    block_count = len(part)
    later_count = len(later_nodes)
    share = part.size / (part.size + later_count)  # how much of its vector a later node replaces by the part's
    # Pair i is hosts[i], a node of the part, and visitors[i], a later node.
    hosts = part[:, :later_count].ravel()
    visitors = np.tile(later_nodes, block_count)
    weights = np.full(len(hosts), share / block_count)
    links = [
        Links(hosts, visitors, weights),
        Links(visitors, hosts, weights),
        Links(hosts, hosts, 1.0 - weights),  # what each keeps of its own vector
        Links(later_nodes, later_nodes, np.full(later_count, 1.0 - share)),
    ]
    # The exact average needs nothing of the part's other nodes, whose vectors are equal by now. But training between
    # the rounds moves these apart, so the paper lets them average, too.
    idle = part[:, later_count:].ravel()
    return links + _average_in_groups(idle, degree + 1)


def _average_in_groups(nodes: Nodes, size: int) -> list[Links]:
    """Return the links with which nodes average in groups of `size`, and those left over in one smaller group."""
    in_full_groups = len(nodes) - len(nodes) % size
    full_groups = nodes[:in_full_groups].reshape(-1, size)
    last_group = nodes[None, in_full_groups:]
    return [average(groups) for groups in (full_groups, last_group) if groups.size]


def _average_blocks(rounds: list[Round], blocks: Nodes, degree: int) -> None:
    """Append to each of `rounds` the next step of the hypercubes of `blocks`. A finished hypercube begins again."""
    for links, groups in zip(rounds, cycle(_hypercube(blocks, degree))):
        links.append(average(groups))


def _hypercube(blocks: Nodes, degree: int) -> list[Nodes]:
    """Return the groups of each round of the hyper-hypercubes of the rows of `blocks` (algorithm 1).

    The groups are arrays [groups, size]. Nodes are numbered by digits of mixed radix. In each round, nodes that differ
    in only one digit average.
    """
    factors = _factors(blocks.shape[1], degree + 1)
    if factors is None:
        raise ValueError(f"{blocks.shape[1]} has a prime factor above {degree + 1}")
    grid = blocks.reshape(len(blocks), *factors)
    return [np.moveaxis(grid, axis, -1).reshape(-1, size) for axis, size in enumerate(factors, 1)]


def _parts(nodes: Nodes, base: int) -> list[Nodes]:
    """Split the nodes into parts, largest first.

    Write `len(nodes)` in this base. A digit d > 0 at the place p gives a part with d blocks of base^p nodes each.
    """
    parts = []
    start = 0
    for place in range(_digit_count(len(nodes), base) - 1, -1, -1):
        digit = len(nodes) // base**place % base
        if digit:
            size = digit * base**place
            parts.append(nodes[start : start + size].reshape(digit, -1))
            start += size
    return parts


def _digit_count(number: int, base: int) -> int:
    """Return the number of digits of a number in the given base."""
    places = 0
    while number:
        number //= base
        places += 1
    return places


@cache
def _factors(number: int, largest: int) -> tuple[int, ...] | None:
    """Return the fewest factors from 2 to `largest` with the product `number`; None if there are none."""
    if number == 1:
        return ()
    best: tuple[int, ...] | None = None
    for factor in range(min(largest, number), 1, -1):
        if number % factor == 0:
            rest = _factors(number // factor, largest)
            if rest is not None and (best is None or len(rest) + 1 < len(best)):
                best = (factor, *rest)
    return best
