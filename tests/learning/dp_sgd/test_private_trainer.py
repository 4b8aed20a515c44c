"""Local steps with noise: how much there is, that one example moves no step by more than its bound, what is refused."""

import math
import random
import time
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.terms import AveragingTerms, ExampleTerms, TrainingTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import batch_width
from p2pfl.learning.dp_sgd.example_gradients import ExampleGradients, Objective
from p2pfl.learning.dp_sgd.noisy_sum import CLIP_UNITS, DEVIATION, add_noise
from p2pfl.learning.dp_sgd.private_layers import verify_layers
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.examples import DatasetExamples, joined
from p2pfl.learning.task import Data, Examples, Task, blame
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import Vector, flatten

LITTLE = 0.01
"""The least noise that charters allow; it hides nothing."""
RATE = 0.5
SUITE = suite("aes", clock=time.perf_counter)
GENERATOR = torch.Generator().manual_seed(5)
INPUTS = torch.randn(40, 6, generator=GENERATOR)
EXAMPLES = Examples(INPUTS, INPUTS[:, :3].argmax(1))
ENTROPY = random.Random()  # noqa: S311 - with that of the system, statistical assertions would fail by chance


@pytest.fixture(autouse=True)
def seed():
    ENTROPY.seed(0)


class Linear(Task):
    """The task's optimizer is SGD at a rate of `RATE`, so that steps can be computed by hand."""

    def model(self) -> nn.Module:
        return nn.Linear(6, 3)

    def data(self, settings: object) -> Data:
        return Data(EXAMPLES, EXAMPLES)

    def optimizer(self, parameters: object) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=RATE)  # type: ignore[arg-type]


def trainer(
    task: Task | None = None,
    examples: Examples = EXAMPLES,
    *,
    noise: float = LITTLE,
    clip: float = 1.0,
    samples_min: int = 1,
    **changes: int,
) -> Trainer:
    terms = ExampleTerms(noise=noise, clip=clip, epsilon=8.0, samples_min=samples_min)
    arguments = {"local_steps": 1, "batch_size": len(examples), "seed": 0} | changes
    example_noise = ExampleNoise(terms, SUITE, ENTROPY.randbytes)
    return Trainer(
        task or Linear(),
        Data(examples, examples),
        example_noise=example_noise,
        clip_norm=0.0,
        **arguments,  # type: ignore[arg-type]
    )


def step_of(one: Trainer, start: Vector | None = None) -> Tensor:
    """Return the mean gradient, with noise, that one step took."""
    start = flatten(one.model) if start is None else start
    return torch.from_numpy((start - one.train(start, 0).vector) / RATE)


def clipped_mean(one: Trainer, examples: Examples, clip: float) -> Tensor:
    """Compute by hand what `step_of` is without noise, example by example."""
    total = torch.zeros(one.size)
    for input, target in zip(examples.inputs, examples.targets, strict=True):
        one.model.zero_grad()
        Linear().loss(one.model(input[None]), target[None]).backward()
        gradient = torch.cat([p.grad.reshape(-1) for p in one.model.parameters() if p.grad is not None])
        total += gradient * min(1.0, clip / float(gradient.norm()))
    return total / len(examples.inputs)


@pytest.mark.parametrize("clip", [0.1, 0.7, 100.0])
def test_a_step_is_the_mean_of_clipped_gradients(clip: float) -> None:
    one = trainer(clip=clip)
    start = flatten(one.model)
    expected = clipped_mean(one, EXAMPLES, clip)
    noise = LITTLE * clip / len(EXAMPLES)
    assert float((step_of(one, start) - expected).abs().max()) < 6 * noise + 1e-5


def test_gradients_reach_their_own_parameters_in_whatever_order_the_optimizer_has_them() -> None:
    class Reversed(Linear):
        def optimizer(self, parameters: object) -> torch.optim.Optimizer:
            return torch.optim.SGD(reversed(list(parameters)), lr=RATE)  # type: ignore[call-overload]

    one = trainer(Reversed())
    start = flatten(one.model)
    expected = clipped_mean(one, EXAMPLES, 1.0)
    assert float((step_of(one, start) - expected).abs().max()) < 6 * LITTLE / len(EXAMPLES) + 1e-5


def test_a_minibatch_in_parts_is_the_same_minibatch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_width, "MAX_VALUES", 500)
    one = trainer()
    start = flatten(one.model)
    expected = clipped_mean(one, EXAMPLES, 1.0)
    assert float((step_of(one, start) - expected).abs().max()) < 6 * LITTLE / len(EXAMPLES) + 1e-5


