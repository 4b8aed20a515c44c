"""The figures of a run: accuracy, consensus, the overlay and who averaged with whom. Needs the extra `report`.

Each function returns a figure. Nothing here computes results or changes matplotlib's global settings.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from typing import Any, Literal

import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator, PercentFormatter

from p2pfl.core.ids import Round
from p2pfl.core.text import counted
from p2pfl.core.trace import RoundEnded
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.overlay.topology import overlay_of
from p2pfl.report.baselines import Baselines, Curve
from p2pfl.report.drawing import (
    BLACK,
    BLUE,
    GREY,
    INCHES,
    MAX_NAMES,
    ORANGE,
    ROUNDS_DRAWN,
    SKY,
    VERMILION,
    Places,
    circle,
    dot_area,
    draw_links,
    legend_below,
    line_width,
    new_figure,
)
from p2pfl.report.run_folder import Run
from p2pfl.report.summary import Summary
from p2pfl.report.text import degree_text, groups_text, span_text

GROUP_COLORS = (BLUE, ORANGE, SKY, VERMILION, BLACK)
GROUP_STYLES = ("-", "--", "-.", ":")
"""With five colors and four kinds of line, twenty groups look different."""
MAX_UPRIGHT_NAMES = 20
"""More names around a circle would overlap if they stood upright."""
ENDED_WELL = ("done", "stopped")


def accuracy_figure(run: Run, against: Baselines, summary: Summary) -> Figure:
    """Draw the metric per round: each peer, their mean, each peer alone, and all data in one place."""
    metric = summary.metric
    figure, axes = new_figure(f"{_capitalized(metric)} on held-out examples")
    curves = [peer.evaluations() for peer in run.peers]
    ended = [peer.together for peer in summary.peers if peer.outcome in ENDED_WELL]
    _draw_curves(
        axes,
        [share.curve for share in against.shares.values()],
        metric,
        f"each peer alone{_final_values([peer.alone for peer in summary.peers], metric)}",
        color=ORANGE,
        linestyle="--",
        linewidth=1.0,
        alpha=0.65,
        zorder=2,
    )
    _draw_curves(
        axes,
        curves,
        metric,
        f"each peer in the federation{_final_values(ended, metric)}",
        color=SKY,
        linewidth=1.0,
        alpha=0.8,
        zorder=3,
    )
    if len(curves) > 1:
        _draw_curves(axes, [mean_curve(curves, metric)], metric, "their mean", color=BLUE, linewidth=2.6, zorder=5)
    _draw_curves(
        axes,
        [against.central],
        metric,
        f"all data in one place{_final_values([summary.central], metric)}",
        color=BLACK,
        linewidth=1.6,
        zorder=4,
    )
    _mark_ends(axes, run, metric)
    _rounds_axis(axes, summary.rounds, max((max(curve) for curve in curves if curve), default=summary.rounds))
    axes.set_ylabel(metric, fontsize=12)
    if metric == "accuracy":
        axes.set_ylim(0, 1)
        axes.yaxis.set_major_formatter(PercentFormatter(1.0))
        axes.set_ylabel("accuracy, % of examples", fontsize=12)
    legend_below(figure)
    return figure


def mean_curve(curves: Sequence[Curve], metric: str) -> Curve:
    """Return the mean of a metric wherever at least half of the curves have it."""
    values: dict[int, list[float]] = {}
    for curve in curves:
        for rounds, metrics in curve.items():
            if metric in metrics:
                values.setdefault(rounds, []).append(metrics[metric])
    enough = len(curves) / 2
    return {
        rounds: {metric: statistics.fmean(values[rounds])} for rounds in sorted(values) if len(values[rounds]) >= enough
    }


def consensus_figure(curve: Mapping[int, float], summary: Summary) -> Figure:
    """Draw the consensus distance per round on a logarithmic axis, with the settling part and the tolerance."""
    figure, axes = new_figure("Distance between the peers' models")
    points = {rounds: value for rounds, value in curve.items() if value > 0}
    axes.set_yscale("log")
    if points:
        axes.plot(list(points), list(points.values()), color=BLUE, linewidth=2.0, zorder=4, label="consensus distance")
    else:
        axes.text(0.5, 0.5, "needs copies of two models", transform=axes.transAxes, ha="center", fontsize=12)
    axes.axhline(
        summary.tolerance,
        color=VERMILION,
        linestyle="--",
        linewidth=1.4,
        zorder=3,
        label=f"tolerance {summary.tolerance:g}",
    )
    _rounds_axis(axes, summary.rounds, max(curve, default=summary.rounds))
    axes.set_ylabel("consensus distance, squared L2", fontsize=12)
    _legend(axes, "lower left")
    return figure


def overlay_figure(run: Run, summary: Summary) -> Figure:
    """Draw the overlay with the members' names on a circle in the roster's order, and how each peer ended.

    Of groups, those of round 0, each in its own color and kind of line.
    """
    overlay = summary.overlay
    what = f"the {overlay.topology} overlay" if summary.groups is None else "the groups of round 0"
    figure, axes = new_figure(f"Who averages with whom: {what}")
    axes.set_axis_off()
    axes.set_aspect("equal")
    graph = overlay_of(run.charter)
    places = circle(len(graph))
    if summary.groups is None:
        draw_links(axes, places, graph.edges, GREY, line_width(graph))
    else:
        drawn = GroupPlan.for_peer(run.charter, run.charter.roster()[0]).groups(Round(0))
        for number, group in enumerate(drawn):
            _draw_group(axes, places, combinations(group, 2), number)
    names = {member.peer_id: member.name for member in run.charter.members}
    ends = {peer.name: peer.outcome for peer in run.peers}
    labeled = set()
    for place, peer_id in zip(places, run.charter.roster(), strict=True):
        end = ends.get(names[peer_id])
        color, marker, kind = _marker_for(None if end is None else end.kind)
        label = None if kind in labeled else kind
        labeled.add(kind)
        axes.scatter(
            place[0],
            place[1],
            s=dot_area(len(graph)),
            c=color,
            marker=marker,
            edgecolors="white",
            zorder=3,
            label=label,
        )
        failed = end is not None and end.kind not in ENDED_WELL
        if len(graph) <= MAX_NAMES or failed:
            note = f"\n{end.kind}, round {end.rounds}" if failed and end is not None else ""
            _write_name(axes, place, names[peer_id] + note, len(graph), VERMILION if failed else BLACK)
    axes.set_xlim(-2.2, 2.2)
    axes.set_ylim(-1.35, 1.35)
    axes.text(0.5, -0.02, _caption(len(graph), summary), transform=axes.transAxes, ha="center", va="top", fontsize=12)
    _legend(axes, "upper left")
    return figure


def exchanges(run: Run, round: int) -> set[tuple[int, int]]:
    """Return the pairs of peers that exchanged a sum or an update in a round, as pairs of ascending places.

    These are all pairs in a group, each member of a star with its center, and neighbors on a graph if one received the
    other's update.
    """
    places = {name: place for place, name in enumerate(run.charter.names())}
    pairs: set[tuple[int, int]] = set()
    for peer in run.peers:
        for _, record in peer.rounds_ended():
            if record.round != round or not record.heard:
                continue
            for one, other in _pairs_in(record, peer.name, run):
                if one in places and other in places:
                    low, high = sorted((places[one], places[other]))
                    pairs.add((low, high))
    return pairs


def _pairs_in(record: RoundEnded, member: str, run: Run) -> Iterable[tuple[str, str]]:
    """Return the pairs of names that exchanged something, according to one member's record of a round."""
    together = {member, *record.heard}
    if run.charter.averaging.combine_groups:  # A mean has other groups, too.
        together &= set(record.enrolled)
    if run.charter.averaging.topology == "groups":
        return combinations(sorted(together), 2)
    is_star = bool(record.outcome)  # Rounds between plain neighbors record no outcome.
    center = record.leader if is_star else member
    return [(center, other) for other in together - {center}]


