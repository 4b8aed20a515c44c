"""Writes a table's model as ONNX, with everything between a row's cells and its scores. Needs the extra `onnx`.

The graph has an input for each column, as in the member's table: a number, or a text. So a service in Java, C# or
another language needs no code of its own to scale and encode them.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.learning.tasks.tabular import FARTHEST
from p2pfl.node.disk.store import write_atomic
from p2pfl.report.trained_model import TrainedModel, metadata_of
from p2pfl.tables.check import InputLayout
from p2pfl.tables.missing import ALL_MISSING, MARKS

OPSETS = {"": 17, "ai.onnx.ml": 3}
IR_VERSION = 8
"""Those of ONNX 1.12, from 2022, which every ONNX Runtime since 1.12 reads."""


def save_onnx(path: Path, trained: TrainedModel) -> None:
    """Write a table's model as ONNX.

    Inputs have the shape [rows, 1] and the names of the columns. Numbers are doubles, and NaN if missing. Categories
    are texts as the charter writes them, and empty if missing.

    Outputs are `label`, string [rows], and `probabilities`, double [rows, classes]; or `prediction`, double [rows]. In
    rows that the charter refuses, the label is empty and numbers are NaN.

    Raises:
        InvalidConfig: the model does not read a table, or the file cannot be written.
    """
    if trained.table is None:
        raise InvalidConfig(f"{path}: only models of tables can be written as ONNX; write a .safetensors file")
    graph = _Graph([*trained.table.columns])
    _build(graph, trained.table, trained.model)
    model = helper.make_model(
        helper.make_graph(graph.nodes, "p2pfl", graph.inputs, graph.outputs, graph.constants),
        opset_imports=[helper.make_opsetid(domain, version) for domain, version in OPSETS.items()],
        ir_version=IR_VERSION,
        producer_name="p2pfl",
    )
    helper.set_model_props(model, metadata_of(trained))
    onnx.checker.check_model(model)
    write_atomic(path, model.SerializeToString())


class _Graph:
    """The parts of an ONNX graph. `taken` are the names of its inputs, which no other value may have."""

    def __init__(self, taken: Sequence[str]) -> None:
        self._taken = set(taken)
        self.nodes: list[Any] = []
        self.inputs: list[Any] = []
        self.outputs: list[Any] = []
        self.constants: list[Any] = []

    def input(self, name: str, kind: int, meaning: str) -> str:
        """Add an input [rows, 1]."""
        self.inputs.append(helper.make_tensor_value_info(name, kind, ["rows", 1], meaning))
        return name

    def constant(self, value: object, kind: type) -> str:
        """Add a constant, and return its name."""
        name = self._free("constant")
        self.constants.append(numpy_helper.from_array(np.asarray(value, kind), name))
        return name

    def add(self, operator: str, *inputs: str, domain: str = "", **attributes: object) -> str:
        """Apply an operator, and return the name of the result."""
        name = self._free(operator)
        self.nodes.append(helper.make_node(operator, list(inputs), [name], name, domain=domain, **attributes))
        return name

    def output(self, name: str, value: str, kind: int, shape: list[str | int]) -> None:
        """Make a value an output; an underscore follows its name if a column has that name."""
        while name in self._taken:
            name += "_"
        self._taken.add(name)
        self.nodes.append(helper.make_node("Identity", [value], [name], name))
        self.outputs.append(helper.make_tensor_value_info(name, kind, shape))

    def _free(self, operator: str) -> str:
        name = f"{operator}/{len(self._taken)}"
        while name in self._taken:
            name += "/"
        self._taken.add(name)
        return name


def _build(graph: _Graph, terms: TableTerms, model: nn.Module) -> None:
    layout = InputLayout.of(terms)
    parts, refused = _numbers(graph, terms, layout, model) if layout.numbers else ([], [])
    for name in layout.categories:
        one_hot, unknown = _category(graph, name, terms.columns[name])
        parts.append(one_hot)
        refused += unknown
    outputs = graph.add("Concat", *parts, axis=1)
    for layer in model.get_submodule("layers").children():
        if isinstance(layer, nn.Linear):
            weight, bias = (graph.constant(values.detach().numpy(), np.float32) for values in layer.parameters())
            outputs = graph.add("Gemm", outputs, weight, bias, transB=1)
        elif isinstance(layer, nn.ReLU):
            outputs = graph.add("Relu", outputs)
    is_refused = _any(graph, refused) if refused else graph.constant([[False]], np.bool_)
    nothing = graph.constant(np.nan, np.float64)
    classes = terms.target.classes
    if classes is None:
        low, high = terms.target.low or 0.0, terms.target.high or 0.0
        scaled = graph.add("Mul", outputs, graph.constant((high - low) / 2, np.float32))
        numbers = graph.add("Add", scaled, graph.constant((low + high) / 2, np.float32))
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


def _numbers(graph: _Graph, terms: TableTerms, layout: InputLayout, model: nn.Module) -> tuple[list[str], list[str]]:
    """Add the columns with numbers; return the model's inputs, and what is true where a row is refused.

    It repeats `p2pfl.tables.check.unit` and the module `Scaling` of the task, in the same precision.
    """
    columns = [terms.columns[name] for name in layout.numbers]
    cells = [graph.input(name, TensorProto.DOUBLE, _meaning(terms.columns[name])) for name in layout.numbers]
    values = graph.add("Concat", *cells, axis=1)
    low, high = (np.array([getattr(column, end) for column in columns]) for end in ("low", "high"))
    lows, highs = graph.constant(low, np.float64), graph.constant(high, np.float64)
    if any(column.outside == "clip" for column in columns):
        clips = np.array([column.outside == "clip" for column in columns])
        least, most = (
            graph.constant(np.where(clips, end, beyond), np.float64) for end, beyond in ((low, -np.inf), (high, np.inf))
        )
        values = graph.add("Where", graph.add("Less", values, least), least, values)  # which leaves NaN as it is
        values = graph.add("Where", graph.add("Greater", values, most), most, values)
    share = graph.add("Div", graph.add("Sub", values, lows), graph.constant(high - low, np.float64))
    scaled = graph.add("Mul", share, graph.constant(2, np.float64))
    scaled = graph.add("Sub", scaled, graph.constant(1, np.float64))
    is_missing = graph.add("IsNaN", values)
    scaled = graph.add("Where", is_missing, graph.constant(0, np.float64), scaled)
    scaled = graph.add("Cast", scaled, to=TensorProto.FLOAT)
    mean, deviation = _standards(model)
    scaled = graph.add("Sub", scaled, graph.constant(mean, np.float32))
    scaled = graph.add("Div", scaled, graph.constant(deviation, np.float32))
    scaled = graph.add("Clip", scaled, graph.constant(-FARTHEST, np.float32), graph.constant(FARTHEST, np.float32))
    parts = [graph.add("Where", is_missing, graph.constant(0, np.float32), scaled)]
    refused = [graph.add("Less", values, lows), graph.add("Greater", values, highs)]
    if layout.absent:
        absent = graph.add("Gather", is_missing, graph.constant(layout.absent, np.int64), axis=1)
        parts.append(graph.add("Cast", absent, to=TensorProto.FLOAT))
    needed = [place for place in range(len(columns)) if place not in layout.absent]
    if needed:
        refused.append(graph.add("Gather", is_missing, graph.constant(needed, np.int64), axis=1))
    return parts, refused


def _standards(model: nn.Module) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
    """Return each number's mean and deviation, float32 [numbers]."""
    scaling: Any = model.get_submodule("scaling")
    mean, deviation = scaling.standards()
    return mean.numpy(), deviation.numpy()


