"""Writes the model of a study as ONNX, with the inputs and outputs of `onnx_model.py`. Needs the extra `onnx`."""

from collections.abc import Mapping
from functools import partial, reduce
from typing import Any

import numpy as np
from onnx import TensorProto

from p2pfl.models.onnx_graph import Graph, add_cells
from p2pfl.studies.boosting.forest import Forest
from p2pfl.studies.fitted import Additive, Fitted, Part
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.table import own_terms

DOUBLE = TensorProto.DOUBLE


def study_onnx(fitted: Fitted, options: ReadOptions) -> bytes:
    """Return the content of the file. A scorecard has the further output `points`, double [rows]."""
    about, body = fitted.about, fitted.body
    graph = Graph([*about.columns])
    number, add = partial(graph.constant, kind=np.float64), graph.add
    x, is_refused = add_cells(graph, {name: own_terms(name, terms, options) for name, terms in about.columns.items()})
    for name in (name for name, terms in about.columns.items() if terms.values):
        codes = add("Cast", x[name], to=DOUBLE)
        x[name] = add("Where", add("Less", codes, number(0)), number(np.nan), codes)
    points = None
    if isinstance(body, Forest):
        margins = _forest(graph, body, x)
    else:
        products = [reduce(partial(add, "Mul"), (_part(graph, each, x) for each in term.parts)) for term in body.terms]
        table = add("Concat", *products, axis=1)
        margins = add(
            "Add", add("MatMul", table, number([[t.coefficient] for t in body.terms])), number(body.intercept)
        )
        if about.kind == "scorecard":
            points = add("MatMul", table, number([[term.points or 0] for term in body.terms]))
        is_refused = reduce(partial(add, "Or"), _problems(graph, body, x, margins), is_refused)
    flat = graph.constant([-1], np.int64)

    def output(name: str, values: str) -> None:
        graph.output(name, add("Reshape", add("Where", is_refused, number(np.nan), values), flat), DOUBLE, ["rows"])

    if not about.classes:
        output("prediction", add("Exp", margins) if isinstance(body, Additive) and body.link == "log" else margins)
    else:
        logits = add("Mul", margins, number([[0, 1]])) if len(about.classes) == 2 else margins
        places = add("Where", is_refused, graph.constant(-1, np.int64), add("ArgMax", logits, axis=1, keepdims=1))
        labels = add(
            "LabelEncoder", add("Reshape", places, flat), domain="ai.onnx.ml",
            keys_int64s=[*range(len(about.classes))], values_strings=[*about.classes], default_string="",
        )  # fmt: skip
        graph.output("label", labels, TensorProto.STRING, ["rows"])
        shares = add("Where", is_refused, number(np.nan), add("Softmax", logits, axis=1))
        graph.output("probabilities", shares, DOUBLE, ["rows", len(about.classes)])
    if points is not None:
        output("points", points)
    return graph.saved({"study": about.kind, "target": about.target.column, "function": about.target.function})


def _part(graph: Graph, part: Part, x: Mapping[str, str]) -> str:
    number, add, values = partial(graph.constant, kind=np.float64), graph.add, x[part.column]
    if part.ranges is not None:
        inside = [
            add("And", add("GreaterOrEqual", values, number(a)), add("Less", values, number(b))) for a, b in part.ranges
        ]
        return add("Cast", reduce(partial(add, "Or"), inside + [add("IsNaN", values)] * part.missing), to=DOUBLE)
    if part.function in ("log", "log1p"):
        return add("Log", add("Add", values, number(1)) if part.function == "log1p" else values)
    if part.function == "sqrt":
        return add("Sqrt", values)
    return add("Pow", values, number(int(part.function[1]))) if part.function else values


def _problems(graph: Graph, body: Additive, x: Mapping[str, str], margins: str) -> list[str]:
    """Return flags of the rows without a prediction, as `Additive.problems` finds them."""
    flags = [graph.add("IsNaN", graph.add("Sub", margins, margins))]  # which is also true where it is infinite
    flags += [graph.add("IsNaN", each) for each in x.values() if not body.takes_missing]
    return flags + [graph.add("Cast", _part(graph, each, x), to=TensorProto.BOOL) for each in body.unknown]


def _forest(graph: Graph, forest: Forest, x: Mapping[str, str]) -> str:
    nodes: list[tuple[Any, ...]] = []
    leaves: list[tuple[Any, ...]] = []
    for number, tree in enumerate(forest.trees):
        for at, node in enumerate(tree):
            where = number, at, node.column, float(node.cut)
            if node.left < 0:
                nodes.append((*where, "LEAF", 0, 0, 0))
                leaves.append((number, at, number % forest.width, float(node.value)))
            elif forest.categories[node.column]:  # The one level goes right.
                nodes.append((*where, "BRANCH_EQ", node.left + 1, node.left, int(not node.missing_left)))
            else:
                nodes.append((*where, "BRANCH_LT", node.left, node.left + 1, int(node.missing_left)))
    keys = (
        "treeids",
        "nodeids",
        "featureids",
        "values",
        "modes",
        "truenodeids",
        "falsenodeids",
        "missing_value_tracks_true",
    )
    lists = {f"nodes_{key}": each for key, each in zip(keys, zip(*nodes, strict=True), strict=True)}
    keys_of_leaves = "treeids", "nodeids", "ids", "weights"
    lists |= {f"target_{key}": each for key, each in zip(keys_of_leaves, zip(*leaves, strict=True), strict=True)}
    inputs = graph.add("Cast", graph.add("Concat", *(x[name] for name in forest.names), axis=1), to=TensorProto.FLOAT)
    sums = graph.add("TreeEnsembleRegressor", inputs, domain="ai.onnx.ml", n_targets=forest.width, **lists)
    return graph.add("Add", graph.add("Cast", sums, to=DOUBLE), graph.constant(forest.start, np.float64))
