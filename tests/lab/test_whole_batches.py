"""A batch that holds all examples of a peer gives its exact gradient, whatever the others have."""

import numpy as np
import pytest
import torch

from p2pfl.lab.dense.kernels import TIERS, Pulls, kernel_for
from p2pfl.lab.dense.sampling import Shares, Uniform, sampler_of
from p2pfl.lab.results.outdated import MENDED, TRAINING_EXAMPLES, faults_of
from p2pfl.lab.scenario_task import task_and_data
from p2pfl.lab.simulate import simulate
from p2pfl.learning.space import Space
from p2pfl.learning.task import Examples
from tests.lab.scenarios import scenario

PARTS = np.split(np.arange(26), [5, 6, 9, 12, 20])
"""Shares of 5, 1, 3, 3, 8 and 6 examples."""


@pytest.mark.parametrize("is_bucketed", [False, True])
@pytest.mark.parametrize("batch_size", [5, 10**9])
@pytest.mark.parametrize("tier", TIERS)
def test_each_tier_descends_as_torch_does_on_the_whole_share(tier, batch_size, is_bucketed, monkeypatch):
    if is_bucketed:
        monkeypatch.setattr("p2pfl.lab.dense.sampling.MAX_PADDED", 0)
        monkeypatch.setattr("p2pfl.lab.dense.sampling.SMALLEST_BUCKET", 1)
    task, data = task_and_data(scenario())
    kernel = kernel_for(task, data.train, tier)
    space = Space(len(PARTS), kernel.blocks, torch.float32)
    start = torch.nn.utils.parameters_to_vector(task.model().parameters()).detach()
    batches = sampler_of(Shares.of(PARTS), batch_size, 0).draw(0, 0, 2)
    gradients, _ = kernel.gradient(space, space.from_rows(start), batches[:, 0])
    steps = kernel.steps(space, space.from_rows(start), batches, 0.5, Pulls(), None)
    for peer, part in enumerate(PARTS):
        rows = torch.from_numpy(part).expand(2, -1) if len(part) <= batch_size else batches[peer]
        model, models, losses = task.model(), [start], []
        for batch in rows:
            torch.nn.utils.vector_to_parameters(models[-1], model.parameters())
            losses.append(task.loss(model(data.train.inputs[batch]), data.train.targets[batch]))
            gradient = torch.nn.utils.parameters_to_vector(torch.autograd.grad(losses[-1], [*model.parameters()]))
            models.append(models[-1] - 0.5 * gradient)
        torch.testing.assert_close(space.rows(gradients)[peer], (start - models[1]) / 0.5)
        torch.testing.assert_close(space.rows(steps.x)[peer], models[2])
        torch.testing.assert_close(steps.loss[peer], torch.stack(losses).mean().detach())


def test_larger_shares_keep_their_minibatches():
    shares = Shares.of(PARTS)
    assert torch.equal(sampler_of(shares, 5, 7).draw(3, 0, 2)[4:], Uniform(shares, 5, 7).draw(3, 0, 2)[4:])


@pytest.mark.parametrize("batch_size", [3000, 10**9])
def test_one_large_share_does_not_pad_all_others(batch_size):
    shares = Shares.of([np.arange(5000 if peer in (7, 600) else 40 + peer % 30) for peer in range(1000)])
    batches = sampler_of(shares, batch_size, 7).draw(3, 0, 2)
    assert sum(bucket[:, 0].numel() for _, bucket in batches.buckets) < 2 * shares.counts.sum()
    drawn = Uniform(shares, 3000, 7).draw(3, 0, 2)[600]
    assert torch.equal(batches[500:700][100], drawn if batch_size == 3000 else torch.arange(5000).expand(2, -1))


@pytest.mark.parametrize("tier", ["stacked", "vmap"])
def test_kept_examples_survive_a_layer_that_works_in_place(tier):
    task, data = task_and_data(scenario())
    task.model = lambda: torch.nn.Sequential(torch.nn.SiLU(inplace=True), torch.nn.Linear(64, 10))
    kernel = kernel_for(task, data.train, tier)
    kernel.has_fixed_batches = True
    space = Space(2, kernel.blocks, torch.float32)
    x, batches = torch.linspace(-1, 1, 2 * space.size), torch.arange(8).view(2, 4)
    assert torch.equal(kernel.gradient(space, x, batches)[0], kernel.gradient(space, x, batches)[0])


@pytest.mark.parametrize("is_inference", [False, True])
def test_kept_examples_follow_a_pool_that_changes(is_inference):
    task, data = task_and_data(scenario())
    with torch.inference_mode(is_inference):  # as for the features of a frozen network
        inputs = data.train.inputs.clone()
    pool = Examples(inputs, data.train.targets.clone())
    kernel = kernel_for(task, pool, "stacked")
    kernel.has_fixed_batches = True
    space = Space(2, kernel.blocks, torch.float32)
    given = space, torch.linspace(-1, 1, 2 * space.size), torch.arange(8).view(2, 4)
    kernel.gradient(*given)
    pool.targets.zero_()
    assert torch.equal(kernel.gradient(*given)[0], kernel_for(task, pool, "stacked").gradient(*given)[0])


