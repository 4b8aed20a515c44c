"""What the ONNX files of all models share: the graph, its inputs and its outputs. Needs the extra `onnx`.

There is an input [rows, 1] for each column, under the column's name. Numbers are doubles, and NaN if missing.
Categories are texts in any spelling that `predict` takes, and empty if missing. So a service in Java, C# or another
language needs no code of its own to scale and encode them.

The outputs are `label`, string [rows], and `probabilities`, double [rows, classes]; or `prediction`, double [rows]. In
rows that the model refuses, the label is empty and numbers are NaN.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.categories import MISSING_CODE, UNKNOWN_CODE, code_patterns
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.table import own_terms

ML_DOMAIN = "ai.onnx.ml"
OPSETS = {"": 20, ML_DOMAIN: 3}
IR_VERSION = 9
"""Those of ONNX 1.15, the first with regular expressions."""
MAX_ALTERNATIVES = 100
"""Values in one regular expression. RE2 refuses one that takes more than 8 MB."""


class Graph:
    """An ONNX graph that is being built. A value in it is known by its name, so the methods take and return names.

    Args:
        taken: the names of the inputs, which no other value may have.
    """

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
        name = self._new_name("constant")
        self.constants.append(numpy_helper.from_array(np.asarray(value, kind), name))
        return name

    def double(self, value: object) -> str:
        """Add a constant of doubles."""
        return self.constant(value, np.float64)

    def float32(self, value: object) -> str:
        """Add a constant of floats."""
        return self.constant(value, np.float32)

    def int64(self, value: object) -> str:
        """Add a constant of integers."""
        return self.constant(value, np.int64)

    def add(self, operator: str, *inputs: str, domain: str = "", **attributes: object) -> str:
        """Apply an operator, and return the name of the result."""
        name = self._new_name(operator)
        self.nodes.append(helper.make_node(operator, list(inputs), [name], name, domain=domain, **attributes))
        return name

    def fold(self, operator: str, values: Sequence[str]) -> str:
        """Join one value or more with an operator that takes two, such as `Or`."""
        result = values[0]
        for value in values[1:]:
            result = self.add(operator, result, value)
        return result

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

    def _new_name(self, operator: str) -> str:
        name = f"{operator}/{len(self._taken)}"
        while name in self._taken:
            name += "/"
        self._taken.add(name)
        return name


def add_cells(graph: Graph, columns: Mapping[str, ColumnTerms], options: ReadOptions) -> tuple[dict[str, str], str]:
    """Add an input for each column, and read its cells as `read_table` does with these `options`.

    Returns:
        The values of each column by its name, [rows, 1], and whether the terms refuse a row, bool [rows, 1]. Numbers
        are doubles, not clipped, and NaN if missing. Categories are int64 codes: the position of the value among the
        column's values, or one of the negative `MISSING_CODE` and `UNKNOWN_CODE`.
    """
    values, refusals = {}, []
    for name, terms in columns.items():
        read = _read_number if terms.kind == "number" else _read_category
        values[name], flags = read(graph, name, own_terms(name, terms, options))
        refusals += flags
    is_refused = graph.fold("Or", refusals) if refusals else graph.constant([[False]], np.bool_)
    return values, is_refused


def codes_as_numbers(graph: Graph, codes: str) -> str:
    """Return the position of a category's level as a double, and NaN for a negative code."""
    positions = graph.add("Cast", codes, to=TensorProto.DOUBLE)
    return graph.add("Where", graph.add("Less", positions, graph.double(0)), graph.double(np.nan), positions)


def add_number_output(graph: Graph, name: str, numbers: str, is_refused: str) -> None:
    """Make `numbers`, double [rows, 1], an output [rows] that is NaN for refused rows."""
    numbers = graph.add("Where", is_refused, graph.double(np.nan), numbers)
    graph.output(name, graph.add("Reshape", numbers, graph.int64([-1])), TensorProto.DOUBLE, ["rows"])