def exchanges_figure(run: Run) -> Figure:
    """Draw who really averaged with whom in each of the first rounds, a small picture each, as the traces tell it."""
    figure = Figure(figsize=INCHES, layout="constrained")
    figure.suptitle("Who averaged with whom in the first rounds", fontsize=14, x=0.01, ha="left")
    count = len(run.charter.members)
    places = circle(count)
    overlay = [] if run.charter.averaging.topology == "groups" else list(overlay_of(run.charter).edges)
    for number in range(ROUNDS_DRAWN):
        axes = figure.add_subplot(2, ROUNDS_DRAWN // 2, number + 1)
        axes.set_axis_off()
        axes.set_aspect("equal")
        axes.set_xlim(-1.25, 1.25)
        axes.set_ylim(-1.25, 1.25)
        if not any(record.round == number for peer in run.peers for _, record in peer.rounds_ended()):
            continue
        axes.set_title(f"round {number}", fontsize=11)
        draw_links(axes, places, overlay, "#E5E5E5", 0.6)
        graph = nx.Graph(sorted(exchanges(run, number)))
        graph.add_nodes_from(range(count))
        parts = [part for part in nx.connected_components(graph) if len(part) > 1]
        for index, part in enumerate(sorted(parts, key=min)):
            _draw_group(axes, places, graph.subgraph(part).edges, index)
        alone = [graph.degree[node] == 0 for node in range(count)]
        colors = ["white" if each else BLACK for each in alone]
        axes.scatter(places[:, 0], places[:, 1], s=dot_area(count) / 6, c=colors, edgecolors=BLACK, zorder=3)
    figure.text(0.01, 0.005, "white: took no part in that round's averages", fontsize=11)
    return figure


def _draw_group(axes: Axes, places: Places, links: Iterable[tuple[int, int]], number: int) -> None:
    """Draw the links of a group, in the color and the kind of line that its number gives."""
    color = GROUP_COLORS[number % len(GROUP_COLORS)]
    style = GROUP_STYLES[number % len(GROUP_STYLES)]
    draw_links(axes, places, links, color, 1.4, style)


def _caption(peers: int, summary: Summary) -> str:
    if summary.groups is not None:
        return f"{peers} peers, {groups_text(summary.groups)}"
    overlay = summary.overlay
    return (
        f"{peers} peers, {degree_text(overlay)} neighbors each, diameter {counted(overlay.diameter, 'hop')}, "
        f"spectral gap {overlay.spectral_gap:.3f}"
    )


def _draw_curves(axes: Axes, curves: Sequence[Curve], metric: str, label: str, **style: Any) -> None:
    """Draw curves alike, with one entry in the legend for all."""
    points = [
        {rounds: curve[rounds][metric] for rounds in sorted(curve) if metric in curve[rounds]} for curve in curves
    ]
    for number, line in enumerate(filter(None, points)):
        axes.plot(list(line), list(line.values()), label=label if number == 0 else None, **style)


def _mark_ends(axes: Axes, run: Run, metric: str) -> None:
    """Mark where the curves of peers end that did not end well."""
    for peer in run.peers:
        curve = {rounds: values[metric] for rounds, values in peer.evaluations().items() if metric in values}
        if peer.outcome.kind not in ENDED_WELL and curve:
            end = max(curve)
            axes.plot(end, curve[end], marker="X", markersize=10, color=VERMILION, markeredgecolor="white", zorder=6)
            axes.annotate(
                f"{peer.name} {peer.outcome.kind}",
                (end, curve[end]),
                (8, -16),
                textcoords="offset points",
                color=VERMILION,
                fontsize=11,
                zorder=6,
                bbox={"facecolor": "white", "alpha": 0.8, "edgecolor": "none", "pad": 1},
            )


def _rounds_axis(axes: Axes, rounds: int, end: int) -> None:
    """Label the axis of rounds, and shade those that only average."""
    if end > rounds:
        axes.axvspan(rounds, end, color="#EFEFEF", zorder=0, label=f"settling: {end - rounds} rounds without training")
    axes.set_xlim(0, max(end, 1))
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, steps=[1, 2, 5, 10]))
    axes.set_xlabel("round", fontsize=12)


