"""Topologies that are drawn again for each round.

Each builder returns a `RandomSchedule` for n peers, which draws the mixing matrix of any round from the seed. Row i of
that matrix has the weights with which peer i averages the vectors that it *hears*, or receives. The schedule also says
how its matrices are stochastic: each "row" sums to 1, each "column", or both ("doubly").

The first line of each builder's docstring is what the command line prints about the topology.
"""

import hashlib

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round
from p2pfl.gossip.group.grouping import groups, stars
from p2pfl.gossip.theory.graphs import GRAPHS
from p2pfl.lab.theory.base_graph import Links
from p2pfl.lab.theory.matrix import MixingMatrix, from_groups, from_links
from p2pfl.lab.theory.schedule import RandomSchedule, Schedule, round_generator


def el_oracle(n: int, seed: int, *, sends: int | None = None) -> Schedule:
    """Each peer sends to `sends` others and hears equally many, drawn in each round (EL-Oracle, de Vos et al. 2023).

    Option: `sends`, by default log2 n rounded up, the order that arXiv 2310.01972 recommends. The peers are shuffled
    onto a ring, and each hears those at `sends` random offsets. So the peers that one peer hears are a uniformly random
    subset, and the contraction depends on nothing else, although not every regular graph can be drawn.
    """
    count = _sends(n, sends)

    def draw(round: int) -> MixingMatrix:
        random = round_generator(seed, "el-oracle", round)
        peer_at = random.permutation(n)  # the peer at each position of the ring
        offsets = np.append(0, 1 + random.choice(n - 1, count, replace=False))  # With 0, each peer hears itself.
        heard_positions = (np.arange(n)[:, None] + offsets) % n  # [position, offset]
        heard = np.empty((n, count + 1), np.int64)  # [peer, offset]
        heard[peer_at] = peer_at[heard_positions]  # The peer at position p hears the peers at heard_positions[p].
        return MixingMatrix(np.sort(heard, axis=1), np.full(heard.shape, 1.0 / (count + 1)))

    return RandomSchedule("el-oracle", n, "doubly", draw)


def el_local(n: int, seed: int, *, sends: int | None = None) -> Schedule:
    """Each peer sends to `sends` random others, and averages what it hears (EL-Local, de Vos et al. 2023).

    Option: `sends`, by default log2 n rounded up, the order that arXiv 2310.01972 recommends.
    """
    count = _sends(n, sends)

    def draw(round: int) -> MixingMatrix:
        recipients, senders = _pushes(round_generator(seed, "el-local", round), n, count)
        shares = 1.0 / (1 + np.bincount(recipients, minlength=n))  # [n]: equal for a peer's own vector and all it hears
        everybody = np.arange(n, dtype=np.int64)
        from_others = Links(recipients, senders, shares[recipients])
        from_self = Links(everybody, everybody, shares)
        return from_links(n, [from_others, from_self])

    return RandomSchedule("el-local", n, "row", draw)


def random_push(n: int, seed: int, *, sends: int = 1) -> Schedule:
    """Each peer keeps an equal share of its vector and sends one to each of `sends` random others (push-sum).

    Option: `sends`, by default 1 as in Kempe et al. 2003. Only columns sum to 1, so the algorithm must divide by a
    weight.
    """
    count = _sends(n, sends)

    def draw(round: int) -> MixingMatrix:
        recipients, senders = _pushes(round_generator(seed, "random-push", round), n, count)
        share = 1.0 / (count + 1)
        everybody = np.arange(n, dtype=np.int64)
        from_others = Links(recipients, senders, np.full(n * count, share))
        from_self = Links(everybody, everybody, np.full(n, share))
        return from_links(n, [from_others, from_self])

    return RandomSchedule("random-push", n, "column", draw)


