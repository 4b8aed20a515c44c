"""Local steps with differential privacy for single examples: DP-SGD (Abadi et al. 2016, arXiv 1607.00133).

Each example gets its own gradient, which is clipped, and the sum over a minibatch gets noise. This uses Opacus
(Yousefpour et al. 2021, arXiv 2109.12298), the extra `opacus`. Each gradient is computed from one example alone
(`torch.func`), so neither models nor losses can mix examples, and Opacus' validator refuses layers that would have to.
Each example enters a minibatch independently and with equal probability, as the privacy accountant assumes, and nobody
can predict the choice. `p2pfl.core.privacy` computes the privacy cost of the steps, and the caller of `train` keeps the
account.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, LocalError, RoundFailed
from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.masking.coins import Coins
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.session_keys import SEED_BYTES
from p2pfl.crypto.suite import Suite, suite
from p2pfl.learning.copies import send
from p2pfl.learning.devices import CPU
from p2pfl.learning.examples import classes_in
from p2pfl.learning.nested import Nested, call, on_tensors
from p2pfl.learning.task import Data, Task, blame
from p2pfl.learning.trainers.trainer import Trained, Trainer
from p2pfl.learning.vector import Vector

MAX_VALUES = 1 << 23
"""The most values in gradients of single examples at a time: 32 MiB in float32 and twice that in float64. A guess at
what fits into memory beside everything else."""
NO_MEAN = (
    "{task}.loss gets one example at a time under privacy.examples, and it is no plain mean over the examples: class "
    "weights that are divided by their sum, sums, and terms between examples lose their effect; write it as "
    "(weights[targets] * losses).mean()"
)
_COMPARISONS, _COMPARED = 2, 64
"""In how many rounds after a start that is tested, and on how many examples. Guesses."""
_NO_LOSS = 0.0
"""The reported loss of a round whose minibatches were all empty."""


@dataclass(frozen=True)
class ExampleNoise:
    """How the noise is generated.

    Attributes:
        terms: the charter's terms of the noise.
        suite: the cryptographic suite whose cipher generates the noise.
        entropy: returns the given number of unpredictable bytes, different ones each time.
    """

    terms: ExampleTerms
    suite: Suite
    entropy: Callable[[int], bytes] = field(repr=False)

    @classmethod
    def of(cls, charter: Charter, entropy: Callable[[int], bytes]) -> "ExampleNoise | None":
        """Return the noise that a charter asks for, or None if it asks for none."""
        terms = None if charter.privacy is None else charter.privacy.examples
        return None if terms is None else cls(terms, suite(charter.security.suite, clock=time.perf_counter), entropy)


class PrivateTrainer(Trainer):
    """A `Trainer` that adds noise to each step. It is not reproducible: `seed` does not determine its noise.

    Minibatches do not depend on `seed` either. The loss of an example is the task's loss on this example alone. The sum
    of gradients is divided by `batch_size`, whatever the number of examples in the minibatch.

    Args:
        task: see `Trainer`. Its model and loss must accept a single example.
        data: see `Trainer`.
        example_noise: the noise.
        local_steps: see `Trainer`.
        batch_size: the expected number of examples per step.
        clip_norm: see `Trainer`.
        seed: seeds layers that draw random numbers.
        clock: see `Trainer`.
        device: see `Trainer`.

    Raises:
        InvalidConfig: a number is out of range, there are too few examples, the model has layers that mix examples, or
            Opacus is not installed.
    """

    def __init__(
        self,
        task: Task,
        data: Data,
        *,
        example_noise: ExampleNoise,
        local_steps: int,
        batch_size: int,
        clip_norm: float,
        seed: int,
        clock: Callable[[], float] = time.monotonic,
        device: torch.device = CPU,
    ) -> None:
        super().__init__(
            task,
            data,
            local_steps=local_steps,
            batch_size=batch_size,
            clip_norm=clip_norm,
            seed=seed,
            clock=clock,
            device=device,
        )
        count, terms = len(data.train), example_noise.terms
        if terms.samples_min is None:
            raise InvalidConfig("privacy.examples.rate needs the noisy number of examples; set samples_min instead")
        if count < terms.samples_min:
            raise InvalidConfig(
                f"{count} training examples, and privacy.examples.samples_min is {terms.samples_min}: each would be "
                "used more often than the privacy budget allows; provide more examples, or agree on a lower samples_min"
            )
        verify_model(self._model, terms, type(task).__name__)
        self._example_noise = example_noise
        self._rate, self._expected = min(1.0, batch_size / count), min(batch_size, count)
        self._comparisons = _COMPARISONS

    def train(self, vector: Vector, round: int, seconds: float = math.inf, mixed: bool = True) -> Trained:
        """See `Trainer.train`. The note says so if the task's loss means something else for single examples."""
        trained = super().train(vector, round, seconds, mixed)
        self._comparisons -= 1
        if self._comparisons < 0 or self._is_a_mean():
            return trained
        self._comparisons = 0
        return replace(trained, note=NO_MEAN.format(task=type(self._task).__name__))

    def _is_a_mean(self) -> bool:
        """Return whether the loss of some examples is the mean of their single losses."""
        task, examples = self._task, self._data.train
        chosen = torch.randperm(len(examples), generator=torch.Generator().manual_seed(self._comparisons))[:_COMPARED]
        if examples.is_plain and (classes := classes_in(examples)) is not None:  # rare classes have the large weights
            firsts = torch.from_numpy(np.unique(classes.numpy(), return_index=True)[1][:_COMPARED])
            chosen = torch.cat([firsts, chosen])
        self._model.eval()
        for rows in chosen.split(max(2, self._expected)):
            with blame(task, "loss", RoundFailed), torch.no_grad():
                batch = on_tensors(lambda tensor: tensor.to(self._device), examples.take(rows))
                parts = [on_tensors(itemgetter(slice(row, row + 1)), batch) for row in range(len(rows))]
                whole, *single = (float(task.loss(call(self._model, x), y)) for x, y in [batch, *parts])
            if not math.isclose(whole, sum(single) / len(single), rel_tol=1e-3, abs_tol=1e-6):
                return False
        return True

    def _without_steps(self, number: int, vector: Vector) -> Trained:
        del vector
        raise RoundFailed(
            f"round {number}: {type(self._task).__name__}.measure took numbers from the data that no noise hides; "
            "nothing was sent: with privacy.examples a task measures nothing"
        )

    def _steps(self, number: int, until: float, steer: Callable[[], None] | None = None) -> tuple[float, int]:
        """Make up to `local_steps` steps; return the mean loss of their examples and their number."""
        if steer is not None:
            raise LocalError("nothing that is computed from the data may change gradients with noise")
        from p2pfl.learning.trainers.private_optimizer import DEVIATION, WholeOptimizer  # noqa: PLC0415 - an extra

        self._model.train()
        suite, entropy, terms = self._example_noise.suite, self._example_noise.entropy, self._example_noise.terms
        coins = Coins(suite, entropy(SEED_BYTES), self._rate)
        noise = Gaussian(suite, entropy(SEED_BYTES), bytes(SEED_BYTES), DEVIATION)
        optimizer = WholeOptimizer(
            self._ordinary.optimizer,
            noise=terms.noise,
            clip=terms.clip,
            batch_size=self._expected,
            draw=noise.take,
        )
        losses: list[Tensor] = []
        steps = 0
        while steps < self._local_steps and (steps == 0 or self._clock() < until):
            chosen = torch.from_numpy(coins.take(len(self._data.train)).nonzero()[0])
            optimizer.zero_grad(set_to_none=True)
            for part in chosen.split(max(1, MAX_VALUES // self.size)) if len(chosen) else ():
                grads, loss = self._gradients(number, part)
                optimizer.take(grads)
                losses.append(loss)
            with blame(self._task, "optimizer", RoundFailed, f"round {number}: "):
                optimizer.finish()
            steps += 1
        return float(torch.cat(losses).mean()) if losses else _NO_LOSS, steps

    def _gradients(self, number: int, chosen: Tensor) -> tuple[dict[Tensor, Tensor], Tensor]:
        """Return the gradient of each example, [examples, ...] by trainable parameter, and the losses, [examples]."""
        model, task = self._model, self._task
        trained = {name: p.detach() for name, p in model.named_parameters() if p.requires_grad}
        held = {name: p.detach() for name, p in model.named_parameters() if not p.requires_grad}
        held |= dict(model.named_buffers())

        def loss_of(parameters: dict[str, Tensor], input: Nested, target: Nested) -> Tensor:
            def apply(*arguments: Nested, **named: Nested) -> Nested:
                return torch.func.functional_call(model, parameters | held, arguments, named)

            inputs, targets = on_tensors(lambda tensor: tensor[None], (input, target))
            return task.loss(call(model, inputs, apply), targets)

        each = torch.func.vmap(torch.func.grad_and_value(loss_of), in_dims=(None, 0, 0), randomness="different")
        with blame(task, "data", RoundFailed, f"round {number}: "):
            batch = on_tensors(lambda tensor: send(tensor, self._device), self._data.train.take(chosen))
        # The fused kernels of attention have no rule for `vmap`.
        with blame(task, "loss", RoundFailed, f"round {number}: "), sdpa_kernel(SDPBackend.MATH):
            grads, losses = each(trained, *batch)
        for what, values in (("loss", [losses]), ("gradient", list(grads.values()))):
            if not all(bool(torch.isfinite(value).all()) for value in values):
                raise RoundFailed(
                    f"training diverged in round {number}: the {what} of an example is not finite; lower the learning "
                    "rate in the task's optimizer, or bring its inputs to a smaller scale"
                )
        parameters = dict(model.named_parameters())
        return {parameters[name]: grad for name, grad in grads.items()}, losses


def verify_model(model: nn.Module, terms: ExampleTerms, task: str) -> None:
    """Check that a model can be trained with gradients of single examples.

    Args:
        model: the model; its parameters do not matter.
        terms: the terms of the noise.
        task: the task's name for the error message.

    Raises:
        InvalidConfig: the model has layers that mix examples, or Opacus is not installed.
    """
    validator = _validator()
    # Opacus replaces attention only because its hooks cannot follow it, and `torch.func` needs no hooks.
    parts = {name: part for name, part in model.train().named_modules() if type(part) is not nn.MultiheadAttention}
    refused = {name: errors for name, part in parts.items() if (errors := _errors_of(validator, part))}
    if refused:
        names = ", ".join(sorted(refused))
        reason = str(next(iter(refused.values()))[0]).split(". ")[0]
        raise InvalidConfig(
            f"{task}.model: privacy.examples cannot train {names}: {reason}; replace it, "
            "for example batch norm by nn.GroupNorm"
        )
    from p2pfl.learning.trainers.private_optimizer import verify_rounding  # noqa: PLC0415 - an extra

    verify_rounding(terms.noise, terms.clip, sum(p.numel() for p in model.parameters() if p.requires_grad))


def _errors_of(validator: Any, part: nn.Module) -> list[Exception]:
    is_checked = type(part) in validator.VALIDATORS and any(p.requires_grad for p in part.parameters(recurse=False))
    return list(validator.VALIDATORS[type(part)](part)) if is_checked else []


def _validator() -> Any:
    try:
        from opacus.validators import ModuleValidator  # noqa: PLC0415 - an extra
    except ImportError as error:
        raise InvalidConfig(
            "privacy.examples needs Opacus, which is not installed; pip install 'p2pfl-mesh[opacus]'"
        ) from error
    return ModuleValidator
