"""Makes the private steps that the peer has paid for, and no other. Sampling, clipping and noise are those of tasks."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, cast

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, RoundFailed, problem_and_advice
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.dataset_gradients import count_units, dataset_gradients
from p2pfl.learning.dp_sgd.example_gradients import ExampleGradients
from p2pfl.learning.dp_sgd.private_layers import held_still
from p2pfl.learning.dp_sgd.steps import ExampleNoise, PrivateGradients
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.node.jobs.training.script.account import NO_STEPS
from p2pfl.node.jobs.training.script.messages import Train, Unit
from p2pfl.script.privacy.gradient_watch import GradientWatch, without_grad_scalers
from p2pfl.script.privacy.mean_outputs import ROWS, mean_outputs
from p2pfl.script.privacy.model_guard import ModelGuard
from p2pfl.script.privacy.rules import NO_DP
from p2pfl.script.privacy.trainer_loss import TrainerLoss
from p2pfl.script.role import Role, own_role
from p2pfl.script.torch_weights import TorchWeights
from p2pfl.script.warning import Mistake, warn_of_data

OUTSIDE_ROUND = "federation.private: no round is under way; iterate over it inside `for round in federation`"
BEYOND_PAID = (
    "federation.private: the budget pays for {steps} steps in a round, and they are made; iterate over it once in each "
    "round, and get more steps with --set training.local_steps=N"
)
UNPAID = "federation.private: the peer has not paid for this round; start the script again"
OTHER_PLAN = "p2pfl: the job has other steps than the trainer has planned with; start the script again"
FEWER_STEPS = Mistake(
    "steps-planned-early",
    "this member's rows allow {allowed} steps in a round, but it makes {steps}, with which the script has planned",
    "for a better model, read len(private) only inside the loop, and let a schedule count rounds",
    caller="federation.private",
)
_NEGLIGIBLE_NOISE = 1e-3
"""In clips, for the comparison in a trial. The sums in integers need some noise."""


class PrivateRounds:
    """Follows the peer's requests. `Joined.private` explains the arguments. A `trainer_loss` replaces `loss`.

    Attributes:
        unit: what is sampled.
        count: the exact number of units. Only the member's own peer learns it.
        planned_steps: those of each round. They follow from the noisy count, which comes with the first request.
        planned_count: the noisy count that a trainer has had before it connected; see `plan_with`.
        is_paused: whether `steps` makes none, because the script repeats a pass that will be discarded.
    """

    def __init__(
        self,
        weights: TorchWeights,
        charter: Charter,
        dataset: Any,
        loss: Callable[..., Any] | None,
        *,
        persons: Any,
        public_shapes: bool,
        collate: Callable[[list[Any]], Any] | None,
        trainer_loss: TrainerLoss | None = None,
    ) -> None:
        self._model = model = unwrapped(weights.model)
        weights.private_loss = trainer_loss or loss
        self.planned_count: int | None = None
        self._plan: _Plan | None = None
        self._may_be_stale = False
        self.unit: Unit = "row" if persons is None else "person"
        self.count = count_units(dataset, persons)
        self.planned_steps = charter.training.local_steps
        self._has_fixed_steps = _has_schedule_of(charter.training.rounds * self.planned_steps, weights.keep)
        self._role = own_role()  # A script with a role reaches only the peers of its trial.
        self._has_trained = False
        self._make_gradients = partial(
            dataset_gradients,
            trainer_loss or model,
            dataset,
            loss,
            persons=persons,
            collate=collate,
            public_shapes=public_shapes,
        )
        self.guard = ModelGuard(model, weights.keep)
        self._watch = GradientWatch(model)
        self.is_paused = False
        self._scalers = ExitStack()
        self._made_for: tuple[Charter, int | None] | None = None
        self._paid = 0
        """The steps that this round may make; 0 outside a round."""
        self._made = 0
        if not charter.is_evaluation:
            # A wrong model or loss is refused here, where that costs no budget.
            self._gradients = self._gradients_for(charter, noisy_count=None)
            self._verify()
            self._scalers.enter_context(without_grad_scalers())
            self.guard.arm()

    def promised_steps(self) -> int:
        """Return the steps of a round. A script that asks before the first one plans with them, so they stay."""
        self._has_fixed_steps |= self._made_for is None
        return self.planned_steps

    def plan_with(self, noisy_count: int | None, charter: Charter, *, is_stored: bool) -> None:
        """Note that a trainer has sized its loop by this count. No round is then made under another one.

        A stored count may be of other rows, even if the peer of a newer charter takes it for a new one.
        """
        self._may_be_stale = is_stored
        self.planned_count = noisy_count
        self._plan = _plan_of(charter, noisy_count)
        self._has_fixed_steps = False

    def count_to_offer(self, charter: Charter) -> int | None:
        """Return the planned count, for the peer.

        Raises:
            InvalidConfig: the members have since signed other steps, or an epsilon whose count needs other noise.
        """
        if self._plan is not None and self._plan != _plan_of(charter, self._plan.noisy_count):
            raise InvalidConfig(OTHER_PLAN)
        return self.planned_count

    def begin_round(self, request: Train, charter: Charter) -> None:
        # A count of the script's own would be a second one, for which the budget does not pay.
        if request.paid_steps != charter.training.local_steps or (charter.hides_examples and not request.noisy_count):
            raise InvalidConfig(UNPAID)
        if self._plan not in (None, _plan_of(charter, request.noisy_count)):
            raise InvalidConfig(OTHER_PLAN)
        if self._made_for != (charter, request.noisy_count):
            self.planned_steps = self._steps_for(charter, request.noisy_count)
            is_count_new = request.is_count_new and not self._may_be_stale
            with held_still(self._model):  # The script may have called `model.train()` since its layers were checked.
                self._gradients = self._gradients_for(charter, request.noisy_count, is_count_new=is_count_new)
            self._made_for = (charter, request.noisy_count)
        self.guard.arm()
        self._watch.arm()
        self._paid = self.planned_steps  # With their fitted noise, they cost no more than the paid ones.
        self.is_paused = False
        self._made = 0

    def steps(self) -> Iterator[int]:
        """Make the round's remaining steps. Raises `InvalidConfig` if there is none."""
        if self.is_paused:
            return
        yield self._step()
        while self._made != self.planned_steps:
            yield self._step()

    def end_round(self) -> int:
        """Return the number of steps. Raises `InvalidConfig` if the model must not be sent."""
        self._paid = 0
        if not self._made:
            raise InvalidConfig(f"federation.private: {NO_STEPS}")
        self.guard.verify_buffers()
        self._has_trained = True
        return self._made

    def abandon_round(self) -> None:
        self._paid = 0

    def close(self) -> None:
        """Give the model back to the script, which sends nothing any more."""
        self._paid = 0
        self.guard.release()
        self._watch.release()
        self._scalers.close()
        if self._role is not None and self._has_trained:
            self._has_trained = False
            self._tell_outputs(self._role)

    def _tell_outputs(self, role: Role) -> None:
        is_compared = role.omits_dp or (role.mode == "federated" and not role.omits_noise)
        if is_compared and (means := mean_outputs(cast("ExampleGradients", self._gradients.clipped).predictions(ROWS))):
            role.tell("predicted", means=means)

    def _steps_for(self, charter: Charter, noisy_count: int | None) -> int:
        training = charter.training
        allowed = training.steps_for(noisy_count or 0)
        if not self._has_fixed_steps or allowed == training.local_steps:
            return allowed
        warn_of_data(FEWER_STEPS.format(allowed=allowed, steps=training.local_steps))
        return training.local_steps

    def _verify(self) -> None:
        try:
            self._gradients.verify()
        except NotIsolated:
            raise
        except RoundFailed:
            # A model may reject blank rows, as one that needs an end-of-text token does.
            if not self._gradients.accepts_real_examples():
                raise
            self._make_gradients = partial(self._make_gradients, is_verified=True)

    def _step(self) -> int:
        if not self._paid:
            raise InvalidConfig(OUTSIDE_ROUND)
        if self._made >= self._paid:
            raise InvalidConfig(BEYOND_PAID.format(steps=self._paid))
        self._made += 1  # first, so that an interrupted step counts
        with self.guard.private_step():
            if self._role is not None and self._role.omits_dp:
                self._gradients.step_without_dp()
            else:
                self._gradients.step()
        self._watch.note_gradient()
        if note := self._gradients.take_note():
            warn_of_data(Mistake("private-step", *problem_and_advice(note), caller="federation.private"))
        return self._made - 1

    def _gradients_for(
        self, charter: Charter, noisy_count: int | None, *, is_count_new: bool = False
    ) -> PrivateGradients:
        noise = ExampleNoise.of(charter, os.urandom, noisy_count, is_count_new=is_count_new)
        if noise is None:
            raise InvalidConfig(NO_DP)
        training = charter.training
        noise, _ = noise.fitted(self.count, training.batch_size, self.planned_steps, self.planned_steps)
        if self._role is not None and self._role.omits_noise:
            noise = replace(noise, terms=noise.terms.model_copy(update={"noise": _NEGLIGIBLE_NOISE}))
        return self._make_gradients(noise=noise, batch_size=training.batch_size)


class _Plan(NamedTuple):
    noisy_count: int | None
    count_deviation: float | None
    rounds: int
    steps: int


def _plan_of(charter: Charter, noisy_count: int | None) -> _Plan:
    budget, training = charter.example_budget, charter.training
    deviation = None if budget is None else budget.count_deviation
    return _Plan(noisy_count, deviation, training.rounds, training.steps_for(noisy_count or 0))


def _has_schedule_of(steps: int, keep: Iterable[object]) -> bool:
    """Return whether one of torch's schedulers ends after so many steps. `OneCycleLR` raises at a further one."""
    lengths = (getattr(each, name, None) for each in keep for name in ("total_steps", "T_max", "total_iters"))
    return any(isinstance(length, int) and length == steps for length in lengths)


class Private:
    """What `Joined.private` returns. Each pass makes one round's steps, and yields their numbers from 0."""

    def __init__(self, rounds: PrivateRounds, begin_training: Callable[[], None]) -> None:
        self._rounds = rounds
        self._begin_training = begin_training

    def __iter__(self) -> Iterator[int]:
        self._begin_training()
        return self._rounds.steps()

    def __len__(self) -> int:
        return self._rounds.promised_steps()
