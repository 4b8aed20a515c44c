"""Exports a neural network for tabular data as an ONNX file that takes raw column values. Needs the extra `onnx`.

The graph repeats three steps of the training: it encodes a row's cells as numbers (`p2pfl.tables.input_layout`),
standardizes them (the network's module `scaling`), and applies the layers. `TableTerms` describe the columns and the
target, with the ranges and categories that the members have agreed on in their charter.

Every `str` that stands for a tensor here is the name of a value in the graph: `graph.add(operator, *inputs)` adds a
node, and returns the name of its output. `onnx_graph.py` describes the inputs and outputs of the file.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from onnx import TensorProto
from torch import nn

from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.learning.tasks.tabular import FARTHEST
from p2pfl.learning.tasks.tabular_2 import Gain, TargetScaling
from p2pfl.models.onnx_graph import Graph, add_cells, add_class_outputs, add_number_output
from p2pfl.tables.categories import MISSING_CODE
from p2pfl.tables.input_layout import InputLayout
from p2pfl.tables.read_options import ReadOptions


def network_onnx(network: nn.Module, terms: TableTerms, options: ReadOptions, metadata: dict[str, str]) -> bytes:
    """Return the content of the file. `options` say which further codes for missing values the member's files have."""
    graph = Graph(list(terms.columns))
    # Each column's values, and a flag for each row that the terms refuse, as for a missing value that is required.
    cells, is_refused = add_cells(graph, terms.columns, options)
    outputs = network_outputs(graph, network, terms, cells)
    if terms.target.classes is None:
        add_number_output(graph, "prediction", outputs, is_refused)
    else:
        add_class_outputs(graph, terms.target.classes, outputs, is_refused)
    return graph.saved(metadata)


def network_outputs(graph: Graph, network: nn.Module, terms: TableTerms, cells: Mapping[str, str]) -> str:
    """Return the logits, double [rows, classes], or the number [rows, 1], for the values that `add_cells` gives."""
    layout = InputLayout.of(terms)
    inputs = _number_inputs(graph, terms, cells, network) if layout.numbers else []
    inputs += [_one_hot(graph, cells[name], terms.columns[name]) for name in layout.categories]
    outputs = _layers(graph, network, graph.add("Concat", *inputs, axis=1))
    if terms.target.classes is None:
        outputs = _in_unit_of_target(graph, network, terms.target, outputs)
    return graph.add("Cast", outputs, to=TensorProto.DOUBLE)


def _layers(graph: Graph, network: nn.Module, values: str) -> str:
    """Apply the network's layers to its scaled inputs."""
    if isinstance(gain := getattr(network, "gain", None), Gain):  # Only the second version of the task has one.
        values = graph.add("Mul", values, graph.float32(gain.factor))
    for layer in network.get_submodule("layers").children():
        if isinstance(layer, nn.Linear):
            weight, bias = (graph.float32(parameter.detach().numpy()) for parameter in layer.parameters())
            values = graph.add("Gemm", values, weight, bias, transB=1)
        elif isinstance(layer, nn.ReLU):
            values = graph.add("Relu", values)
    return values


def _in_unit_of_target(graph: Graph, network: nn.Module, target: TargetTerms, outputs: str) -> str:
    """Undo the scaling of a number that the network predicts."""
    if isinstance(scaling := getattr(network, "target", None), TargetScaling):
        center, unit = map(float, scaling.standards())
    else:  # The first version of the task maps -1 to 1 onto the charter's range.
        low, high = target.low or 0.0, target.high or 0.0
        center, unit = (low + high) / 2, (high - low) / 2
    return graph.add("Add", graph.add("Mul", outputs, graph.float32(unit)), graph.float32(center))


def _number_inputs(graph: Graph, terms: TableTerms, cells: Mapping[str, str], network: nn.Module) -> list[str]:
    """Return the network's inputs for the numbers: their values, and flags for missing ones, rounded as in torch."""
    layout = InputLayout.of(terms)
    values = graph.add("Concat", *(cells[name] for name in layout.numbers), axis=1)
    is_missing = graph.add("IsNaN", values)

    # Clip to the charter's range, and map that to -1 to 1. Comparisons with NaN are false, so it stays.
    low = np.array([terms.columns[name].low for name in layout.numbers])
    high = np.array([terms.columns[name].high for name in layout.numbers])
    lows, highs = graph.double(low), graph.double(high)
    values = graph.add("Where", graph.add("Less", values, lows), lows, values)
    values = graph.add("Where", graph.add("Greater", values, highs), highs, values)
    share = graph.add("Div", graph.add("Sub", values, lows), graph.double(high - low))
    scaled = graph.add("Sub", graph.add("Mul", share, graph.double(2)), graph.double(1))
    scaled = graph.add("Where", is_missing, graph.double(0), scaled)
    scaled = graph.add("Cast", scaled, to=TensorProto.FLOAT)

    # As the network's module does: standardize, cut off far values, and give missing ones the mean.
    scaling: Any = network.get_submodule("scaling")
    mean, deviation = scaling.standards()
    scaled = graph.add("Sub", scaled, graph.float32(mean.numpy()))
    scaled = graph.add("Div", scaled, graph.float32(deviation.numpy()))
    scaled = graph.add("Clip", scaled, graph.float32(-FARTHEST), graph.float32(FARTHEST))
    inputs = [graph.add("Where", is_missing, graph.float32(0), scaled)]
    if layout.absent:  # the positions of the numbers that may be missing
        flags = graph.add("Gather", is_missing, graph.int64(layout.absent), axis=1)
        inputs.append(graph.add("Cast", flags, to=TensorProto.FLOAT))
    return inputs


def _one_hot(graph: Graph, codes: str, terms: ColumnTerms) -> str:
    """Return the network's inputs for a category: one for each value, for other values, and for a missing one."""
    levels = list(range(len(terms.values or ())))
    if terms.other:
        levels.append(len(levels))
    if terms.missing == "zero":  # Missing values are allowed; the other choice is "refuse".
        levels.append(MISSING_CODE)
    return graph.add("Cast", graph.add("Equal", codes, graph.int64(levels)), to=TensorProto.FLOAT)
