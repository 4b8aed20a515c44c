"""Turns a training's events into the step that `p2pfl jobs`, `p2pfl status` and the web UI show for its job."""

import time

from p2pfl.core.trace import Event, State
from p2pfl.node.jobs import kind
from p2pfl.node.monitoring.status_file import Progress, fold


class JobSteps:
    """Calls `show` with each new step of a training of so many `rounds`."""

    def __init__(self, show: kind.Progress, rounds: int) -> None:
        self._show = show
        self._rounds = rounds
        self._progress = Progress(written_at=0.0, started_at=0.0)
        self._shown: tuple[str, int, int] | None = None

    def note(self, event: Event) -> None:
        self._progress = fold(self._progress, event, time.time())
        if (step := self._step()) != self._shown:
            self._shown = step
            self._show(*step)

    def _step(self) -> tuple[str, int, int]:
        progress = self._progress
        if wait := progress.wait_text():
            return wait, 0, 0
        if progress.state in (State.STARTING, State.LINKING):
            return "connecting", 0, 0
        if not self._rounds:
            return "evaluating", 0, 0
        if progress.rounds > self._rounds:
            return "averaging without training", 0, 0
        return "training", progress.rounds, self._rounds