@pytest.mark.parametrize("batch_size", [1, 10, 40])
def test_noise_has_the_stated_size_whatever_the_minibatch(batch_size: int) -> None:
    """Gradients are zero, so steps are noise alone; the step is divided by the expected size of a minibatch."""

    class Wide(Linear):
        def model(self) -> nn.Module:
            return nn.Linear(6, 3000)

        def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
            return (outputs * 0.0).sum()

    noise, clip = 3.0, 0.25
    step = step_of(trainer(Wide(), noise=noise, clip=clip, batch_size=batch_size))
    expected = noise * clip / batch_size
    assert float(step.std()) == pytest.approx(expected, rel=0.04)
    assert abs(float(step.mean())) < 6 * expected / math.sqrt(step.numel())


def test_one_example_cannot_move_a_step_by_more_than_the_clip() -> None:
    """Its loss is a million times as large, and depends on all others where a task sees more than one at a time."""

    class Coupled(Linear):
        def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
            return nn.functional.cross_entropy(outputs * outputs.detach().abs().sum(), targets)

    loud = EXAMPLES.inputs.clone()
    loud[7] *= 1e6
    one, other = (trainer(Coupled(), Examples(inputs, EXAMPLES.targets)) for inputs in (EXAMPLES.inputs, loud))
    start = flatten(one.model)
    moved = float((step_of(one, start) - step_of(other, start)).norm()) * len(EXAMPLES)
    assert moved <= 2.0 + 12 * LITTLE * math.sqrt(one.size), "from one bounded gradient to another"


def test_noise_and_minibatches_are_never_the_same_again() -> None:
    one, other = trainer(noise=1.0, batch_size=20), trainer(noise=1.0, batch_size=20)
    start = flatten(one.model)
    first = one.train(start, 0)
    assert (first.vector != other.train(start, 0).vector).all(), "equal seeds"
    restored = trainer(noise=1.0, batch_size=20)
    state = one.state()
    again = one.train(start, 1)
    restored.restore(state)
    assert (restored.train(start, 1).vector != again.vector).all(), "and after a restart"


def test_minibatches_are_drawn_by_a_coin_for_each_example(monkeypatch: pytest.MonkeyPatch) -> None:
    drawn: list[Tensor] = []
    monkeypatch.setattr(ExampleGradients, "sum", lambda _, chosen: drawn.append(chosen) or np.zeros(21, np.int64))
    steps, batch = 1000, 4
    one = trainer(batch_size=batch, local_steps=steps)
    assert one.train(flatten(one.model), 0).steps == steps
    sizes = torch.tensor([float(len(each)) for each in drawn])
    assert sizes.min() == 0, "some are empty: 1000 (1 - 1/10)^40 = 15 in the mean"
    assert float(sizes.mean()) == pytest.approx(batch, abs=6 * math.sqrt(batch / steps))
    assert float(sizes.var()) == pytest.approx(batch * 0.9, rel=0.5)
    counts = torch.cat(drawn).bincount(minlength=len(EXAMPLES)).double()
    assert counts.min() > 50
    assert counts.max() < 160


def test_private_steps_learn_something() -> None:
    one = trainer(noise=1.0, batch_size=40, local_steps=60)
    start = flatten(one.model)
    trained = one.train(start, 0)
    assert one.evaluate(trained.vector)["accuracy"] > one.evaluate(start)["accuracy"] + 0.2
    assert trained.steps == 60


def test_what_is_frozen_stays_and_dropout_is_drawn_for_each_example() -> None:
    class Partly(Linear):
        def model(self) -> nn.Module:
            model = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.5), nn.GroupNorm(2, 8), nn.Linear(8, 3))
            model[0].requires_grad_(False)
            return model

    one = trainer(Partly(), noise=1.0)
    before = one.model[0].weight.clone()
    one.train(flatten(one.model), 0)
    assert torch.equal(one.model[0].weight, before)


def test_no_single_seed_of_torch_gives_the_dropout_of_a_whole_step(monkeypatch, capsys):
    monkeypatch.setattr(batch_width, "_MAX_WIDTH", 4)

    class Noting(Linear):
        def loss(self, outputs, targets):
            print(torch.initial_seed())  # noqa: T201 - a list would be put back
            return super().loss(outputs, targets)

    one = trainer(Noting(), batch_size=len(EXAMPLES), local_steps=1)
    one.train(one.start(), 0)
    assert len(set(capsys.readouterr().out.split())) >= 10, "ten batches or more"


# The noisy count


def counting(count=None, epsilon=3.0, noise=4.0):
    return ExampleNoise(
        ExampleTerms(noise=noise, clip=1.0, epsilon=epsilon, rate=0.25), SUITE, ENTROPY.randbytes, count
    )


