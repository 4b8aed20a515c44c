"""Exports a personalized model as ONNX, with the inputs and outputs of `onnx_graph.py`. Needs the extra `onnx`.

The graph repeats `encoding.py` and `blend.py` in doubles. Every `str` that stands for a tensor is a name in the graph.
"""

from collections.abc import Mapping
from itertools import groupby

from onnx import TensorProto
from torch import nn

from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.models import forest_onnx
from p2pfl.models.network_onnx import network_outputs
from p2pfl.models.onnx_graph import Graph, add_cells, add_class_outputs, add_number_output, codes_as_numbers
from p2pfl.models.personal.blend import LEAST_PROBABILITY, PSEUDO_ROWS, Blend, Linear, Target
from p2pfl.models.personal.encoding import FARTHEST
from p2pfl.tables.read_options import ReadOptions


def blend_onnx(
    blend: Blend,
    columns: Mapping[str, ColumnTerms],
    network: nn.Module,
    terms: TableTerms,
    options: ReadOptions,
    metadata: dict[str, str],
) -> bytes:
    """Return the content of the file. The blend reads `columns`, and the global `network` those of the `terms`."""
    graph = Graph(list(columns))
    cells, is_refused = add_cells(graph, {name: columns[name] for name in terms.columns}, options)
    x = _inputs(graph, blend, [_as_numbers(graph, cells[name], column) for name, column in columns.items()])
    outputs = _local_outputs(graph, blend, _linear(graph, blend.linear, x))
    if blend.forest is not None:
        margins = forest_onnx.forest_margins(graph, blend.forest, x)
        if blend.target.classes == 2:
            margins = graph.add("Mul", margins, graph.double([[0, 1]]))
        outputs = _mixed(graph, outputs, _local_outputs(graph, blend, margins), blend.tree_share)
    if blend.correction is not None:
        margins = _global_margins(graph, blend.target, network, terms, cells)
        margins = graph.add("Mul", margins, graph.double(blend.correction.slope))
        margins = graph.add("Add", margins, _linear(graph, blend.correction.linear, x))
        corrected = graph.add("Softmax", margins, axis=1) if blend.target.classes else margins
        outputs = _mixed(graph, outputs, corrected, blend.corrected_share)
    if terms.target.classes is None:
        add_number_output(
            graph, "prediction", _affine(graph, outputs, blend.target.deviation, blend.target.mean), is_refused
        )
    else:
        add_class_outputs(graph, terms.target.classes, graph.add("Log", outputs), is_refused)
    return graph.saved(metadata)


def _as_numbers(graph: Graph, cells: str, column: ColumnTerms) -> str:
    return cells if column.values is None else codes_as_numbers(graph, cells)


def _inputs(graph: Graph, blend: Blend, columns: list[str]) -> str:
    cells = graph.add("Concat", *columns, axis=1)
    parts = []
    for kind, of_kind in groupby(blend.inputs, lambda each: each.kind):
        inputs = list(of_kind)
        values = graph.add("Gather", cells, graph.int64([each.column for each in inputs]), axis=1)
        if kind == "missing":
            parts.append(graph.add("Cast", graph.add("IsNaN", values), to=TensorProto.DOUBLE))
            continue
        centers = graph.double([each.center for each in inputs])
        if kind == "level":
            parts.append(graph.add("Cast", graph.add("Equal", values, centers), to=TensorProto.DOUBLE))
            continue
        scaled = graph.add("Div", graph.add("Sub", values, centers), graph.double([each.scale for each in inputs]))
        scaled = graph.add("Clip", scaled, graph.double(-FARTHEST), graph.double(FARTHEST))
        parts.append(graph.add("Where", graph.add("IsNaN", values), graph.double(0), scaled))
    return graph.add("Concat", *parts, axis=1)


def _global_margins(
    graph: Graph, target: Target, network: nn.Module, terms: TableTerms, cells: Mapping[str, str]
) -> str:
    agreed = dict(cells)
    for name, column in terms.columns.items():
        if column.values is not None:  # The member's own levels are "other", whose code follows the charter's.
            other = graph.int64(len(column.values))
            agreed[name] = graph.add("Where", graph.add("Greater", cells[name], other), other, cells[name])
    outputs = network_outputs(graph, network, terms, agreed)
    if not target.classes:
        return graph.add("Div", graph.add("Sub", outputs, graph.double(target.mean)), graph.double(target.deviation))
    return graph.add("Log", graph.add("Max", graph.add("Softmax", outputs, axis=1), graph.double(LEAST_PROBABILITY)))


def _linear(graph: Graph, linear: Linear, x: str) -> str:
    return graph.add("Add", graph.add("MatMul", x, graph.double(linear.weights)), graph.double(linear.biases))


def _local_outputs(graph: Graph, blend: Blend, margins: str) -> str:
    if not blend.target.classes:
        return margins
    total = blend.rows + blend.target.classes * PSEUDO_ROWS
    return _affine(graph, graph.add("Softmax", margins, axis=1), blend.rows / total, PSEUDO_ROWS / total)


def _affine(graph: Graph, values: str, factor: float, offset: float) -> str:
    return graph.add("Add", graph.add("Mul", values, graph.double(factor)), graph.double(offset))


def _mixed(graph: Graph, first: str, second: str, share: float) -> str:
    weighted = graph.add("Mul", first, graph.double(1 - share)), graph.add("Mul", second, graph.double(share))
    return graph.add("Add", *weighted)