def random_matching(n: int, seed: int) -> Schedule:
    """Random pairs average, drawn in each round; one peer of an odd number stays alone (Boyd et al. 2006)."""

    def draw(round: int) -> MixingMatrix:
        shuffled = round_generator(seed, "random-matching", round).permutation(n)
        group_of = np.empty(n, np.int64)
        group_of[shuffled] = np.arange(n) // 2  # The first two shuffled peers are pair 0, the next two pair 1, ...
        return from_groups(group_of)

    return RandomSchedule("random-matching", n, "doubly", draw)


def random_groups(n: int, seed: int, *, size: int = 8, beacon: bytes | None = None) -> Schedule:
    """Random groups average, drawn in each round: what consortiums do by default.

    Options: `size`, the intended size of a group, by default the charter's; `beacon`, the beacon of a consortium, with
    which the groups are those that its members draw, in the order of the roster. Without a beacon the groups have the
    same sizes, and drawing them is 50 times as fast.
    """
    if not 1 <= size <= n:
        raise InvalidConfig(f"averaging.options.size: 1 to {n}, not {size}")

    def draw(round: int) -> MixingMatrix:
        group_of = np.empty(n, np.int64)
        if beacon is None:
            shuffled = round_generator(seed, "groups", round).permutation(n)
            group_count = n // size
            group_of[shuffled] = np.arange(n) % group_count  # The peers are dealt out to the groups like cards.
        else:
            for number, members in enumerate(groups(beacon, Round(round), range(n), size)):
                group_of[list(members)] = number
        return from_groups(group_of)

    return RandomSchedule("groups", n, "doubly", draw)


def random_stars(
    n: int, seed: int, *, overlay: str = "exponential", colluders: int = 1, beacon: bytes | None = None
) -> Schedule:
    """Disjoint neighborhoods of a fixed graph average, drawn in each round; the other peers keep their vectors.

    Options: `overlay`, the name of the graph; `colluders`, by default the charter's: a neighborhood takes part only if
    it tolerates so many colluders; `beacon`, the beacon of a consortium, by default derived from the seed.
    """
    if overlay not in GRAPHS:
        raise InvalidConfig(f"averaging.options.overlay: {overlay!r} is unknown; choose one of {', '.join(GRAPHS)}")
    graph = nx.Graph(GRAPHS[overlay](n, seed))
    randomness = beacon if beacon is not None else _beacon(seed)

    def draw(round: int) -> MixingMatrix:
        group_of = np.arange(n, dtype=np.int64)  # Each peer is a group of its own, unless it is in a star.
        for center, members in stars(randomness, Round(round), graph, colluders):
            group_of[list(members)] = center
        return from_groups(group_of)

    return RandomSchedule("stars", n, "doubly", draw, graph)


def _sends(n: int, sends: int | None) -> int:
    """Return the option `sends`, checked; by default log2 n rounded up."""
    count = (n - 1).bit_length() if sends is None else sends
    if not 1 <= count < n:
        raise InvalidConfig(f"averaging.options.sends: 1 to {n - 1}, not {count}")
    return count


def _pushes(random: np.random.RandomState, n: int, sends: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Draw for each peer a uniformly random set of others; return receivers and senders, int64 [n * sends] each.

    This is Floyd's algorithm (Bentley and Floyd 1987, "A sample of brilliance") for all peers at once. Each step
    picks a number up to a growing `last`. If a peer has that number already, it takes `last` itself.
    """
    chosen = np.empty((n, sends), np.int64)
    for place, last in enumerate(range(n - 1 - sends, n - 1)):
        pick = random.randint(0, last + 1, n)
        taken = (chosen[:, :place] == pick[:, None]).any(axis=1)
        chosen[:, place] = np.where(taken, last, pick)
    # Each peer has drawn from 0 to n - 2. Numbers from its own on move up by one, so that it never sends to itself.
    own_number = np.arange(n)[:, None]
    chosen[chosen >= own_number] += 1
    return chosen.ravel(), np.repeat(np.arange(n, dtype=np.int64), sends)


def _beacon(seed: int) -> bytes:
    return hashlib.sha256(canonical(["beacon", seed])).digest()
