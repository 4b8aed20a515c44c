"""Stops a script whose first update is far longer than any in the trial, and measures a trial's updates.

Later updates are not judged here: another member's average could be their cause.
"""

import math
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from importlib import import_module
from typing import Any

import numpy as np

from p2pfl.core.terms.hints import TrialUpdate
from p2pfl.core.text import counted, round_text
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.script.hints.source import hints_for
from p2pfl.script.links.link import Link
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.links.terms import Terms
from p2pfl.script.optimizers.round_steps import RoundSteps
from p2pfl.script.role import Role, own_role
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, warn

LONG_UPDATE = Mistake(
    "long-update",
    "the update of {round} has the length {length:.3g} after {steps}, where {source} had at most {usual:.3g}, so it "
    "would ruin the model for all, and is not sent",
    "check the learning rate, the scale of inputs and targets, and that the loss is a mean",
)
MAYBE_LONG = replace(
    LONG_UPDATE,
    problem="the update of {round} has the length {length:.3g}, where {source} had at most {usual:.3g}; unless this "
    "member makes far more steps, that can ruin the model for all",
)

Tensors = Mapping[str, RawTensor]


class FirstUpdate:
    """Watches one script's rounds up to the first that changes the model. In a trial it watches all."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._role = own_role()
        self._is_judged = False
        self._steps = RoundSteps()
        self._previous: Tensors | None = None
        """Without a peer, the model after the last round."""
        self._rate = 0.0
        self._highest_rate: float | None = None
        """The learning rate of the first step, or at the end of an earlier round."""

    @contextmanager
    def round(self, terms: Terms) -> Iterator[None]:
        """Count a round's steps, if they are needed."""
        self._steps.clear()
        with ExitStack() as hooks:
            if "torch" in sys.modules and (self._is_measured(terms) or self._hint(terms)):
                optimizers = import_module("torch.optim.optimizer")
                hooks.enter_context(optimizers.register_optimizer_step_post_hook(self._note_step))
            yield

    def check(self, terms: Terms, request: Train, answer: TrainAnswer) -> None:
        """Look at an update before it is sent. Further ranks have no tensors, and so find nothing.

        Raises:
            ScriptStopped: it is far too long.
        """
        hint = self._hint(terms)
        if not answer.tensors or (hint is None and not self._is_measured(terms)):
            return
        after = {name: tensor for name, tensor in answer.tensors.items() if _is_shared_parameter(terms, name, tensor)}
        length = _distance(request.trained_from or self._previous or self._link.initial_model(), after)
        steps = self._steps.of(answer)
        if self._role is not None and self._is_measured(terms):
            self._tell(self._role, length, steps)
            if not request.trained_from:
                self._previous = {name: replace(raw, data=raw.data.copy()) for name, raw in after.items()}
        self._is_judged |= length != 0
        if hint is None or not hint.limit(steps) < length < math.inf:  # The peer refuses what is not finite.
            return
        source = "the median site" if self._role is not None else "the job's trial"
        values = {"round": round_text(request.round), "length": length, "source": source, "usual": hint.length}
        if steps and hint.steps:
            stop(LONG_UPDATE.format(**values, steps=counted(steps, "step")))
        else:
            warn(MAYBE_LONG.format(**values))

    def _hint(self, terms: Terms) -> TrialUpdate | None:
        if self._is_judged:
            return None
        hints = hints_for(terms.charter)
        if self._role is None:
            hint = hints.update_for(terms.charter.parameters)
        else:  # A trial's file has only its own.
            hint = next(iter(hints.updates or ()), None)
        self._is_judged = hint is None
        return hint

    def _is_measured(self, terms: Terms) -> bool:
        """Return whether a trial takes the job's length from this copy. Among sites, one's mistake reaches all."""
        role = self._role
        if role is None or role.is_private or terms.charter.privacy is not None:
            return False
        return role.mode == ("local-only" if role.site else "federated")

    def _note_step(self, optimizer: Any, *_: object) -> None:
        self._steps.count(optimizer)
        if self._role is not None:
            self._rate = max(float(group.get("lr") or 0) for group in optimizer.param_groups)
            if self._highest_rate is None:
                self._highest_rate = self._rate

    def _tell(self, role: Role, length: float, steps: int) -> None:
        highest = self._highest_rate or 0.0
        role.tell("updated", length=length if math.isfinite(length) else 0, steps=steps, warms_up=self._rate > highest)
        self._highest_rate = max(highest, self._rate)


def _is_shared_parameter(terms: Terms, name: str, tensor: RawTensor) -> bool:
    return tensor.is_floating and name not in terms.buffers and not is_personal(terms.charter, name)


def _distance(before: Tensors, after: Tensors) -> float:
    """Return the L2 distance; NaN for a baseline that has shapes of its own, and so began with other weights."""
    squares = 0.0
    for name in after.keys() & before.keys():
        if before[name].shape != after[name].shape:
            return math.nan
        with np.errstate(all="ignore"):
            change = np.subtract(after[name].numbers(), before[name].numbers(), dtype=np.float32)
            squares += float(np.vdot(change, change))
    return math.sqrt(squares)