def _legend(axes: Axes, place: Literal["lower left", "upper left"]) -> None:
    _, labels = axes.get_legend_handles_labels()
    if labels:
        axes.legend(loc=place, fontsize=11, framealpha=0.92, edgecolor="none")


def _capitalized(metric: str) -> str:
    return metric[:1].upper() + metric[1:]


def _final_values(values: Sequence[float | None], metric: str) -> str:
    """Write the final values for a legend: 95.6%, or 41.2% to 88.0%."""
    known = [value for value in values if value is not None]
    return f": {span_text(known, metric)}" if known else ""


def _marker_for(kind: str | None) -> tuple[str, str, str]:
    """Return the color, the marker and the legend's words for how a peer ended; None: its folder is not here."""
    if kind is None:
        return GREY, "o", "not in this folder"
    return (BLUE, "o", "finished") if kind in ENDED_WELL else (VERMILION, "X", "ended early")


def _write_name(
    axes: Axes, place: "np.ndarray[tuple[int], np.dtype[np.float64]]", text: str, count: int, color: str
) -> None:
    """Write a name outside the circle: upright for a few peers, along the radius for many."""
    x, y = place * 1.13
    if count <= MAX_UPRIGHT_NAMES:
        if abs(place[0]) < 0.1:  # At the top or the bottom of the circle.
            axes.text(x, y, text, ha="center", va="bottom" if y > 0 else "top", fontsize=11, color=color)
        else:
            axes.text(x, y, text, ha="left" if x > 0 else "right", va="center", fontsize=11, color=color)
        return
    angle = math.degrees(math.atan2(float(y), float(x)))
    side = "left"
    if abs(angle) > 90.5:  # In the left half, it would stand on its head. The half degree keeps the top name as it is.
        angle += 180
        side = "right"
    first_line = text.partition("\n")[0]
    axes.text(x, y, first_line, ha=side, va="center", fontsize=8, color=color, rotation=angle, rotation_mode="anchor")