def counting_trainer(task, train, test=EXAMPLES, count=40):
    training = TrainingTerms(local_steps=2, batch_size=1024)
    averaging = AveragingTerms(weights="samples", samples_max=100)
    return make_trainer(task, Data(train, test), training, averaging, 0, counting(count))


def test_a_count_has_the_noise_that_the_budget_pays_for_and_is_at_least_one():
    counts = np.array([counting().draw_count(1000) for _ in range(2000)])
    assert counts.mean() == pytest.approx(1000, abs=3)
    assert counts.std() == pytest.approx(20, rel=0.1)
    assert min(counting().draw_count(0) for _ in range(50)) == 1
    assert counting(epsilon=128.0).draw_count(1000) == pytest.approx(1000, abs=8)


@pytest.mark.parametrize(
    ("count", "batch_size", "rate", "divisor"),
    [(1, 1024, 0.25, 256), (2000, 1024, 0.25, 500), (2**20, 1024, 2**-10, 1024), (25, 32, 0.25, 32)],
)
def test_rate_and_divisor_follow_from_the_noisy_count_alone(count, batch_size, rate, divisor):
    assert {counting(count).sampling(examples, batch_size) for examples in (0, 25, 10**6)} == {(rate, divisor)}


@pytest.mark.parametrize("noise", [0.01, 4.29, 1000.0])
def test_the_noise_is_at_least_its_multiple_of_what_one_example_can_move_the_rounded_sum(noise):
    size, terms = 400, ExampleTerms(noise=noise, clip=2.0, epsilon=3.0, rate=0.25)

    def released(total, noise_value):
        total = torch.tensor(total)
        unit = add_noise(total, torch.full((size,), int(noise_value)), terms)
        return total.numpy() * unit

    before = np.full(size, -1)  # just below a step of the rounding, so that each value gains by it
    moved = np.linalg.norm(released(before + CLIP_UNITS // 20, 0) - released(before, 0))
    deviation = released(np.zeros(size, np.int64), DEVIATION)[0]
    assert deviation >= noise * moved
    assert deviation == pytest.approx(noise * terms.clip, rel=0.03)


# No example ends a training


class Unreadable(torch.utils.data.Dataset):
    def __len__(self):
        return len(EXAMPLES) + 1

    def __getitem__(self, index):
        if not index:
            raise OSError("a damaged picture")
        return EXAMPLES.inputs[index - 1], EXAMPLES.targets[index - 1]


def with_first(value=0.5, target=0):
    return joined([Examples(torch.full((1, 6), value), torch.tensor([target])), EXAMPLES])


FAULTY = {
    "nan": with_first(math.nan),
    "inf": with_first(math.inf),
    "no such class": with_first(target=7),
    "unreadable": DatasetExamples(Unreadable(), Linear().collate),
}


def sum_of(examples, model, count=None):
    objective = Objective(Linear().loss, "the loss", lambda method: blame(Linear(), method))
    gradients = ExampleGradients(objective, model, list(model.parameters()), examples, 1.0, 64)
    # Places are random. Here each example keeps its own, counted from the end.
    gradients._draw_places = lambda indices, width: [(len(examples) - index) % min(16, width) for index in indices]
    return gradients.sum(torch.arange(count or len(examples))).tolist()


@pytest.mark.parametrize("examples", FAULTY.values(), ids=FAULTY)
def test_an_example_that_fails_counts_as_zero_and_the_operator_is_told(examples):
    model = Linear().model()
    assert sum_of(examples, model) == sum_of(EXAMPLES, model)
    one = trainer(examples=examples)
    first, second = (one.train(one.start(), number) for number in range(2))
    assert np.isfinite(first.vector).all()
    assert first.note.startswith("some training examples add nothing to the model: ")
    assert not second.note


def test_one_example_more_adds_exactly_its_own_integers():
    model, more = nn.Sequential(nn.Linear(6, 19), nn.Tanh(), nn.Linear(19, 3)), with_first(1e4)
    alone = sum_of(more, model, count=1)
    assert sum_of(more, model) == np.add(sum_of(EXAMPLES, model), alone).tolist()
    assert sum(value * value for value in alone) <= CLIP_UNITS**2


def test_a_member_without_examples_sends_noise():
    nothing = EXAMPLES.subset(torch.arange(0))
    one = counting_trainer(Linear(), nothing, nothing)
    start = one.start()
    assert one.evaluate(start) == {}
    trained = one.train(start, 0)
    assert (trained.vector != start).all()
    assert math.isnan(trained.loss)
    assert "sends only noise" in trained.note
    assert "is not evaluated" in trained.note


def test_an_evaluation_that_fails_is_a_note():
    one = counting_trainer(Linear(), EXAMPLES, FAULTY["no such class"])
    assert one.evaluate(one.start()) == {}
    assert "Linear.loss raised IndexError" in one.train(one.start(), 0).note


# What is refused


def refused(fault: type[Exception], *, task: Task | None = None, **settings: object) -> str:
    with pytest.raises(fault) as raised:
        one = trainer(task, **settings)  # type: ignore[arg-type]
        one.train(flatten(one.model), 0)
    assert len(str(raised.value).splitlines()) == 1
    return str(raised.value)


def test_layers_that_mix_examples_are_refused_by_name() -> None:
    class Normed(Linear):
        def model(self) -> nn.Module:
            return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))

    told = refused(InvalidConfig, task=Normed())
    assert told.startswith("Normed.model: privacy.examples cannot train 1: batch norm mixes the examples")
    assert told.endswith("replace it, for example by nn.GroupNorm")


