"""The output of `p2pfl evaluate`: figures, confusion matrix, calibration and gains."""

from collections.abc import Iterator, Mapping

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from p2pfl.core.text import printable
from p2pfl.learning.evaluation import Evaluation
from p2pfl.models.probabilities import auc_difference, bands, brier
from p2pfl.models.quality import Measured

NORMAL_95 = 1.96
"""Standard errors on both sides of a 95% interval."""


def render_quality(measured: Measured) -> Group:
    """Return the figures, and for a classifier the confusion matrix, for a terminal."""
    values = measured.evaluation
    title = f"{measured.member}'s model on {measured.examples or 'its'} {printable(measured.source)}:"
    if not isinstance(values, Evaluation):
        return Group(Text(title), Text(_figures(values)), *_comparison(measured))
    table = _table("", *map(printable, measured.classes))
    for name, row in zip(measured.classes, values.confusion, strict=True):
        table.add_row(Text(printable(name)), *(str(count) if count else "·" for count in row))
    matrix = "confusion matrix (rows: true class, columns: predicted class):"
    return Group(
        Text(title), Text(_figures(values)), *_comparison(measured), Text(), Text(matrix), table, *_bands(measured)
    )


def _figures(values: Evaluation | Mapping[str, float]) -> str:
    if isinstance(values, Evaluation):
        further = (f"  {name} {value:.4g}" for name, value in values.further.items() if name not in {"auc", "ks"})
        return f"accuracy {values.accuracy:.4f}  AUC {values.auc:.4f}  KS {values.ks:.4f}" + "".join(further)
    return "  ".join(f"{name} {value:.4g}" for name, value in values.items())


def _comparison(measured: Measured) -> Iterator[Text]:
    """Compare with the model that the member trained alone."""
    if measured.alone is None:
        return
    yield Text(f"{_figures(measured.alone.evaluation)}  trained alone")
    first, second, positive = measured.model.scores, measured.alone.scores, measured.positive
    if first is None or second is None or positive is None or positive.all() or not positive.any():
        return
    gap, error = auc_difference(first, second, positive)
    low, high = gap - NORMAL_95 * error, gap + NORMAL_95 * error
    yield Text(f"AUC gained with the others: {gap:+.4f} (95% interval {low:+.4f} to {high:+.4f})")


def _bands(measured: Measured) -> Iterator[RenderableType]:
    """Show calibration and gains in one table: both are about groups of examples with similar probabilities."""
    scores, positive = measured.model.scores, measured.positive
    if scores is None or positive is None or not positive.any():
        return
    name = printable(measured.classes[1])
    yield Text()
    yield Text(f"p({name}), from the highest to the lowest; Brier score {brier(scores, positive):.4f}:")
    table = _table("examples", "predicted", "observed", "found so far", "lift")
    for band in bands(scores, positive):
        shares = (f"{100 * share:.1f}%" for share in (band.predicted, band.observed, band.found))
        table.add_row(str(band.examples), *shares, f"{band.lift:.2f}")
    yield table


def _table(first: str, *others: str) -> Table:
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column(Text(first), justify="left" if not first else "right")
    for name in others:
        table.add_column(Text(name), justify="right")
    return table
