"""Writes a table's model as ONNX, with everything between a row's cells and its scores. Needs the extra `onnx`.

The graph has an input for each column, as in the member's table: a number, or a text. So a service in Java, C# or
another language needs no code of its own to scale and encode them.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from onnx import TensorProto
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.learning.tasks.tabular import FARTHEST
from p2pfl.learning.tasks.tabular_2 import Gain, TargetScaling
from p2pfl.models.onnx_graph import Graph, add_cells
from p2pfl.node.disk.store import write_atomic
from p2pfl.report.trained_model import TrainedModel, metadata_of
from p2pfl.tables.categories import MISSING_CODE
from p2pfl.tables.input_layout import InputLayout
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import own_terms


def save_onnx(path: Path, trained: TrainedModel) -> None:
    """Write a table's model as ONNX.

    Inputs have the shape [rows, 1] and the names of the columns. Numbers are doubles, and NaN if missing. Categories
    are texts in any spelling that `predict` takes, and empty if missing.

    Outputs are `label`, string [rows], and `probabilities`, double [rows, classes]; or `prediction`, double [rows]. In
    rows that the charter refuses, the label is empty and numbers are NaN.

    Raises:
        InvalidConfig: the model does not read a table, or the file cannot be written.
    """
    if trained.table is None:
        raise InvalidConfig(f"{path}: only models of tables can be written as ONNX; write a .safetensors file")
    graph, options = Graph([*trained.table.columns]), options_of(trained.peer.home.data)
    columns = {name: own_terms(name, terms, options) for name, terms in trained.table.columns.items()}
    _build(graph, trained.table.model_copy(update={"columns": columns}), trained.model)
    write_atomic(path, graph.saved(metadata_of(trained)))


def _build(graph: Graph, terms: TableTerms, model: nn.Module) -> None:
    layout = InputLayout.of(terms)
    cells, is_refused = add_cells(graph, terms.columns)
    parts = _numbers(graph, terms, cells, model) if layout.numbers else []
    parts += [_one_hot(graph, cells[name], terms.columns[name]) for name in layout.categories]
    outputs = graph.add("Concat", *parts, axis=1)
    if isinstance(gain := getattr(model, "gain", None), Gain):
        outputs = graph.add("Mul", outputs, graph.constant(gain.factor, np.float32))
    for layer in model.get_submodule("layers").children():
        if isinstance(layer, nn.Linear):
            weight, bias = (graph.constant(values.detach().numpy(), np.float32) for values in layer.parameters())
            outputs = graph.add("Gemm", outputs, weight, bias, transB=1)
        elif isinstance(layer, nn.ReLU):
            outputs = graph.add("Relu", outputs)
    nothing = graph.constant(np.nan, np.float64)
    classes = terms.target.classes
    if classes is None:
        low, high = terms.target.low or 0.0, terms.target.high or 0.0
        target = getattr(model, "target", None)
        mean, unit = target.standards() if isinstance(target, TargetScaling) else ((low + high) / 2, (high - low) / 2)
        scaled = graph.add("Mul", outputs, graph.constant(float(unit), np.float32))
        numbers = graph.add("Add", scaled, graph.constant(float(mean), np.float32))
        numbers = graph.add("Where", is_refused, nothing, graph.add("Cast", numbers, to=TensorProto.DOUBLE))
        flat = graph.add("Reshape", numbers, graph.constant([-1], np.int64))
        graph.output("prediction", flat, TensorProto.DOUBLE, ["rows"])
        return
    places = graph.add("ArgMax", outputs, axis=1, keepdims=1)
    places = graph.add("Where", is_refused, graph.constant(-1, np.int64), places)
    labels = graph.add(
        "LabelEncoder", graph.add("Reshape", places, graph.constant([-1], np.int64)), domain="ai.onnx.ml",
        keys_int64s=list(range(len(classes))), values_strings=list(classes), default_string="",
    )  # fmt: skip
    graph.output("label", labels, TensorProto.STRING, ["rows"])
    shares = graph.add("Softmax", graph.add("Cast", outputs, to=TensorProto.DOUBLE), axis=1)
    shares = graph.add("Where", is_refused, nothing, shares)
    graph.output("probabilities", shares, TensorProto.DOUBLE, ["rows", len(classes)])


def _numbers(graph: Graph, terms: TableTerms, cells: Mapping[str, str], model: nn.Module) -> list[str]:
    """Return the model's inputs for the numbers. It repeats `encode` and `Scaling`, in the same precision."""
    layout = InputLayout.of(terms)
    values = graph.add("Concat", *(cells[name] for name in layout.numbers), axis=1)
    low, high = (np.array([getattr(terms.columns[name], end) for name in layout.numbers]) for end in ("low", "high"))
    lows, highs = graph.constant(low, np.float64), graph.constant(high, np.float64)
    values = graph.add("Where", graph.add("Less", values, lows), lows, values)  # which leaves NaN as it is
    values = graph.add("Where", graph.add("Greater", values, highs), highs, values)
    share = graph.add("Div", graph.add("Sub", values, lows), graph.constant(high - low, np.float64))
    scaled = graph.add("Mul", share, graph.constant(2, np.float64))
    scaled = graph.add("Sub", scaled, graph.constant(1, np.float64))
    is_missing = graph.add("IsNaN", values)
    scaled = graph.add("Where", is_missing, graph.constant(0, np.float64), scaled)
    scaled = graph.add("Cast", scaled, to=TensorProto.FLOAT)
    scaling: Any = model.get_submodule("scaling")
    mean, deviation = (each.numpy() for each in scaling.standards())
    scaled = graph.add("Sub", scaled, graph.constant(mean, np.float32))
    scaled = graph.add("Div", scaled, graph.constant(deviation, np.float32))
    scaled = graph.add("Clip", scaled, graph.constant(-FARTHEST, np.float32), graph.constant(FARTHEST, np.float32))
    parts = [graph.add("Where", is_missing, graph.constant(0, np.float32), scaled)]
    if layout.absent:
        absent = graph.add("Gather", is_missing, graph.constant(layout.absent, np.int64), axis=1)
        parts.append(graph.add("Cast", absent, to=TensorProto.FLOAT))
    return parts


def _one_hot(graph: Graph, codes: str, terms: ColumnTerms) -> str:
    """Return the model's inputs for a category."""
    levels = [*range(len(terms.values or ()) + bool(terms.other)), *([MISSING_CODE] * (terms.missing == "zero"))]
    return graph.add("Cast", graph.add("Equal", codes, graph.constant(levels, np.int64)), to=TensorProto.FLOAT)
