"""The metrics on which a member's check of a training's result rests. They never leave the member.

They have a file of their own, because the trace loses its beginning.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from p2pfl.core.metric_kinds import modes_of
from p2pfl.core.metrics import Mode
from p2pfl.node.disk.script_notes import LateMetrics, read_note
from p2pfl.node.disk.store import make_folder, replace_durably

FIGURES_FILE = "own-metrics.json"
"""In the run folder."""


@dataclass(frozen=True)
class OwnFigures:
    """Metrics on this member's held-out data. Those of a model that was not evaluated are empty.

    Attributes:
        modes: the directions of those that may decide, the main one's first.
        initial, last: those of the initial model, and of the model with which the run has ended.
        best: those of the best global model, unless that is untrained.
        best_rounds: after how many rounds that was the average; None if it is of an earlier job or version.
        lowest_loss: of all global models that were judged.
        lowest: each metric's least value in those. Of earlier jobs, only values of 0 or less count.
        origin: in a continued training, those of the untrained model with which the first job of its line began.
        continues: whether the initial model is an earlier training's result.
        is_clear: for a task, whether the losses of single rows reject the last model beside the best one.
        has_false_bias: for a task, whether they show that its outputs are all shifted, which hides from an AUC.
        is_judged: False in a run that has ended under 0.11.0 or earlier, which noted only `initial` and `last`.
    """

    modes: dict[str, Mode] = field(default_factory=dict)
    initial: dict[str, float] = field(default_factory=dict)
    last: dict[str, float] = field(default_factory=dict)
    best: dict[str, float] = field(default_factory=dict)
    best_rounds: int | None = None
    lowest_loss: float | None = None
    lowest: dict[str, float] = field(default_factory=dict)
    origin: dict[str, float] = field(default_factory=dict)
    continues: bool = False
    is_clear: bool | None = None
    has_false_bias: bool = False
    is_judged: bool = False

    @property
    def untrained(self) -> dict[str, float]:
        """`initial`, unless the training continues another."""
        return {} if self.continues else self.initial

    @property
    def start(self) -> dict[str, float]:
        """`initial`, if the training continues another."""
        return self.initial if self.continues else {}


def read_figures(run: Path) -> OwnFigures:
    """Return the figures in a run folder; empty ones if the file is missing or damaged."""
    figures = OwnFigures()
    with suppress(OSError, ValueError, TypeError):
        stored = json.loads((run / FIGURES_FILE).read_bytes())
        figures = OwnFigures(**stored)
        if "lowest" not in stored:  # Up to 0.12.0, only the first decided, and the rest had names such as `kl_loss`.
            first = dict(list(figures.modes.items())[:1])
            figures = replace(figures, modes=first | modes_of(figures.modes.keys() - first.keys()))
    with suppress(OSError, ValueError, TypeError, KeyError):  # 0.11.0 and earlier have noted this in another file.
        figures = replace(figures, continues=json.loads((run / "losses.json").read_bytes())["continues"])
    if not figures.last and (late := read_note(run, LateMetrics)):
        figures = replace(figures, last=late.metrics)
    return figures


def note_figures(run: Path, **changes: Any) -> OwnFigures:
    """Change some of the figures durably, and return all. Raises `StoreFailed`."""
    figures = replace(read_figures(run), **changes)
    make_folder(run)
    replace_durably(run / FIGURES_FILE, [json.dumps(asdict(figures)).encode()])
    return figures
