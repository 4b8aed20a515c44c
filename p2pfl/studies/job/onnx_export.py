"""Writes the model of a study as ONNX. Needs the extra `onnx`.

The graph repeats what `p2pfl.studies.models.fitted` computes in numpy. A model first gives each row its *margins*: the
scores before they become probabilities or counts. They are sums over the trees of a `Forest`, or over the terms of an
`Additive` model. A term is a coefficient times a product of `Part`s, each of which is a function of one column.

Every `str` that stands for a tensor here is the name of a value in the graph. `onnx_graph.py` describes the inputs and
outputs. A scorecard has the further output `points`, double [rows]. The tensor `is_refused`, bool [rows, 1], marks the
rows that get no prediction, such as those with a value that the model does not accept.
"""

from collections.abc import Mapping

import numpy as np
from onnx import TensorProto

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trees.forest import Forest
from p2pfl.models.forest_onnx import forest_margins
from p2pfl.models.onnx_graph import Graph, add_cells, add_class_outputs, add_number_output, codes_as_numbers
from p2pfl.studies.models.additive import Additive, Part, Spline
from p2pfl.studies.models.class_model import ClassModel
from p2pfl.studies.models.fitted import Fitted
from p2pfl.tables.read_options import ReadOptions

Columns = Mapping[str, str]
"""For each column, the name of its values in the graph: double [rows, 1], NaN where missing."""


def study_onnx(fitted: Fitted, options: ReadOptions) -> bytes:
    """Return the content of the file. `options` say which further codes for missing values the member's files have."""
    about = fitted.about  # the model's columns, target and classes
    body = fitted.body  # its trees or coefficients
    if isinstance(body, ClassModel):
        raise InvalidConfig("a multinomial or ordinal model cannot be written as ONNX; write it as .json")
    graph = Graph(list(about.columns))
    columns, is_refused = add_cells(graph, about.columns, options)
    for name, terms in about.columns.items():
        if terms.values:  # Only a category lists its values.
            columns[name] = codes_as_numbers(graph, columns[name])

    points = None
    if isinstance(body, Forest):
        margins = forest_margins(graph, body, graph.add("Concat", *(columns[name] for name in body.names), axis=1))
    else:
        products = _products(graph, body, columns)
        coefficients = graph.double([[term.coefficient] for term in body.terms])
        margins = graph.add("Add", graph.add("MatMul", products, coefficients), graph.double(body.intercept))
        if about.kind == "scorecard":
            points = graph.add("MatMul", products, graph.double([[term.points or 0] for term in body.terms]))
        is_refused = graph.fold("Or", [is_refused, *_refusals(graph, body, columns, margins)])

    _add_prediction(graph, fitted, margins, is_refused)
    if points is not None:
        add_number_output(graph, "points", points, is_refused)
    return graph.saved({"study": about.kind, "target": about.target.column, "function": about.target.function})


def _add_prediction(graph: Graph, fitted: Fitted, margins: str, is_refused: str) -> None:
    """Add the outputs that follow from the margins: labels and probabilities, or a number."""
    classes = fitted.about.classes
    if len(classes) == 2:  # The one margin is the log-odds of class 1, so class 0 has the logit 0.
        add_class_outputs(graph, classes, graph.add("Mul", margins, graph.double([[0, 1]])), is_refused)
    elif classes:
        add_class_outputs(graph, classes, margins, is_refused)
    elif isinstance(fitted.body, Additive) and fitted.body.link == "log":
        add_number_output(graph, "prediction", graph.add("Exp", margins), is_refused)
    else:
        add_number_output(graph, "prediction", margins, is_refused)


def _products(graph: Graph, body: Additive, columns: Columns) -> str:
    """Return the product of the parts of each term, double [rows, terms]."""
    products = [graph.fold("Mul", [_part(graph, part, columns) for part in term.parts]) for term in body.terms]
    return graph.add("Concat", *products, axis=1)


def _part(graph: Graph, part: Part, columns: Columns) -> str:
    """Return a part's function of its column, double [rows, 1]. For a bin, it is 1 in the bin's ranges, else 0."""
    values = columns[part.column]
    if part.ranges is not None:
        flags = []
        for low, high in part.ranges:
            reaches_low = graph.add("GreaterOrEqual", values, graph.double(low))
            flags.append(graph.add("And", reaches_low, graph.add("Less", values, graph.double(high))))
        if part.missing:
            flags.append(graph.add("IsNaN", values))
        return graph.add("Cast", graph.fold("Or", flags), to=TensorProto.DOUBLE)
    if part.spline:
        return _spline(graph, part.spline, values)
    if part.function == "log":
        return graph.add("Log", values)
    if part.function == "log1p":
        return graph.add("Log", graph.add("Add", values, graph.double(1)))
    if part.function == "sqrt":
        return graph.add("Sqrt", values)
    if part.function.startswith("^"):
        return graph.add("Pow", values, graph.double(int(part.function[1:])))
    return values


def _spline(graph: Graph, spline: Spline, values: str) -> str:
    """Return a spline of the values, double [rows, 1]. Its knots divide it into pieces, each with a polynomial."""
    is_reached = graph.add("GreaterOrEqual", values, graph.double([spline.knots]))  # [rows, knots]
    piece = graph.add("ReduceSum", graph.add("Cast", is_reached, to=TensorProto.INT64), graph.int64([1]))
    offset = graph.add("Sub", values, graph.add("Gather", graph.double(spline.origins), piece))
    by_power = np.array(spline.pieces).T  # [powers, pieces], the constant first
    coefficients = [graph.add("Gather", graph.double(of_power), piece) for of_power in by_power]
    total = coefficients.pop()
    for coefficient in reversed(coefficients):  # Horner's rule
        total = graph.add("Add", graph.add("Mul", total, offset), coefficient)
    return total


def _refusals(graph: Graph, body: Additive, columns: Columns, margins: str) -> list[str]:
    """Return a tensor of flags for each reason why a row has no prediction, as in `Additive.problems`."""
    flags = [graph.add("IsNaN", graph.add("Sub", margins, margins))]  # x - x is NaN also where x is infinite.
    if not body.takes_missing:
        flags += [graph.add("IsNaN", values) for values in columns.values()]
    # Each part in `unknown` is 1 for a level that no training row had.
    flags += [graph.add("Cast", _part(graph, part, columns), to=TensorProto.BOOL) for part in body.unknown]
    return flags
