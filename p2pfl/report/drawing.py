"""How figures look and are written: colors, sizes, places on a circle, PNG files.

Colors are those of Okabe and Ito ("Color Universal Design", 2008), which people with any color vision tell apart;
what a color says, a line's style or a marker says too.
"""

import io
from collections.abc import Iterable

import networkx as nx
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.collections import LineCollection
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties, findfont, get_font

BLACK = "#000000"
ORANGE = "#E69F00"
SKY = "#56B4E9"
BLUE = "#0072B2"
VERMILION = "#D55E00"
GREY = "#8C8C8C"
Places = np.ndarray[tuple[int, int], np.dtype[np.float64]]
"""Positions of nodes, float64 [nodes, 2]."""
INCHES = (8.0, 5.0)
DPI = 150
"""So a figure has 1200 by 750 pixels."""
ROUNDS_DRAWN = 8
"""How many rounds get a small picture each. So many fit into one figure, and can still be read."""
MAX_NAMES = 64
"""Up to so many peers, the names around a graph can be read."""


def png(figure: Figure) -> bytes:
    """Draw a figure as PNG."""
    FigureCanvasAgg(figure)
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png", dpi=DPI)
    return buffer.getvalue()


def can_draw(text: str) -> bool:
    """Return whether the font has all letters of a text. Others, such as Chinese ones, would be drawn as boxes."""
    font = get_font(findfont(FontProperties()))
    return all(font.get_char_index(ord(letter)) for letter in text)


def new_figure(title: str) -> tuple[Figure, Axes]:
    """Return a figure with one pair of axes under a title."""
    figure = Figure(figsize=INCHES, layout="constrained")
    axes = figure.add_subplot()
    axes.set_title(title, fontsize=14, loc="left", pad=10)
    axes.spines[["top", "right"]].set_visible(False)
    axes.tick_params(which="both", labelsize=11)
    axes.grid(visible=True, color="#E5E5E5", linewidth=0.8)
    axes.set_axisbelow(True)
    return figure, axes


def draw_links(
    axes: Axes,
    places: Places,
    edges: Iterable[tuple[int, int]],
    color: str,
    width: float,
    style: str = "-",
) -> None:
    """Draw lines between places, for each edge (i, j)."""
    links = [places[[i, j]] for i, j in edges]
    axes.add_collection(LineCollection(links, colors=color, linewidths=width, linestyles=style))


def circle(count: int) -> Places:
    """Return `count` places on the unit circle, float64 [count, 2], clockwise from the top."""
    angles = np.pi / 2 - 2 * np.pi * np.arange(count) / count
    places: Places = np.stack([np.cos(angles), np.sin(angles)], axis=1)
    return places


def dot_area(count: int) -> float:
    """Return a node's area, in square points."""
    return max(25.0, min(260.0, 4000.0 / count))


def line_width(graph: nx.Graph) -> float:
    """Return a width for the graph's lines, in points: thinner where there are many."""
    links: int = graph.number_of_edges()
    return max(0.3, min(1.4, 60.0 / max(1, links)))


def legend_below(figure: Figure) -> None:
    """Put the legend under the axes, where it hides no curve."""
    _, labels = figure.axes[0].get_legend_handles_labels()
    if labels:
        figure.legend(loc="outside lower center", ncols=2, fontsize=11, frameon=False)