@pytest.mark.parametrize(("shape", "largest"), [((2,), 200), ((500, 2), 64), ((40_000,), 64)])
def test_long_examples_keep_small_chunks_although_the_model_is_small(shape, largest, monkeypatch):
    task, _ = task_and_data(scenario())
    task.model = lambda: torch.nn.Linear(2, 2)
    kernel = kernel_for(task, Examples(torch.zeros(4, *shape), torch.zeros(4, dtype=torch.int64)), "vmap")
    kernel.draws = False
    chunks = []
    monkeypatch.setattr(kernel, "_gradients", lambda _, batches, __: chunks.append(len(batches)) or 0.0)
    space = Space(200, kernel.blocks, torch.float32)
    kernel.gradient(space, space.zeros(), torch.arange(4).expand(200, -1))
    assert largest / 2 < max(chunks) <= largest


UNEQUAL = """
import numpy as np, torch, p2pfl

class Sum(p2pfl.Task):
    def model(self):
        return torch.nn.Linear(1, 1, bias=False)

    def data(self, settings):
        examples = p2pfl.Examples(torch.ones(407, 1), torch.full((407, 1), 3.0))
        return p2pfl.Data(examples, examples, owners=np.maximum(np.arange(407) - 399, 0))

    def loss(self, outputs, targets):
        return (outputs - targets).square().sum() / 2

    def metrics(self, outputs, targets):
        return {}

class Normed(Sum):
    def model(self):
        return torch.nn.Sequential(torch.nn.BatchNorm1d(1), torch.nn.Linear(1, 1))

class Squeezed(Sum):
    def loss(self, outputs, targets):
        return torch.nn.functional.binary_cross_entropy_with_logits(outputs.squeeze(), targets[:, 0] / 3)
"""


def with_single_examples(tmp_path, task, batch_size, observe=None):
    """Seven peers have one example, and one has 400."""
    (tmp_path / "unequal.py").write_text(UNEQUAL)
    data = {"task": f"{tmp_path}/unequal.py:{task}", "partition": "owners"}
    training = {"rounds": 1, "local_steps": 1, "learning_rate": 0.001, "batch_size": batch_size}
    return simulate(scenario(peers=8, data=data, training=training), observe=observe)


@pytest.mark.parametrize("batch_size", [8, 400])
def test_a_single_example_counts_once_in_a_loss_that_sums(batch_size, tmp_path):
    counts = []
    with_single_examples(tmp_path, "Sum", batch_size, lambda at: counts.append(at.gradients() / (at.models - 3)))
    assert sorted(counts[0].flatten().tolist()) == pytest.approx([1] * 7 + [batch_size], rel=1e-4)


@pytest.mark.parametrize("batch_size", [8, 400])
@pytest.mark.parametrize("task", ["Normed", "Squeezed"])
def test_a_task_that_refuses_a_batch_of_one_trains_on_a_single_example(task, batch_size, tmp_path):
    assert np.isfinite(with_single_examples(tmp_path, task, batch_size).frame["train_loss"].iloc[-1])


@pytest.mark.parametrize(("rows", "has_bias"), [(4, True), (4, False), (200, True)])
def test_a_layer_with_one_output_has_the_gradient_of_the_loop(rows, has_bias):
    task, data = task_and_data(scenario())

    class Squares(type(task)):
        def model(self):
            return torch.nn.Linear(64, 1, bias=has_bias)

        def loss(self, outputs, targets):
            return (outputs[:, 0] - targets).square().mean()

    results = []
    for tier in ("stacked", "loop"):
        kernel = kernel_for(Squares(), data.train, tier)
        space = Space(3, kernel.blocks, torch.float32)
        results.append(
            kernel.gradient(space, torch.linspace(-1, 1, 3 * space.size), torch.arange(3 * rows).view(3, -1))
        )
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-4)


def test_the_engines_agree_on_unequal_shares():
    terms = {"peers": 4, "data": {"partition": "quantity"}, "training": {"rounds": 2, "batch_size": 2000}}
    dense, simnet = (simulate(scenario(**terms, engine=engine)).evaluated for engine in ("dense", "simnet"))
    assert list(dense["peer_loss"]) == pytest.approx(list(simnet["peer_loss"]), rel=1e-5)


@pytest.mark.parametrize(
    ("values", "is_outdated"),
    [
        ({}, False),
        ({"training": {"batch_size": 239}}, True),
        ({"training": {"batch_size": 239}, "engine": "simnet"}, False),
        ({"training": {"batch_size": 500}, "peers": 3}, False),
        ({"data": {"task": "quadratics", "partition": "order"}, "peers": 16}, False),
        ({"data": {"task": "quadratics", "partition": "order"}, "peers": 9}, True),
        ({"data": {"task": "gone.py:Mine"}}, True),
        ({"data": {"task": "gone.py:Mine", "partition": "replacement"}}, False),
    ],
)
def test_stored_runs_are_outdated_if_a_whole_share_may_have_been_sampled(values, is_outdated):
    assert bool(faults_of(scenario(**values), {"mended": MENDED.keys() - {"whole-batch"}})) == is_outdated


@pytest.mark.parametrize("task", TRAINING_EXAMPLES)
def test_the_listed_sizes_are_those_of_the_data(task):
    assert len(task_and_data(scenario(data={"task": task}))[1].train) == TRAINING_EXAMPLES[task]
