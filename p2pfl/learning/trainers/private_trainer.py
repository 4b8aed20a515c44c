"""Local steps with record-level DP: DP-SGD with Poisson sampling (Abadi et al. 2016, arXiv 1607.00133).

The task's optimizer sees only noisy gradients. The caller of `train` keeps count of the budget.

Other members can see whether a training fails, and that could reveal that a certain example is there. So an example
never causes an error, only a note.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from operator import itemgetter

import numpy as np
import torch
from torch import nn

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, LocalError, RoundFailed
from p2pfl.core.example_privacy import ExampleBudget, count_deviation
from p2pfl.core.fitted_noise import fitted_noise
from p2pfl.core.terms import ExampleTerms
from p2pfl.core.terms.training import own_steps
from p2pfl.core.text import round_text
from p2pfl.crypto.masking.coins import Coins
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.session_keys import SEED_BYTES
from p2pfl.crypto.suite import Suite, suite
from p2pfl.learning.examples import classes_in
from p2pfl.learning.nested import Nested, call, on_tensors
from p2pfl.learning.task import Data, Examples, Task, blame
from p2pfl.learning.tasks.tabular_3 import Tabular3
from p2pfl.learning.trainers.example_gradients import ExampleGradients, verify_layers
from p2pfl.learning.trainers.local_steps import Stepped
from p2pfl.learning.trainers.noisy_sum import DEVIATION, verify_rounding, with_noise
from p2pfl.learning.trainers.sampling_units import SamplingUnits
from p2pfl.learning.trainers.table_gradients import TableGradients
from p2pfl.learning.trainers.task_steps import TaskSteps
from p2pfl.learning.vector import Vector

_SAMPLE_SIZE = 64
"""The test uses this many random examples, and one each of at most this many classes. A guess."""

MIN_DIVISOR = 256
"""The least that a step's sum is divided by, unless `batch_size` is smaller. Otherwise the noise of one member with 25
rows would drown the updates of all others."""
NO_MEAN = (
    "{task}.loss gets one example at a time under privacy.examples, and it is no plain mean over the examples: class "
    "weights that are divided by their sum, sums, and terms between examples lose their effect; write it as "
    "(weights[targets] * losses).mean()"
)
NO_EXAMPLES = "this member has no usable training examples, so it sends only noise; check its dataset"
NOT_EVALUATED = "the model is not evaluated on this member's held-out data: {reason}"
COUNTS_AS_ZERO = "some training examples add nothing to the model: {reason}"
_LOSS_TEST_SEEDS = (1, 0)
"""The first two rounds test whether the task's loss is a mean over examples, on samples with these seeds. A guess."""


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
    """

    terms: ExampleTerms
    suite: Suite
    entropy: Callable[[int], bytes] = field(repr=False)
    count: int | None = None
    price: ExampleBudget | None = None

    @classmethod
    def of(cls, charter: Charter, entropy: Callable[[int], bytes], count: int | None = None) -> "ExampleNoise | None":
        """Return the noise that a charter asks for, or None if it asks for none."""
        terms = None if charter.privacy is None else charter.privacy.examples
        if terms is None:
            return None
        price = None if charter.training.steps_max is None else charter.example_budget
        return cls(terms, suite(charter.security.suite, clock=time.perf_counter), entropy, count, price)

    def gaussian(self, deviation: float) -> Gaussian:
        """Return a new stream of secret noise."""
        return Gaussian(self.suite, self.entropy(SEED_BYTES), bytes(SEED_BYTES), deviation)

    def draw_count(self, examples: int) -> int:
        """Return a number of examples with new noise; at least 1."""
        noise = self.gaussian(count_deviation(self.terms.epsilon)).take(1)
        return max(1, examples + int(noise[0]))

    def fitted(self, examples: int, batch_size: int, local_steps: int, steps_max: int) -> tuple["ExampleNoise", int]:
        """Return the noise of a member with so many examples, and its steps in a round; see `p2pfl.core.fitted_noise`.

        Raises:
            InvalidConfig: see `sampling`.
        """
        if self.price is None:
            return self, local_steps
        # Rate, steps and noise all follow from one count. Only under `samples_min` is the exact number public.
        count = examples if self.terms.rate is None else self.count or self.draw_count(examples)
        counted = replace(self, count=count)
        rate, _ = counted.sampling(examples, batch_size)
        steps = own_steps(count, batch_size, local_steps, steps_max)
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
        self._units = SamplingUnits(data, example_noise.entropy)
        example_noise, self.local_steps = example_noise.fitted(len(self._units), batch_size, local_steps, steps_max)
        self._noise = example_noise
        self._rate, self._divisor = example_noise.sampling(len(self._units), batch_size)
        verify_model(self.model, example_noise.terms, type(task).__name__)
        optimized = {parameter for group in self.optimizer.param_groups for parameter in group["params"]}
        self._parameters = [each for each in self.model.parameters() if each.requires_grad and each in optimized]
        self._gradients: TableGradients | ExampleGradients
        clip = example_noise.terms.clip
        # The built-in task for tables has a faster way. A subclass may have another model or loss, and cannot use it.
        if type(task) is Tabular3:
            self._gradients = TableGradients(self.model, data.train, clip)
            self._unused_loss_test_seeds: list[int] = []  # Its loss is known to be a mean.
        else:
            expected_batch_size = math.ceil(self._divisor)
            self._gradients = ExampleGradients(
                task, self.model, self._parameters, data.train, clip, expected_batch_size, example_noise.entropy
            )
            self._unused_loss_test_seeds = list(_LOSS_TEST_SEEDS)
        self._noted_templates: set[str] = set()
        self._unreported_notes: list[str] = []
        if not len(data.train):
            self._note(NO_EXAMPLES)

    def gradient(self, start: Vector, round: int, *, again: bool) -> Stepped:
        """Refuse: such a gradient would have no noise."""
        del start, round, again
        raise LocalError("no gradient without noise may be computed under privacy.examples")

    def take_note(self) -> str:
        """Return the notes that were not reported before."""
        if self._gradients.fault:
            self._note(COUNTS_AS_ZERO, reason=self._gradients.fault)
        if self._unused_loss_test_seeds:
            self._test_loss(self._unused_loss_test_seeds.pop(0))
        note = "; ".join(self._unreported_notes)
        self._unreported_notes.clear()
        return note

    def _evaluate(self) -> dict[str, float]:
        """Return no metrics if there are no test examples, or if the task fails on them."""
        if not len(self._data.test):
            self._note(NOT_EVALUATED, reason="it has none")
            return {}
        try:
            return super()._evaluate()
        except Exception as error:  # noqa: BLE001 - no example may end a training
            self._note(NOT_EVALUATED, reason=" ".join(str(error).split()))
            return {}

    def _note(self, template: str, **values: str) -> None:
        """Keep a note for the operator, unless there has been one from the same template."""
        if template not in self._noted_templates:
            self._noted_templates.add(template)
            self._unreported_notes.append(template.format(**values))

    def _test_loss(self, seed: int) -> None:
        """Warn the operator if the task's loss is not a mean over examples, as gradients of single examples assume."""
        try:
            batch_size = max(2, math.ceil(self._divisor))
            is_a_mean = _is_loss_a_mean(self._task, self.model, self._data.train, self._device, batch_size, seed)
        except Exception:  # noqa: BLE001 - no example may end a training, and the steps note those that fail
            return
        if not is_a_mean:
            self._note(NO_MEAN, task=type(self._task).__name__)

    def _without_steps(self, round: int) -> Stepped:
        """Refuse a round in which the task's `measure` wrote statistics of the data into the model, without noise."""
        raise RoundFailed(
            f"{round_text(round)}: {type(self._task).__name__}.measure took numbers from the data that no noise hides; "
            "nothing was sent: with privacy.examples a task measures nothing"
        )

    def _run(self, round: int, goes_on: Callable[[int], bool], steer: Callable[[], None]) -> tuple[float, int]:
        """Return nan as the loss. `steer` sees only noisy gradients, and the models that came of them."""
        noise = self._noise
        coins = Coins(noise.suite, noise.entropy(SEED_BYTES), self._rate)
        gaussian = noise.gaussian(DEVIATION)  # `with_noise` scales these draws to the noise of the terms
        self.model.train()
        steps = 0
        while goes_on(steps):
            chosen = self._units.rows(coins.take(len(self._units)))
            noisy_sum = with_noise(self._gradients.sum(chosen), noise.terms, gaussian)
            self._step(round, torch.from_numpy(noisy_sum / self._divisor), steer)
            steps += 1
        return math.nan, steps

    def _step(self, round: int, gradient: torch.Tensor, steer: Callable[[], None]) -> None:
        parts = gradient.split([parameter.numel() for parameter in self._parameters])
        for parameter, part in zip(self._parameters, parts, strict=True):
            parameter.grad = part.view_as(parameter).to(parameter)
        steer()
        with blame(self._task, "optimizer", RoundFailed, f"{round_text(round)}: "):
            self.optimizer.step()


