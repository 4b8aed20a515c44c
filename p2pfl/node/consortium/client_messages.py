"""Chooses the lines that `p2pfl.Consortium` shows to a notebook or a program about a job.

These are what the check of the member's data has found before an approval, the progress while the caller waits, and why
a job has no result. The caller passes a function `tell`, which shows a line. `client.py` uses this file.
"""

import warnings
from collections.abc import Callable
from typing import Any

from p2pfl.core.text import printable
from p2pfl.node.consortium.approval_check import Confirm
from p2pfl.node.consortium.views import SHORT, JobView
from p2pfl.node.jobs.kind_inputs import OwnJob
from p2pfl.node.jobs.kind_outputs import Checked

PROGRESS_SECONDS = 5.0
"""The shortest time between two lines of `JobHandle.wait` about the same step."""
Tell = Callable[[str], None]
"""Shows a line to the user, as `print` does."""


def silently(_: str) -> None:
    """Print nothing."""


def confirm_without_asking(tell: Tell) -> Confirm:
    """Return the default for `confirm`, which shows the notes and warnings from the check of this member's data.

    If the caller gave no `tell`, warnings are shown as Python's warnings.
    """

    def confirm(_: OwnJob[Any], checked: Checked) -> None:
        for line in checked.notes:
            tell(line)
        for line in checked.warnings:
            if tell is silently:
                warnings.warn(printable(line), stacklevel=4)
            else:
                tell(f"warning: {line}")

    return confirm


def why_no_result(view: JobView) -> str:
    """Return a line about a job that has ended without a result: its state, and the reasons that are known."""
    refusals = [f"{name}: {reason}" if reason else f"by {name}" for name, reason in view.refused.items()]
    reasons = [view.problem] if view.problem else refusals
    if causes := view.why_ended():
        reasons.append(causes)
    message = f"job {view.id[:SHORT]} has no result: {view.state}"
    return f"{message} ({'; '.join(reasons)})" if reasons else message


class ProgressFilter:
    """Chooses the lines that `JobHandle.wait` shows: each new phase at once, and progress within it now and then."""

    def __init__(self) -> None:
        self._shown_phase = ""
        self._shown_status = ""
        self._shown_at = 0.0

    def lets_pass(self, phase: str, status: str, now: float) -> bool:
        """Return whether to show this status. If so, remember it as the last one shown."""
        is_progress_due = status != self._shown_status and now - self._shown_at > PROGRESS_SECONDS
        if phase == self._shown_phase and not is_progress_due:
            return False
        self._shown_phase = phase
        self._shown_status = status
        self._shown_at = now
        return True
