"""What tables and figures read of a run. `Run` shows itself with them, so they cannot depend on that class."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from p2pfl.core.metrics import Mode
from p2pfl.lab.settings.scenario import Scenario

if TYPE_CHECKING:
    import pandas as pd


class Results(Protocol):
    """The settings and results of a simulated run. `p2pfl.lab.results.runs.Run` describes each attribute."""

    @property
    def scenario(self) -> Scenario:
        """Its settings."""

    @property
    def summary(self) -> Mapping[str, Any]:
        """Its final figures."""

    @property
    def frame(self) -> pd.DataFrame:
        """A row for each seed and round."""

    @property
    def evaluated(self) -> pd.DataFrame:
        """The rows of `frame` in which models were evaluated."""

    @property
    def peers(self) -> pd.DataFrame:
        """A row for each seed, evaluated round and peer."""

    @property
    def path(self) -> Path | None:
        """Its folder, if it has one."""

    @property
    def metric(self) -> str:
        """The metric that figures show."""

    def less_is_better(self, metric: str) -> bool:
        """Return whether lower values of a metric are better."""

    def with_mode(self, metric: str, mode: Mode) -> Results:
        """Return this run with a metric that is best when low or high."""
