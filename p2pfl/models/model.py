"""`Model`: what the commands ask of any model. A `TableModel` becomes one through `TableModelAdapter`."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from p2pfl.models.importance import Importances, importance_of
from p2pfl.models.predictions import Predictions, PredictOptions, predict_file
from p2pfl.models.quality import Measured, measure
from p2pfl.models.table_model import TableModel


class Model(Protocol):
    """A model of any kind. What it cannot do, it refuses with an `InvalidConfig` of one line."""

    def predict(self, file: Path, options: PredictOptions) -> Predictions:
        """Score the rows of a file."""

    def evaluate(self, file: Path | None) -> Measured:
        """Measure the model on a table with the target; without one, on the owner's held-out rows."""

    def importance(self, file: Path | None, watch: Callable[[int, int], None]) -> Importances:
        """Measure how much the model needs each column. `watch` gets the number of columns done, and of all."""

    def export(self, path: Path) -> list[str]:
        """Write the model for other programs, and return lines to print."""


@dataclass(frozen=True)
class TableModelAdapter:
    """Offers a `TableModel` as a `Model`. `warning` is a line for whoever uses it; empty if there is none."""

    model: TableModel
    warning: str = ""

    def predict(self, file: Path, options: PredictOptions) -> Predictions:
        """See `Model`."""
        return predict_file(self.model, file, options)

    def evaluate(self, file: Path | None) -> Measured:
        """See `Model`."""
        return measure(self.model, file)

    def importance(self, file: Path | None, watch: Callable[[int, int], None]) -> Importances:
        """See `Model`."""
        return importance_of(self.model, file, watch)

    def export(self, path: Path) -> list[str]:
        """See `Model`."""
        return self.model.export(path)
