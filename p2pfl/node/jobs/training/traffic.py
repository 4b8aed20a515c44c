"""Estimates what a training sends over a member's link, if all take part and nothing fails.

Amounts are counted in models of float32. A member receives about as much as it sends. Statements and heartbeats are
left out: they take a few kilobytes in a round for each other member of a group.
"""

from contextlib import suppress
from functools import lru_cache
from pathlib import Path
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
    stops_together,
)
from p2pfl.gossip.halving import is_halved
from p2pfl.node.jobs.training.star_price import (
    graph_of,
    has_common_model,
    joint_rounds,
    member_names,
    settles_with_weights,
)

_FEWEST_FILE_BYTES = 100_000
"""Smaller files are left out, as statements are."""


class Traffic(NamedTuple):
    """The models that the busiest member sends in all rounds of `training`, and in the `settling` after them.

    `max_settling` is what it sends if all of `averaging.settle_rounds` are used up. `last_sum` is for all rounds that
    a graph's members make together, with what the member forwards. A job with a join never settles, and one with only
    a last sum does so if that fails.
    """

    training: float
    settling: float = 0.0
    max_settling: float = 0.0
    last_sum: float = 0.0


def traffic_text(charter: Charter) -> str:
    """Return the traffic in words; empty if the graph does not exist, which `topology_faults` reports."""
    try:
        traffic = traffic_of(charter)
    except InvalidConfig:
        return ""
    model_bytes = 4 * charter.model.parameters * charter.training.traits.vectors
    total = size_text((traffic.training + (traffic.last_sum or traffic.settling)) * model_bytes)
    per_round = size_text(traffic.training / max(1, charter.rounds - joint_rounds(charter)) * model_bytes)
    settling = size_text(traffic.settling * model_bytes)
    if not (traffic.settling or traffic.last_sum):
        return f"each member sends and receives about {total} of model data, {per_round} per round"
    text = f"the busiest member sends and receives about {total} of model data, {per_round} per round and "
    if traffic.last_sum:
        text += (
            f"{size_text(traffic.last_sum * model_bytes)} for the rounds of all, with what it forwards if only "
            "neighbors reach each other"
        )
        if traffic.settling:
            text += f"; if that sum fails, the final averaging takes roughly {settling} more"
    else:
        text += f"roughly {settling} for the final averaging"
    if settles_with_weights(charter) and traffic.max_settling > traffic.settling:
        text += (
            f"; with unequal weights, the final averaging takes up to {size_text(traffic.max_settling * model_bytes)}"
        )
    return text


def files_text(charter: Charter, files: Path) -> str:
    """Return in words what travels with the proposal; empty if that is little, or if this machine lacks the files."""
    with suppress(OSError):
        size = sum(path.stat().st_size for path in files.iterdir())
        if size >= _FEWEST_FILE_BYTES and (files / charter.model.file).exists():
            return f"each invited member receives {size_text(size)} of files with the proposal, before it approves"
    return ""


def forwarder_text(charter: Charter, pairs: list[tuple[str, str]]) -> str:
    """Return in words the traffic of a member that forwards between these pairs; empty if they exchange nothing."""
    try:
        traffic = traffic_of(charter)
    except InvalidConfig:
        return ""
    names = member_names(charter)
    own = traffic.training
    forwarded = 2 * len(pairs) * own / (len(names) - 1)
    if charter.averaging.is_graph:
        graph = graph_of(charter.averaging, names)
        edges = sum(graph.has_edge(names.index(one), names.index(other)) for one, other in pairs)
        to_neighbors = own if traffic.last_sum else own + traffic.settling
        to_all = joint_rounds(charter) * (2 - 1 / len(names))
        degree = max(len(graph[node]) for node in graph)
        own = to_neighbors + to_all
        forwarded = 2 * (edges * to_neighbors / degree + len(pairs) * to_all / (len(names) - 1))
    if not forwarded:
        return ""
    model_bytes = 4 * charter.model.parameters * charter.training.traits.vectors
    return (
        f"your peer forwards up to {size_text(forwarded * model_bytes)} between other members, so it sends and "
        f"receives up to {size_text((own + forwarded) * model_bytes)} in all"
    )


def traffic_of(charter: Charter) -> Traffic:
    """Return the estimate. Raises `InvalidConfig` if the graph does not exist."""
    averaging = charter.averaging
    names = member_names(charter)
    if averaging.is_graph:
        one_round = _on_graph(averaging, names, min_survivors(charter), are_equal=has_common_model(charter))
        if (join := charter.join_round) is not None:
            word = averaging.bits / 32
            joint = 1 + (charter.rounds - join - 1) * word  # The join itself averages whole models.
            return Traffic(one_round.training * join * word, last_sum=one_round.last_sum * joint)
        if charter.has_last_sum:
            return one_round._replace(training=one_round.training * (charter.rounds - 1) * averaging.bits / 32)
        return one_round._replace(training=one_round.training * _whole_rounds(charter), last_sum=0.0)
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
    if is_halved(charter):  # The first round with steps has no ranges yet.
        return (charter.rounds + min(charter.rounds, charter.task.all_member_rounds + 1)) / 2
    averaging = charter.averaging
    word = averaging.bits / 32
    part = 1 / (averaging.random_parts or averaging.parts or 1)
    whole = min(charter.rounds, charter.task.all_member_rounds + (2 if averaging.bits == 8 else 0))
    compressed = charter.rounds - whole
    if averaging.bits == 8 or not compressed:
        return whole + compressed * word * part
    return whole + word * (1 + (compressed - 1) * part)  # The last round averages all parts.


@lru_cache(maxsize=32)
def _on_graph(averaging: AveragingTerms, names: tuple[str, ...], min_members: int, *, are_equal: bool) -> Traffic:
    """Return the traffic of a job with one mean round."""
    from p2pfl.gossip.theory.consensus import last_sum_traffic, settling_rounds  # noqa: PLC0415 - loads networkx
    from p2pfl.gossip.theory.star_sums import star_traffic  # noqa: PLC0415

    graph = graph_of(averaging, names)
    degree = max(len(graph[node]) for node in graph)
    settling = degree * settling_rounds(graph, averaging.tolerance, averaging.settle_rounds, are_equal=are_equal)
    max_settling = degree * averaging.settle_rounds
    if averaging.masks == "off":
        return Traffic(degree, settling, max_settling)
    sent = star_traffic(graph, averaging.colluders, min_members if averaging.stars == "filled" else None)
    own, forwarded = last_sum_traffic(graph) if averaging.last_sum and len(graph) > 1 else (0.0, np.zeros(1))
    return Traffic(float(sent.max()), settling, max_settling, own + float(forwarded.max()))
