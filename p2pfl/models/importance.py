"""How much a model of tables needs each column: by permutation (Breiman 2001, "Random Forests", section 10)."""

import math
import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from rich.console import Group
from rich.table import Table
from rich.text import Text

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable
from p2pfl.learning.evaluation import forward
from p2pfl.learning.task import Examples, blame
from p2pfl.models.quality import examples_of
from p2pfl.report.trained_model import TrainedModel, open_model
from p2pfl.tables.input_layout import places_of

SHUFFLES = 5
"""How often each column is shuffled, as in scikit-learn."""
MAX_ROWS = 10_000
"""The most rows that are used, so that wide tables take minutes and not hours."""
SEED = 0


@dataclass(frozen=True)
class Importance:
    """A column, how much the metric falls without it, and the standard deviation of that over the shuffles."""

    column: str
    drop: float
    deviation: float


@dataclass(frozen=True)
class Importances:
    """The importance of all columns, the greatest first.

    Attributes:
        member: whose model it is.
        metric: the name of the metric.
        value: its value with all columns.
        rows: the number of rows that were used.
        columns: the columns.
        left_out: how many rows could not be used, by the reason.
        notes: how the file was read, where that is not plain, one line each.
    """

    member: str
    metric: str
    value: float
    rows: int
    columns: tuple[Importance, ...]
    left_out: Mapping[str, int]
    notes: tuple[str, ...]


def importance_of(path: Path, member: str | None, data: Path | None, watch: Callable[[int, int], None]) -> Importances:
    """Measure how much a run's model needs each column, on held-out examples or on the rows of a file.

    Args:
        path: the folder of a run, or of a member.
        member: whose model; by default that of the first that finished.
        data: a table with the target; by default the member's held-out examples are used.
        watch: is called with the number of columns that are done, and of all.

    Raises:
        InvalidConfig: there is no such run or model, the model does not read a table, or the data cannot be used.
    """
    trained = open_model(path, member)
    if trained.table is None:
        raise InvalidConfig(f"{path}: this task reads no table, so it has no columns")
    file = examples_of(trained, data)
    examples = file.examples
    random = torch.Generator().manual_seed(SEED)
    chosen = torch.randperm(len(examples), generator=random)[:MAX_ROWS]
    examples = Examples(examples.inputs[chosen], examples.targets[chosen])
    metric, value = _metric(trained, examples)
    if math.isnan(value):
        raise InvalidConfig(
            f"{data or path}: the rows have no {metric}, because all have the same target; name a file with others, too"
        )
    found = []
    places = places_of(trained.table)
    inputs = examples.inputs.clone()
    for number, (name, each) in enumerate(places.items()):
        columns = torch.from_numpy(each)
        drops = []
        for _ in range(SHUFFLES):
            order = torch.randperm(len(examples), generator=random)
            inputs[:, columns] = examples.inputs[order[:, None], columns]
            drops.append(value - _metric(trained, Examples(inputs, examples.targets))[1])
        inputs[:, columns] = examples.inputs[:, columns]
        found.append(Importance(name, statistics.fmean(drops), statistics.stdev(drops)))
        watch(number + 1, len(places))
    found.sort(key=lambda each: -each.drop)
    return Importances(trained.peer.name, metric, value, len(examples), tuple(found), file.left_out, file.notes)


def _metric(trained: TrainedModel, examples: Examples) -> tuple[str, float]:
    """Return the task's first metric: AUC, accuracy, or R^2 for numbers."""
    with blame(trained.task, "metrics"):
        return next(iter(trained.task.metrics(forward(trained.model, examples.inputs), examples.targets).items()))


def render_importances(found: Importances) -> Group:
    """Return a table for a terminal."""
    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    table.add_column("column")
    table.add_column(f"{found.metric} lost", justify="right")
    table.add_column("+-", justify="right")
    for each in found.columns:
        table.add_row(Text(printable(each.column)), f"{each.drop:.4f}", f"{each.deviation:.4f}")
    head = f"{found.member}'s model on {found.rows} rows: {found.metric} {found.value:.4f}. Without one column:"
    return Group(Text(head), table)
