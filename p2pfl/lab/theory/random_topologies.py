"""Topologies that are drawn again for each round.

The first line of each builder's docstring is what the command line prints about the topology.
"""

import hashlib

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round as Number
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
        ring = random.permutation(n)
        offsets = 1 + random.choice(n - 1, count, replace=False)
        heard = np.empty((n, count + 1), np.int64)
        heard[ring] = ring[(np.arange(n)[:, None] + np.append(0, offsets)) % n]
        return MixingMatrix(np.sort(heard, axis=1), np.full(heard.shape, 1.0 / (count + 1)))

    return RandomSchedule("el-oracle", n, "doubly", draw)


def el_local(n: int, seed: int, *, sends: int | None = None) -> Schedule:
    """Each peer sends to `sends` random others, and averages what it hears (EL-Local, de Vos et al. 2023).

    Option: `sends`, by default log2 n rounded up, the order that arXiv 2310.01972 recommends.
    """
    count = _sends(n, sends)

    def draw(round: int) -> MixingMatrix:
        recipients, senders = _pushes(round_generator(seed, "el-local", round), n, count)
        shares = 1.0 / (1 + np.bincount(recipients, minlength=n))
        everybody = np.arange(n, dtype=np.int64)
        return from_links(n, [Links(recipients, senders, shares[recipients]), Links(everybody, everybody, shares)])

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
        return from_links(
            n,
            [Links(recipients, senders, np.full(n * count, share)), Links(everybody, everybody, np.full(n, share))],
        )

    return RandomSchedule("random-push", n, "column", draw)


def random_matching(n: int, seed: int) -> Schedule:
    """Random pairs average, drawn in each round; one peer of an odd number stays alone (Boyd et al. 2006)."""

    def draw(round: int) -> MixingMatrix:
        labels = np.empty(n, np.int64)
        labels[round_generator(seed, "random-matching", round).permutation(n)] = np.arange(n) // 2
        return from_groups(labels)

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
        labels = np.empty(n, np.int64)
        if beacon is None:
            count = n // size
            labels[round_generator(seed, "groups", round).permutation(n)] = np.arange(n) % count
        else:
            for label, members in enumerate(groups(beacon, Number(round), range(n), size)):
                labels[list(members)] = label
        return from_groups(labels)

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
        labels = np.arange(n, dtype=np.int64)
        for center, members in stars(randomness, Number(round), graph, colluders):
            labels[list(members)] = center
        return from_groups(labels)

    return RandomSchedule("stars", n, "doubly", draw, graph)


def _sends(n: int, sends: int | None) -> int:
    count = (n - 1).bit_length() if sends is None else sends
    if not 1 <= count < n:
        raise InvalidConfig(f"averaging.options.sends: 1 to {n - 1}, not {count}")
    return count


def _pushes(random: np.random.RandomState, n: int, sends: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Draw for each peer a uniformly random set of others; return receivers and senders, int64 [n * sends] each.

    This is Floyd's algorithm (Bentley and Floyd 1987, "A sample of brilliance") for all peers at once.
    """
    chosen = np.empty((n, sends), np.int64)
    for place, last in enumerate(range(n - 1 - sends, n - 1)):
        pick = random.randint(0, last + 1, n)
        taken = (chosen[:, :place] == pick[:, None]).any(axis=1)
        chosen[:, place] = np.where(taken, last, pick)
    chosen += chosen >= np.arange(n)[:, None]  # Each drew among n - 1 numbers; this skips its own.
    return chosen.ravel(), np.repeat(np.arange(n, dtype=np.int64), sends)


def _beacon(seed: int) -> bytes:
    return hashlib.sha256(canonical(["beacon", seed])).digest()
