"""The peer's part of DP-SGD in a script: it admits only scripts with `federation.private`, and pays for their steps.

Each request to train is paid before it is sent, also one that repeats a round. A script that has got a request may
have computed its steps, whether or not it answers.
"""

from collections.abc import Callable
from dataclasses import replace

from p2pfl.core.charter import Charter
from p2pfl.core.errors import LocalError
from p2pfl.core.ids import Round
from p2pfl.node.jobs.training.script.messages import Train, Unit

NOT_PRIVATE = (
    "this job has DP-SGD; before the loop write private = federation.private(dataset, loss=...), and in each round "
    "`for _ in private: optimizer.step()`; a trainer needs only p2pfl's callback"
)
NO_STEPS = "the round has made no private step, so nothing is sent; in each, write `for _ in private: optimizer.step()`"
SPENT = (
    "the privacy budget for examples is spent, because rounds that were repeated after a restart count twice: this "
    "member makes no more local steps, and averages what the others learn"
)


class BudgetSpent(Exception):
    """The job's epsilon pays for no further round."""


def unit_fault(given: Unit | None, required: Unit | None) -> str:
    """Return why a script that samples `given` cannot train with DP-SGD; empty if it can."""
    if given is None:
        return NOT_PRIVATE
    if required in (None, given):
        return ""
    if required == "person":
        return (
            "this job protects persons at this member; give federation.private or the callback persons=, one id a row"
        )
    return "this job has begun to protect single rows, and cannot change to persons; remove persons="


class ScriptAccount:
    """Stands between a peer and its scripts in a job with DP-SGD.

    Attributes:
        unit: what scripts must sample; None until the first one chooses.
        hides_count: whether the number of rows may change nothing that others see, such as a refusal.
        is_count_new: whether this run of the peer has drawn the noisy count, from its first script's rows.
    """

    def __init__(self, charter: Charter, unit: Unit | None) -> None:
        self.unit = unit
        self.hides_count = charter.hides_examples
        self.is_count_new = False
        self._scripts = 0
        self._steps = charter.training.local_steps
        self._count: int | None = None
        self._pay: Callable[[Round], bool] | None = None

    def admit(self, unit: Unit | None) -> None:
        """Note that a script has connected, which samples this unit."""
        self.unit = unit
        self._scripts += 1

    def open(self, count: int | None, pay: Callable[[Round], bool]) -> None:
        """Take the stored noisy count, and the function that records a round's steps if the budget allows them."""
        self._count = count
        self._pay = pay

    def paid(self, request: Train) -> Train:
        """Record a round's steps on the disk, and return the request that allows them. Raises `BudgetSpent`."""
        if self._pay is None:
            raise LocalError("a script's private steps can only be paid by a running peer")
        if not self._pay(Round(request.round)):
            raise BudgetSpent
        is_count_new = self.is_count_new and self._scripts == 1
        return replace(request, paid_steps=self._steps, noisy_count=self._count, is_count_new=is_count_new)