def verify_model(model: nn.Module, terms: ExampleTerms, task: str) -> None:
    """Check that a model can be trained with gradients of single examples.

    Args:
        model: the model; its parameters do not matter.
        terms: the terms of the noise.
        task: the task's name for the error message.

    Raises:
        InvalidConfig: the model has layers that mix examples, or too many values for this much noise.
    """
    verify_layers(model, task)
    size = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    verify_rounding(terms.noise, terms.clip, size)


def _is_loss_a_mean(
    task: Task, model: nn.Module, examples: Examples, device: torch.device, batch_size: int, seed: int
) -> bool:
    """Return whether a batch's loss is the mean of its examples' losses, on a sample. Non-finite losses are ignored.

    DP-SGD computes one example's loss at a time, which silently changes any other loss: class weights that are divided
    by their sum in the batch cancel out. The model is left in evaluation mode. Errors of the task's code are passed on.
    """

    def loss_of(batch: tuple[Nested, Nested]) -> float:
        inputs, targets = batch
        return float(task.loss(call(model, inputs), targets))

    sample = _sample_of(examples, seed)
    model.eval()
    for rows in sample.split(batch_size):
        with torch.no_grad():
            batch = on_tensors(lambda tensor: tensor.to(device), examples.take(rows))
            singles = [on_tensors(itemgetter(slice(row, row + 1)), batch) for row in range(len(rows))]
            of_batch = loss_of(batch)
            mean = sum(map(loss_of, singles)) / len(singles)
        if math.isfinite(of_batch) and not math.isclose(of_batch, mean, rel_tol=1e-3, abs_tol=1e-6):
            return False
    return True


def _sample_of(examples: Examples, seed: int) -> torch.Tensor:
    """Return the indices of one example of each class, since class weights are the usual fault, and random ones."""
    generator = torch.Generator().manual_seed(seed)
    at_random = torch.randperm(len(examples), generator=generator)[:_SAMPLE_SIZE]
    classes = classes_in(examples) if examples.is_plain else None
    if classes is None:
        return at_random
    _, first_of_class = np.unique(classes.numpy(), return_index=True)
    return torch.cat([torch.from_numpy(first_of_class[:_SAMPLE_SIZE]), at_random])