@pytest.mark.parametrize(
    ("layer", "reason"),
    [
        (nn.BatchNorm2d(4, affine=False), "batch norm mixes"),
        (nn.InstanceNorm1d(4, track_running_stats=True), "running statistics have no noise"),
        (nn.BatchNorm1d(4).requires_grad_(False), "batch norm mixes"),
        (nn.BatchNorm1d(4).eval(), "batch norm mixes"),
        (nn.Embedding(4, 4, max_norm=1.0).requires_grad_(False), "set max_norm=None"),
        (nn.EmbeddingBag(4, 4, sparse=True), "set sparse=False"),
        (nn.LazyLinear(4), "give the size"),
    ],
)
def test_other_layers_without_gradients_of_single_examples_are_refused(layer, reason):
    with pytest.raises(InvalidConfig, match=reason):
        verify_layers(nn.Sequential(layer), "Own")


@pytest.mark.parametrize("normalize", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_a_spectral_norm_advances_once_in_a_step_as_in_plain_training(normalize):
    class Normalized(Linear):
        def model(self):
            return normalize(nn.Linear(6, 3))

    one, plain = trainer(Normalized()), Normalized().model()
    for parameter in one.model.parameters():  # so that the iteration is far from its end
        nn.init.normal_(parameter, generator=torch.Generator().manual_seed(1))
    plain.load_state_dict(one.model.state_dict())
    plain(INPUTS)
    expected = clipped_mean(SimpleNamespace(model=plain.eval(), size=21), EXAMPLES, 1.0)
    step_of(one)
    moved = parameters_to_vector(plain.parameters()) - parameters_to_vector(one.model.parameters())
    assert torch.allclose(moved / RATE, expected, atol=0.002)
    assert all(map(torch.allclose, one.model.buffers(), plain.buffers(), strict=False))


def test_a_peer_with_too_few_examples_does_not_start() -> None:
    assert "40 training examples, and privacy.examples.samples_min is 41" in refused(InvalidConfig, samples_min=41)


def test_a_task_that_measures_its_data_is_refused() -> None:
    class Measuring(Linear):
        def measure(self, model: nn.Module, train: Examples) -> bool:
            return True

    assert "Measuring.measure took numbers from the data that no noise hides" in refused(RoundFailed, task=Measuring())


def test_more_noise_than_rounding_bears_is_refused() -> None:
    class Vast(Linear):
        def model(self) -> nn.Module:
            return nn.Linear(6, 600_000, bias=False)

    assert "rounding would take 6% of the clip; lower noise" in refused(InvalidConfig, task=Vast(), noise=1000.0)


def test_a_model_that_keeps_something_of_its_inputs_is_refused() -> None:
    class Keeping(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.linear = nn.Linear(6, 3)
            self.register_buffer("seen", torch.zeros(6))

        def forward(self, inputs: Tensor) -> Tensor:
            self.seen.add_(inputs[0])
            return self.linear(inputs)  # type: ignore[no-any-return]

    class Task(Linear):
        def model(self) -> nn.Module:
            return Keeping()

    assert "in-place" in refused(RoundFailed, task=Task())


def test_other_algorithms_are_refused() -> None:
    example_noise = ExampleNoise(
        ExampleTerms(noise=1.0, clip=1.0, epsilon=8.0, samples_min=1), SUITE, ENTROPY.randbytes
    )
    terms = TrainingTerms(algorithm="qg-dsgdm")
    with pytest.raises(InvalidConfig, match=r"DP does not work with training\.algorithm = qg-dsgdm"):
        make_trainer(Linear(), Data(EXAMPLES, EXAMPLES), terms, AveragingTerms(), 0, example_noise)
