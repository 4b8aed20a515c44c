"""What a trial on a fixed graph reports besides: the graph, and how the peers' models approach each other."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator
from numpy.typing import NDArray

from p2pfl.core.text import counted
from p2pfl.gossip.theory.consensus import consensus_distance
from p2pfl.report.drawing import BLUE, GREY, ORANGE, can_draw, circle, dot_area, draw_links, line_width
from p2pfl.trial.copies import Record


@dataclass(frozen=True)
class Gossip:
    """A trial's graph, and the root mean square L2 distance of the models from their mean.

    Attributes:
        topology: the graph's name.
        names: of the nodes 0 to n - 1, as the user's file has them.
        distances: by mode, and by the number of rounds. The last federated one follows the rounds of settling.
        settling: how many rounds of averaging have followed the training.
        join: the first round, from 0, in which all peers are one group; None if the job has no join.
    """

    topology: str
    graph: nx.Graph
    names: Sequence[str]
    distances: Mapping[str, Mapping[int, float]]
    settling: int
    join: int | None = None

    @property
    def title(self) -> str:
        return f"{self.topology}: {len(self.graph)} peers, {self.graph.number_of_edges()} links"

    def to_json(self) -> dict[str, Any]:
        return {
            "topology": self.topology,
            "edges": [[self.names[one], self.names[other]] for one, other in self.graph.edges],
            "distances": {
                mode: {"rounds": list(series), "values": list(series.values())}
                for mode, series in self.distances.items()
            },
        }

    def notes(self) -> list[str]:
        """Return the figures in words."""
        distances = list(self.distances["federated"].values())
        if len(distances) < 2:
            return [self.title]
        end = f"{counted(self.settling, 'further round')} of averaging" if self.settling else "the last sum of all"
        if self.join is not None:
            end = f"the rounds of all peers, from round {self.join + 1} on"
        return [
            self.title,
            f"The models' distance from their mean was up to {max(distances):.3g}.",
            f"After {end}, it was {distances[-1]:.2g}.",
        ]


def distances_of(records: Sequence[Record], last_round: int) -> dict[int, float]:
    """Return how far the copies' models were apart before each round that most have trained, and at `last_round`."""
    sketches: dict[int, list[NDArray[np.float32]]] = {}
    for record in records:
        for rounds, sketch in record.sketches.items():
            sketches.setdefault(last_round if rounds is None else rounds, []).append(sketch)
    return {
        rounds: math.sqrt(consensus_distance(np.stack(of_copies)))
        for rounds, of_copies in sorted(sketches.items())
        if 2 * len(of_copies) > len(records) and np.isfinite(of_copies).all()
    }


def draw_graph(axes: Axes, gossip: Gossip) -> None:
    graph = gossip.graph
    has_ring = all(graph.has_edge(node, (node + 1) % len(graph)) for node in graph)
    layout = nx.spring_layout(graph, iterations=500, seed=0)
    places = circle(len(graph)) if has_ring else np.array([layout[node] for node in sorted(graph)])
    draw_links(axes, places, graph.edges, GREY, line_width(graph))
    axes.scatter(places[:, 0], places[:, 1], s=dot_area(len(graph)), c=BLUE, edgecolors="white", zorder=3)
    for place, name in zip(places, gossip.names, strict=True):
        if can_draw(name):
            axes.annotate(
                name[:20],
                place,
                (0, 13 if place[1] >= 0 else -14),
                textcoords="offset points",
                ha="center",
                va="center",
                fontsize=8,
                parse_math=False,
                bbox={"color": "white", "alpha": 0.8, "pad": 0},
            )
    axes.set_title(gossip.title, loc="left")
    axes.set_aspect("equal")
    axes.margins(0.12)
    axes.set_axis_off()


def draw_distances(axes: Axes, gossip: Gossip) -> None:
    alone = gossip.distances.get("local-only", {})
    axes.plot(list(alone), list(alone.values()), ":", color=ORANGE, linewidth=2)
    rounds = list(gossip.distances["federated"])
    values = list(gossip.distances["federated"].values())
    if rounds and gossip.settling:
        # Settling can take hundreds of rounds, which would leave the training no room.
        trained = rounds[-1] - gossip.settling
        rounds[-1] = trained + math.ceil(trained / 4)
        axes.axvspan(trained, rounds[-1], color="#EEEEEE")
        ticks = [int(tick) for tick in MaxNLocator(5, integer=True).tick_values(0, trained) if tick <= trained]
        axes.set_xticks([*ticks, rounds[-1]], [*map(str, ticks), "end"])
        axes.set_xlabel(f"rounds; gray: {gossip.settling} more that only average")
    else:
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        axes.set_xlabel("rounds" if gossip.join is None else "rounds; gray: all peers in one group")
        if rounds and gossip.join is not None:
            axes.axvspan(gossip.join, rounds[-1], color="#EEEEEE")
    axes.plot(rounds, values, ".-", color=BLUE, linewidth=2)
    axes.set_title("distance of the models from their mean", loc="left")
    axes.spines[["top", "right"]].set_visible(False)
