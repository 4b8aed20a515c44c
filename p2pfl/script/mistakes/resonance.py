"""Notices an outer momentum beside the momentum of a torch or Keras optimizer, in rounds too short for both."""

from typing import Any

from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import counted
from p2pfl.script.mistakes.samples import step_counter
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Weights
from p2pfl.script.warning import Mistake

RESONATES = Mistake(
    "momentum-resonates",
    "the outer momentum of {algorithm} adds to the momentum of {optimizer}, and with only {steps} in a round, "
    "training can swing or diverge",
    "run the trial or propose the job with --set {change}, or with rounds of at least {safe} steps",
)
SHORT_ROUND = 15
"""After fewer steps, over a fifth of an optimizer's momentum of 0.9 is still that of the last round."""
SAFE_STEPS = 20
"""From so many steps in a round, an outer momentum is advised."""


def without_outer_momentum(training: TrainingTerms) -> str:
    """Return the setting that turns the job's outer momentum off; empty if it has none."""
    option = training.traits.momentum_option
    is_on = option and (training.options or {}).get(option, training.traits.has_global_momentum)
    return f"training.options.{option}=0" if is_on else ""


def uses_momentum(optimizer: Any) -> bool:
    """Return whether one of torch's optimizers has a momentum."""
    return any(group.get("momentum") or group.get("betas", (0,))[0] for group in optimizer.param_groups)


class ResonanceWatch:
    """Counts the steps of one round, from now on."""

    def __init__(self, weights: Weights, training: TrainingTerms) -> None:
        self._weights = weights
        self._training = training
        self._before = {id(optimizer): steps for optimizer, steps in self._with_momentum()}

    def end_round(self) -> Mistake | None:
        for optimizer, total in self._with_momentum():
            # An optimizer that is made anew for each round carries no momentum over.
            if 0 < (steps := total - self._before.get(id(optimizer), total)) < SHORT_ROUND:
                return RESONATES.format(
                    algorithm=self._training.traits.name,
                    optimizer=type(optimizer).__name__,
                    steps=counted(steps, "step"),
                    change=without_outer_momentum(self._training),
                    safe=SAFE_STEPS,
                )
        return None

    def _with_momentum(self) -> list[tuple[Any, int]]:
        """Return the optimizers that have a momentum, each with its steps so far."""
        model = self._weights.model
        if not is_torch_model(model):
            optimizer = getattr(model, "optimizer", None)
            has_momentum = getattr(optimizer, "momentum", 0) or getattr(optimizer, "beta_1", 0)
            return [(optimizer, step_counter(model, ()))] if has_momentum else []
        from p2pfl.script.optimizers.state import optimizers_of, steps_of  # noqa: PLC0415 - imports torch

        return [
            (optimizer, steps_of(optimizer))
            for optimizer in optimizers_of(model, self._weights.keep)
            if uses_momentum(optimizer)
        ]