def _category(graph: _Graph, name: str, terms: ColumnTerms) -> tuple[str, list[str]]:
    """Add a category; return the model's inputs for it, and what is true where a row is refused.

    Texts have the same meaning as for `p2pfl.tables.check`, except that letter case counts.
    """
    values = terms.values or ()
    takes_none, width = terms.missing == "zero", len(values) + bool(terms.other) + (terms.missing == "zero")
    refused = width  # beyond the last input
    other = len(values) if terms.other else refused
    none = width - 1 if takes_none else refused
    codes = {text: other if text in MARKS and terms.other and not takes_none else none for text in sorted(ALL_MISSING)}
    codes |= {value: place for place, value in enumerate(values)}
    cells = graph.input(name, TensorProto.STRING, _meaning(terms))
    places = graph.add(
        "LabelEncoder", cells, domain="ai.onnx.ml",
        keys_strings=list(codes), values_int64s=list(codes.values()), default_int64=other,
    )  # fmt: skip
    one_hot = graph.add("Equal", places, graph.constant(np.arange(width), np.int64))
    unknown = [] if terms.other and takes_none else [graph.add("Equal", places, graph.constant(refused, np.int64))]
    return graph.add("Cast", one_hot, to=TensorProto.FLOAT), unknown


def _any(graph: _Graph, flags: Sequence[str]) -> str:
    """Return whether any flag of a row is true, bool [rows, 1]."""
    numbers = graph.add("Cast", graph.add("Concat", *flags, axis=1), to=TensorProto.FLOAT)
    most = graph.add("ReduceMax", numbers, axes=[1], keepdims=1)
    return graph.add("Greater", most, graph.constant(0.5, np.float32))


def _meaning(terms: ColumnTerms) -> str:
    """Describe a column for whoever writes the service."""
    missing = "" if terms.missing == "refuse" else ", or NaN" if terms.kind == "number" else ", or empty"
    if terms.kind == "number":
        return f"from {terms.low:.15g} to {terms.high:.15g}{missing}"
    return f"one of {', '.join(terms.values or ())}{', or another text' if terms.other else ''}{missing}"
