"""Estimates what a training sends over a member's link, if all take part and nothing fails.

Amounts are counted in models of float32. A member receives about as much as it sends. Statements and heartbeats are
left out: they take a few kilobytes in a round for each other member of a group.
"""

import math
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.text import size_text
from p2pfl.gossip.contribution import min_survivors
from p2pfl.gossip.group.grouping import (
    combines_groups,
    group_count,
    group_sizes,
    is_one_sum,
    stars_in_order,
    stops_together,
)
from p2pfl.node.jobs.training.star_price import graph_of, member_names

SAMPLE_ROUNDS = 100
"""For so many rounds, stars are drawn to find how often each member is a center."""
ASSUMED_DISTANCE = 1.0
"""The squared distance between neighbors' models after training. A guess, of which only the logarithm counts."""
CLOSING_WINDOWS = 3
"""Once models are close, settling takes about one window to notice that, one to pick a model and one to prove it."""


class Traffic(NamedTuple):
    """The models that the busiest member sends in all rounds of `training`, and in the `settling` after them."""

    training: float
    settling: float = 0.0


def traffic_text(charter: Charter) -> str:
    """Return the traffic in words; empty if the graph does not exist, which `topology_faults` reports."""
    try:
        traffic = traffic_of(charter)
    except InvalidConfig:
        return ""
    model_bytes = 4 * charter.model.parameters
    total = size_text(sum(traffic) * model_bytes)
    per_round = size_text(traffic.training / max(1, charter.rounds) * model_bytes)
    if not traffic.settling:
        return f"each member sends and receives about {total} of model data, {per_round} per round"
    return (
        f"the busiest member sends and receives about {total} of model data, {per_round} per round and roughly "
        f"{size_text(traffic.settling * model_bytes)} for the final averaging"
    )


def traffic_of(charter: Charter) -> Traffic:
    """Return the estimate. Raises `InvalidConfig` if the graph does not exist."""
    averaging = charter.averaging
    names = member_names(charter)
    if averaging.topology != "groups":
        per_round, settling = _on_graph(averaging, names, min_survivors(charter))
        return Traffic(per_round * _whole_rounds(charter), settling)
    size = len(names) if is_one_sum(charter) else group_sizes(len(names), averaging)[1]
    in_sum = 2 - 1 / size  # An all-reduce takes 2 - 2 / size, and a deputy gets one more chunk.
    other_groups = group_count(len(names), averaging) - 1
    combines = combines_groups(charter)
    if averaging.defense == "group-median" or (combines and stops_together(charter)):
        return Traffic((in_sum + other_groups) * charter.rounds)
    combining_rounds = charter.task.all_member_rounds + 1 if combines else 0
    return Traffic(in_sum * _whole_rounds(charter) + other_groups * combining_rounds)


def _whole_rounds(charter: Charter) -> float:
    """Return the number of rounds, where a compressed one counts by its share of a whole model."""
    averaging = charter.averaging
    word = averaging.bits / 32
    part = 1 / (averaging.random_parts or averaging.parts or 1)
    whole = min(charter.rounds, charter.task.all_member_rounds + (2 if averaging.bits == 8 else 0))
    compressed = charter.rounds - whole
    if averaging.bits == 8 or not compressed:
        return whole + compressed * word * part
    return whole + word * (1 + (compressed - 1) * part)  # The last round averages all parts.


@lru_cache(maxsize=32)
def _on_graph(averaging: AveragingTerms, names: tuple[str, ...], min_members: int) -> tuple[float, float]:
    """Return the most models that a member sends in a mean round, and in settling."""
    from p2pfl.gossip.overlay.topology import diameter  # noqa: PLC0415 - groups need no networkx
    from p2pfl.gossip.theory.consensus import consensus_rounds, metropolis_hastings, spectral_gap  # noqa: PLC0415

    graph = graph_of(averaging, names)
    degree = max(len(graph[node]) for node in graph)
    hops = diameter(graph)
    kept = (1 - spectral_gap(metropolis_hastings(graph))) ** 2
    mixing = consensus_rounds(kept, averaging.tolerance / (ASSUMED_DISTANCE * hops**2)) or averaging.settle_rounds
    windows = math.ceil(mixing / (hops + 1)) + CLOSING_WINDOWS
    settling = degree * min(averaging.settle_rounds, windows * (hops + 1))
    if averaging.masks == "off":
        return degree, settling
    around = {node: frozenset({node, *graph[node]}) for node in graph}
    min_filled = min_members if averaging.stars == "filled" else None
    random = np.random.RandomState(0)
    sent = np.zeros(len(graph))
    for _ in range(SAMPLE_ROUNDS):
        order = random.permutation(len(graph)).tolist()
        for center, members in stars_in_order(order, around, averaging.colluders, min_filled):
            sent[list(members)] += 1
            sent[center] += len(members) - 1
    return float(sent.max()) / SAMPLE_ROUNDS, settling
