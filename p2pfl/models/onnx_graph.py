"""The part of an ONNX graph that reads a row's cells, as `read_table` does. Needs the extra `onnx`."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.categories import MISSING_CODE, UNKNOWN_CODE, code_patterns

OPSETS = {"": 20, "ai.onnx.ml": 3}
IR_VERSION = 9
"""Those of ONNX 1.15, the first with regular expressions."""
MAX_ALTERNATIVES = 100
"""Values in one regular expression. RE2 refuses one that takes more than 8 MB."""


class Graph:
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

    def saved(self, metadata: dict[str, str]) -> bytes:
        """Return the content of the file."""
        model = helper.make_model(
            helper.make_graph(self.nodes, "p2pfl", self.inputs, self.outputs, self.constants),
            opset_imports=[helper.make_opsetid(domain, version) for domain, version in OPSETS.items()],
            ir_version=IR_VERSION,
            producer_name="p2pfl",
        )
        helper.set_model_props(model, metadata)
        onnx.checker.check_model(model)
        return bytes(model.SerializeToString())

    def _free(self, operator: str) -> str:
        name = f"{operator}/{len(self._taken)}"
        while name in self._taken:
            name += "/"
        self._taken.add(name)
        return name


def add_cells(graph: Graph, columns: Mapping[str, ColumnTerms]) -> tuple[dict[str, str], str]:
    """Add an input for each column.

    Returns:
        By the column's name what `Column.values` has, [rows, 1]: a number, double, not clipped, NaN if missing; or the
        position of a category's value, int64, negative if it has none. And whether the terms refuse a row, bool
        [rows, 1].
    """
    values, refused = {}, []
    for name, terms in columns.items():
        values[name], flags = (_number if terms.kind == "number" else _category)(graph, name, terms)
        refused += flags
    return values, _any(graph, refused) if refused else graph.constant([[False]], np.bool_)


def _number(graph: Graph, name: str, terms: ColumnTerms) -> tuple[str, list[str]]:
    values = graph.input(name, TensorProto.DOUBLE, _meaning(terms))
    for code in terms.missing_codes or ():
        with suppress(ValueError):  # a code that is no number cannot be passed
            is_code = graph.add("Equal", values, graph.constant(float(code), np.float64))
            values = graph.add("Where", is_code, graph.constant(np.nan, np.float64), values)
    refused = [graph.add("IsNaN", values)] if terms.missing == "refuse" else []
    low, high = (-np.finfo(float).max, np.finfo(float).max) if terms.outside else (terms.low, terms.high)
    for operator, end in (("Less", low), ("Greater", high)):
        refused.append(graph.add(operator, values, graph.constant(end, np.float64)))
    return values, refused


def _category(graph: Graph, name: str, terms: ColumnTerms) -> tuple[str, list[str]]:
    """Find a text's code bit by bit, so that n values need log n passes over the cells, and not n."""
    cells = graph.input(name, TensorProto.STRING, _meaning(terms))
    patterns, otherwise = code_patterns(terms), len(terms.values or ()) if terms.other else UNKNOWN_CODE
    codes = zero = graph.constant(0, np.int64)
    for bit in (1 << place for place in range((max(patterns) - UNKNOWN_CODE).bit_length())):
        chosen = [pattern for code, pattern in patterns.items() if (code - UNKNOWN_CODE) & bit]
        parts = (chosen[start : start + MAX_ALTERNATIVES] for start in range(0, len(chosen), MAX_ALTERNATIVES))
        if matches := [graph.add("RegexFullMatch", cells, pattern="|".join(part)) for part in parts]:
            value = graph.add("Where", _any(graph, matches), graph.constant(bit, np.int64), zero)
            codes = graph.add("Add", codes, value)
    found = graph.add("Add", codes, graph.constant(UNKNOWN_CODE, np.int64))
    codes = graph.add("Where", graph.add("Equal", codes, zero), graph.constant(otherwise, np.int64), found)
    least = MISSING_CODE if terms.missing == "zero" else 0
    return codes, [graph.add("Less", codes, graph.constant(least, np.int64))]


def _any(graph: Graph, flags: Sequence[str]) -> str:
    """Return whether any flag of a row is true, bool [rows, 1]."""
    found = flags[0]
    for flag in flags[1:]:
        found = graph.add("Or", found, flag)
    return found


def _meaning(terms: ColumnTerms) -> str:
    """Describe a column for whoever writes the service."""
    missing = "" if terms.missing == "refuse" else ", or NaN" if terms.kind == "number" else ", or empty"
    if terms.kind == "number":
        return f"from {terms.low:.15g} to {terms.high:.15g}{missing}"
    return f"one of {', '.join(terms.values or ())}{', or another text' if terms.other else ''}{missing}"