def add_class_outputs(graph: Graph, classes: Sequence[str], logits: str, is_refused: str) -> None:
    """Add the outputs `label` and `probabilities` for `logits`, double [rows, classes]."""
    positions = graph.add("ArgMax", logits, axis=1, keepdims=1)
    positions = graph.add("Where", is_refused, graph.int64(-1), positions)  # No class has it, so the label is empty.
    labels = graph.add(
        "LabelEncoder",
        graph.add("Reshape", positions, graph.int64([-1])),
        domain=ML_DOMAIN,
        keys_int64s=list(range(len(classes))),
        values_strings=list(classes),
        default_string="",
    )
    graph.output("label", labels, TensorProto.STRING, ["rows"])
    probabilities = graph.add("Where", is_refused, graph.double(np.nan), graph.add("Softmax", logits, axis=1))
    graph.output("probabilities", probabilities, TensorProto.DOUBLE, ["rows", len(classes)])


def _read_number(graph: Graph, name: str, terms: ColumnTerms) -> tuple[str, list[str]]:
    """Return a column's numbers, and flags of the rows that its terms refuse."""
    values = graph.input(name, TensorProto.DOUBLE, _description(terms))
    for code in terms.missing_codes or ():
        with suppress(ValueError):  # A code that is no number cannot be passed as a double.
            is_code = graph.add("Equal", values, graph.double(float(code)))
            values = graph.add("Where", is_code, graph.double(np.nan), values)
    refusals = [graph.add("IsNaN", values)] if terms.missing == "refuse" else []
    # Where the terms allow numbers outside the range, only infinite ones are refused.
    low, high = (-np.finfo(float).max, np.finfo(float).max) if terms.outside else (terms.low, terms.high)
    refusals.append(graph.add("Less", values, graph.double(low)))
    refusals.append(graph.add("Greater", values, graph.double(high)))
    return values, refusals


def _read_category(graph: Graph, name: str, terms: ColumnTerms) -> tuple[str, list[str]]:
    """Return the codes of a column's texts, and flags of the rows that its terms refuse."""
    cells = graph.input(name, TensorProto.STRING, _description(terms))
    # `_matching_key` needs positive keys, and gives 0 if no pattern matches. `UNKNOWN_CODE` is the lowest code, so the
    # key of a code is its distance from that one.
    patterns = {code - UNKNOWN_CODE: pattern for code, pattern in code_patterns(terms).items()}
    keys = _matching_key(graph, cells, patterns)
    is_unlisted = graph.add("Equal", keys, graph.int64(0))
    code_of_other = len(terms.values or ())
    unlisted_code = code_of_other if terms.other else UNKNOWN_CODE
    codes = graph.add("Add", keys, graph.int64(UNKNOWN_CODE))
    codes = graph.add("Where", is_unlisted, graph.int64(unlisted_code), codes)
    lowest_allowed = MISSING_CODE if terms.missing == "zero" else 0
    return codes, [graph.add("Less", codes, graph.int64(lowest_allowed))]


def _matching_key(graph: Graph, cells: str, patterns: Mapping[int, str]) -> str:
    """Return the key of the one pattern that each cell matches, or 0, as int64 [rows, 1].

    The key is found bit by bit: a bit is set if the cell matches any pattern whose key has it. So n patterns need
    log n passes over the cells, and not n.
    """
    zero = graph.int64(0)
    keys = zero
    for place in range(max(patterns).bit_length()):
        bit = 1 << place
        with_bit = [pattern for key, pattern in patterns.items() if key & bit]
        matches = [
            graph.add("RegexFullMatch", cells, pattern="|".join(with_bit[start : start + MAX_ALTERNATIVES]))
            for start in range(0, len(with_bit), MAX_ALTERNATIVES)
        ]
        if matches:
            keys = graph.add("Add", keys, graph.add("Where", graph.fold("Or", matches), graph.int64(bit), zero))
    return keys


def _description(terms: ColumnTerms) -> str:
    """Describe a column for whoever writes the service."""
    if terms.kind == "number":
        allowed = [f"from {terms.low:.15g} to {terms.high:.15g}"]
    else:
        allowed = [f"one of {', '.join(terms.values or ())}"]
        if terms.other:
            allowed.append("another text")
    if terms.missing != "refuse":
        allowed.append("NaN" if terms.kind == "number" else "empty")
    return ", or ".join(allowed)
