"""Local steps with record-level DP: DP-SGD with Poisson sampling (Abadi et al. 2016, arXiv 1607.00133).

Tasks and scripts share `PrivateGradients`. Their optimizers see only noisy gradients. Callers keep count of the budget.

Other members can see whether a training fails, and that could reveal that a certain example is there. So an example
never causes an error, only a note.
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

import torch
from torch import nn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, LocalError, RoundFailed
from p2pfl.core.example_privacy import ExampleBudget, count_deviation
from p2pfl.core.fitted_noise import fitted_noise
from p2pfl.core.step_capacity import step_capacity
from p2pfl.core.terms import ExampleTerms
from p2pfl.core.terms.training import own_steps
from p2pfl.core.text import round_text
from p2pfl.crypto.masking.coins import Coins
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.session_keys import SEED_BYTES
from p2pfl.crypto.suite import Suite, suite
from p2pfl.learning.dp_sgd.clipped_sum import PlainSum
from p2pfl.learning.dp_sgd.example_gradients import ExampleGradients, Objective
from p2pfl.learning.dp_sgd.fixed_values import fixed_masks
from p2pfl.learning.dp_sgd.isolated_model import in_mode, without_traces
from p2pfl.learning.dp_sgd.noisy_sum import DEVIATION, add_noise, verify_rounding
from p2pfl.learning.dp_sgd.private_layers import recurrent_on_cudnn, verify_layers
from p2pfl.learning.dp_sgd.sampling_units import SamplingUnits
from p2pfl.learning.dp_sgd.spectral_norms import one_power_iteration
from p2pfl.learning.dp_sgd.step_noise import drawing, streams_for
from p2pfl.learning.dp_sgd.table_gradients import TableGradients
from p2pfl.learning.steps.local_steps import Stepped
from p2pfl.learning.steps.task_steps import TaskSteps
from p2pfl.learning.task import Data, Task, blame
from p2pfl.learning.tasks.tabular_3 import Tabular3
from p2pfl.learning.vector import Vector

MIN_DIVISOR = 256
"""The least that a step's sum is divided by, unless `batch_size` is smaller. Otherwise the noise of one member with 25
rows would drown the updates of all others."""
NO_MEAN = (
    "{loss} gets one example at a time under privacy.examples, and it is no plain mean over the examples: class "
    "weights that are divided by their sum, sums, and terms between examples lose their effect; write it as "
    "(weights[targets] * losses).mean()"
)
COPIES_WEIGHTS = (
    "on CUDA, the recurrent layer {name} copies its weights for each example, which costs only time; if steps are "
    "slow, compare with torch.backends.cudnn.enabled = False, or with the CPU"
)
NO_EXAMPLES = "this member has no usable training examples, so it sends only noise; check its dataset"
NOT_EVALUATED = "the model is not evaluated on this member's held-out data: {reason}"
COUNTS_AS_ZERO = "some training examples add nothing to the model: {reason}"
ONLY_NOISE = "every training example fails, so this member trains on noise alone: {reason}"
UNDONE = (
    "the model or the loss changes {name} while it computes, and DP-SGD undoes that after each example; remove that "
    "update, or if it is only a cache, make it a buffer of the model with persistent=False"
)
MANY_SHAPES = (
    "the rows have many shapes, so public_shapes=True makes steps slower; pad all rows to one constant length, or "
    "leave that argument out"
)
_LOSS_TEST_SEEDS = (1, 0)
"""The first two calls of `take_note` test whether the loss is a mean, on samples with these seeds. A guess."""


@dataclass(frozen=True)
class ExampleNoise:
    """How a member's noise is generated.

    Attributes:
        terms: the charter's terms of the noise.
        suite: the cryptographic suite whose cipher generates the noise.
        entropy: returns the given number of unpredictable bytes, different ones each time.
        count: the member's number of examples plus noise; used only if `terms.rate` is set. The privacy budget covers
            only one such count. None is for trial runs that send nothing: each trainer then draws a new count.
        price: the budget to which the member fits its steps and noise; None to take both from the terms.
        has_capacity: whether the count bounds the examples of a step; see `p2pfl.core.step_capacity`.
    """

    terms: ExampleTerms
    suite: Suite
    entropy: Callable[[int], bytes] = field(repr=False)
    count: int | None = None
    price: ExampleBudget | None = None
    has_capacity: bool = True

    @classmethod
    def of(
        cls, charter: Charter, entropy: Callable[[int], bytes], count: int | None = None, *, is_count_new: bool = False
    ) -> ExampleNoise | None:
        """Return the noise that a charter asks for, or None if it asks for none.

        `is_count_new` says that `count` was drawn for the examples at hand. After a restart there may be many more.
        """
        terms = None if charter.privacy is None else charter.privacy.examples
        budget = charter.example_budget
        if terms is None or budget is None:
            return None
        price = None if charter.training.steps_max is None else budget
        has_capacity = budget.overflow > 0 and (count is None or is_count_new)
        return cls(terms, suite(charter.security.suite, clock=time.perf_counter), entropy, count, price, has_capacity)

    def gaussian(self, deviation: float) -> Gaussian:
        """Return a new stream of secret noise."""
        return Gaussian(self.suite, self.entropy(SEED_BYTES), bytes(SEED_BYTES), deviation)

    def draw_count(self, examples: int) -> int:
        """Return a number of examples with new noise; at least 1."""
        noise = self.gaussian(count_deviation(self.terms.epsilon)).take(1)
        return max(1, examples + int(noise[0]))

    def counted(self, examples: int) -> ExampleNoise:
        """Return this noise with the one count from which rate, steps, noise and capacity all follow."""
        # Only under `samples_min` is the exact number public.
        return replace(self, count=examples if self.terms.rate is None else self.count or self.draw_count(examples))

    def capacity(self, rate: float) -> int | None:
        """Return how many places a step at this rate has; None if examples draw theirs independently."""
        if not self.has_capacity or self.count is None:
            return None
        return step_capacity(self.count, rate, 0.0 if self.terms.rate is None else count_deviation(self.terms.epsilon))

    def fitted(self, examples: int, batch_size: int, local_steps: int, steps_max: int) -> tuple[ExampleNoise, int]:
        """Return the noise of a member with so many examples, and its steps in a round; see `p2pfl.core.fitted_noise`.

        Raises:
            InvalidConfig: see `sampling`.
        """
        if self.price is None:
            return self, local_steps
        counted = self.counted(examples)
        rate, _ = counted.sampling(examples, batch_size)
        steps = own_steps(counted.count or 0, batch_size, local_steps, steps_max)
        terms = self.terms.model_copy(update={"noise": fitted_noise(self.price, rate, steps)})
        return replace(counted, terms=terms), steps

    def sampling(self, examples: int, batch_size: int) -> tuple[float, float]:
        """Return the probability that an example is in a step, and what the step's sum is divided by.

        The terms have either a `rate`, the highest allowed probability, and keep the number of examples secret. Or they
        have `samples_min`, a public number of examples that each member must have.

        Raises:
            InvalidConfig: there are fewer examples than `terms.samples_min`.
        """
        terms = self.terms
        if terms.rate is not None:
            # Others can infer the divisor from the noise in an update, so it must not depend on the true count.
            count = self.count or self.draw_count(examples)
            rate = min(terms.rate, batch_size / count)
            expected_batch_size = rate * count
            least_divisor = min(MIN_DIVISOR, batch_size)
            return rate, max(expected_batch_size, least_divisor)
        if examples < (terms.samples_min or 1):
            raise InvalidConfig(
                f"{examples} training examples, and privacy.examples.samples_min is {terms.samples_min}: each would be "
                "used more often than the privacy budget allows; provide more examples, or agree on a lower samples_min"
            )
        return min(1.0, batch_size / examples), min(batch_size, examples)


class PrivateGradients:
    """The steps of DP-SGD up to the optimizer: draws a batch, sums its clipped gradients, and adds the noise.

    Args:
        model: the model.
        parameters: those of its parameters that are trained.
        clipped: sums their clipped gradients.
        units: what is sampled.
        noise: the member's noise.
        rate: the probability that a unit is in a step; see `ExampleNoise.sampling`.
        divisor: what the noisy sum is divided by.
        tests_loss: whether to warn of a loss that is no mean over examples.
    """

    def __init__(
        self,
        model: nn.Module,
        parameters: Sequence[nn.Parameter],
        clipped: TableGradients | ExampleGradients,
        units: SamplingUnits,
        noise: ExampleNoise,
        rate: float,
        divisor: float,
        *,
        tests_loss: bool = True,
    ) -> None:
        self.parameters = parameters
        self.clipped = clipped
        self.noise = noise
        self.rate = rate
        self.divisor = divisor
        self._model = model
        self._units = units
        self._unfrozen = _unfrozen(model)
        self._streams: tuple[Coins, list[Gaussian]] | None = None
        self._unused_loss_test_seeds = list(_LOSS_TEST_SEEDS) if tests_loss else []
        self._noted_templates: set[str] = set()
        self._unreported_notes: list[str] = []
        if not len(units):
            self.note(NO_EXAMPLES)
        if recurrent := recurrent_on_cudnn(model):
            self.note(COPIES_WEIGHTS, name=recurrent[0])

    def verify(self) -> None:
        """Try the model and the loss on a synthetic example, as the first step does. That costs no budget.

        Raises:
            RoundFailed: they fail whatever an example's values are, or DP-SGD would change what they compute.
        """
        if isinstance(self.clipped, ExampleGradients):
            self.clipped.verify()

    def accepts_real_examples(self) -> bool:
        """See `ExampleGradients.accepts_real_examples`."""
        return not isinstance(self.clipped, ExampleGradients) or self.clipped.accepts_real_examples()

    def reseed(self) -> None:
        """Let the next step take new secret seeds for sampling and noise."""
        self._streams = None

    def step(self) -> None:
        """Set `.grad` of each trained parameter to a new noisy gradient.

        Raises:
            RoundFailed: see `verify`; or the model has other trained parameters than at first.
        """
        if _unfrozen(self._model) != self._unfrozen:
            raise RoundFailed("parameters were frozen, unfrozen or replaced after DP-SGD was set up; do that before")
        size = sum(parameter.numel() for parameter in self.parameters)
        if self._streams is None:
            self._streams = self._new_coins(), streams_for(size, partial(self.noise.gaussian, DEVIATION))
        coins, gaussians = self._streams
        with drawing(gaussians, size, self.clipped.device) as noise:
            total = torch.as_tensor(self.clipped.sum(self._draw_rows(coins)), device=self.clipped.device)
            unit = add_noise(total, noise(), self.noise.terms)
        self._set_gradients(total, unit)

    def step_without_dp(self) -> None:
        """Make a script's `step` with neither clipping nor noise, for a trial's baseline, which has no peer."""
        plain = PlainSum(self.parameters)
        cast("ExampleGradients", self.clipped).add_to(plain, self._draw_rows(self._new_coins()))
        self._set_gradients(plain.total, 1.0)

    def _new_coins(self) -> Coins:
        return Coins(self.noise.suite, self.noise.entropy(SEED_BYTES), self.rate)

    def _draw_rows(self, coins: Coins) -> torch.Tensor:
        return self._units.rows(coins.take(len(self._units)))

    def _set_gradients(self, total: torch.Tensor, unit: float) -> None:
        parts = total.split([parameter.numel() for parameter in self.parameters])
        fixed = fixed_masks(self._model)
        for parameter, part in zip(self.parameters, parts, strict=True):
            values = part.to(torch.promote_types(parameter.dtype, torch.float32)).mul_(unit / self.divisor)
            # In the parameter's own memory format, as autograd gives it.
            parameter.grad = torch.empty_like(parameter).copy_(values.view(parameter.shape))
            if parameter in fixed:
                parameter.grad.masked_fill_(fixed[parameter], 0)

    def take_note(self) -> str:
        """Return the notes that were not reported before. No noise protects them, so they are only for the operator."""
        clipped = self.clipped
        if isinstance(clipped, ExampleGradients) and clipped.fails_always:
            self.note(ONLY_NOISE, reason=clipped.fault)
        elif clipped.fault:
            self.note(COUNTS_AS_ZERO, reason=clipped.fault)
        if isinstance(clipped, ExampleGradients) and clipped.undone:
            self.note(UNDONE, name=clipped.undone[0])
        if isinstance(clipped, ExampleGradients) and clipped.has_many_shapes:
            self.note(MANY_SHAPES)
        seeds = self._unused_loss_test_seeds
        if isinstance(clipped, ExampleGradients) and seeds and not clipped.is_loss_a_mean(seeds.pop(0)):
            self.note(NO_MEAN, loss=clipped.objective.name)
        note = "; ".join(self._unreported_notes)
        self._unreported_notes.clear()
        return note

    def note(self, template: str, **values: str) -> None:
        """Keep a note for the operator, unless there has been one from the same template."""
        if template not in self._noted_templates:
            self._noted_templates.add(template)
            self._unreported_notes.append(template.format(**values))


def _unfrozen(model: nn.Module) -> set[nn.Parameter]:
    return {parameter for parameter in model.parameters() if parameter.requires_grad}


class PrivateSteps(TaskSteps):
    """Adds noise to each step. `local_steps` is the number of steps that this member may make in a round.

    Its steps are not reproducible. It reports nan as its training loss, because no noise would protect the real one.

    Args:
        task: see `Trainer`. Its model and loss must accept a single example.
        data: see `Trainer`. Under `privacy.examples.rate`, it may be empty. With `persons`, each count
            and rate is of persons; see `SamplingUnits`.
        example_noise: the noise.
        local_steps: see `Trainer`.
        steps_max: the most steps in a round, if `example_noise` has a price to fit them to.
        batch_size: the expected number of examples in a step, unless the terms' rate allows fewer.
        seed: see `Trainer`. Sampling and noise do not depend on it.
        device: see `Trainer`.

    Raises:
        InvalidConfig: a number is out of range, there are too few examples, or the model has layers that mix examples.
        RoundFailed: see `PrivateGradients.verify`.
    """

    def __init__(
        self,
        task: Task,
        data: Data,
        *,
        example_noise: ExampleNoise,
        local_steps: int,
        steps_max: int,
        batch_size: int,
        seed: int,
        device: torch.device,
    ) -> None:
        super().__init__(task, data, batch_size, seed, device)
        units = SamplingUnits(data, example_noise.entropy)
        noise, self.local_steps = example_noise.counted(len(units)).fitted(
            len(units), batch_size, local_steps, steps_max
        )
        rate, divisor = noise.sampling(len(units), batch_size)
        name = type(task).__name__
        verify_model(self.model, noise.terms, name)
        optimized = {parameter for group in self.optimizer.param_groups for parameter in group["params"]}
        parameters = [each for each in self.model.parameters() if each.requires_grad and each in optimized]
        clipped: TableGradients | ExampleGradients
        # The built-in task for tables has a faster way. A subclass may have another model or loss, and cannot use it.
        if type(task) is Tabular3:
            clipped = TableGradients(self.model, data.train, noise.terms.clip)
        else:
            objective = Objective(task.loss, f"{name}.loss", lambda method: blame(task, method, RoundFailed))
            clipped = ExampleGradients(
                objective,
                self.model,
                parameters,
                data.train,
                noise.terms.clip,
                math.ceil(divisor),
                noise.entropy,
                capacity=noise.capacity(rate),
            )
        self.private = PrivateGradients(self.model, parameters, clipped, units, noise, rate, divisor)
        with in_mode(self.model, training=True):
            self.private.verify()  # here, where a refusal costs no budget

    def gradient(self, start: Vector, round: int, *, again: bool) -> Stepped:
        """Refuse: such a gradient would have no noise."""
        del start, round, again
        raise LocalError("no gradient without noise may be computed under privacy.examples")

    def take_note(self) -> str:
        """Return the notes that were not reported before."""
        return self.private.take_note()

    def _evaluate(self) -> dict[str, float]:
        """Return no metrics if there are no test examples, or if the task fails on them."""
        if not len(self._data.test):
            self.private.note(NOT_EVALUATED, reason="it has none")
            return {}
        try:
            with without_traces(self.model, self._task.loss):  # What they kept of these rows would steer later steps.
                return super()._evaluate()
        except Exception as error:  # noqa: BLE001 - no example may end a training
            self.private.note(NOT_EVALUATED, reason=" ".join(str(error).split()))
            return {}

    def _without_steps(self, round: int) -> Stepped:
        """Refuse a round in which the task's `measure` wrote statistics of the data into the model, without noise."""
        raise RoundFailed(
            f"{round_text(round)}: {type(self._task).__name__}.measure took numbers from the data that no noise hides; "
            "nothing was sent: with privacy.examples a task measures nothing"
        )

    def _run(self, round: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> tuple[float, int]:
        """Return nan as the loss. `steer` sees only noisy gradients, and the models that came of them."""
        self.private.reseed()
        self.model.train()
        steps = 0
        while goes_on(steps):
            one_power_iteration(self.model)
            self.private.step()
            steer()
            with blame(self._task, "optimizer", RoundFailed, f"{round_text(round)}: "):
                self.optimizer.step()
            steps += 1
        return math.nan, steps


def verify_model(model: nn.Module, terms: ExampleTerms, task: str) -> None:
    """Check that a model can be trained with gradients of single examples.

    Args:
        model: the model; its parameters do not matter.
        terms: the terms of the noise.
        task: the task's name for the error message.

    Raises:
        InvalidConfig: the model has layers that mix examples, or too many values for this much noise.
    """
    verify_layers(model, f"{task}.model")
    size = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    verify_rounding(terms.noise, terms.clip, size)
