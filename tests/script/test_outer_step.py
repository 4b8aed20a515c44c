"""A script validates the average, and trains from the round's start. The peer's trainer and its socket are real."""

import copy
import threading
import warnings
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from safetensors.numpy import save_file
from torch import nn
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.core.moved import Moved
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.disk.run_files import MODEL_FILE
from p2pfl.node.jobs.training.script.channel import connect
from p2pfl.node.jobs.training.script.task import link_of
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.script import frameworks
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.links import opening, peer_link
from p2pfl.script.links.ranks.link import RanksLink
from p2pfl.script.links.remote import link as remote
from p2pfl.script.stops import ScriptStopped
from p2pfl.script.torch_weights import TorchWeights
from tests.models.joining import banks
from tests.script.pipes import Pipes
from tests.script.stand_in import Crash, in_threads, run_ranks, verify_success, with_library

ROUNDS = 4
INPUTS = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
OTHERS = np.random.default_rng(0).normal(0, 0.05, (ROUNDS, 12)).astype(np.float32)
"""What the other members add to each average."""


def network():
    model = nn.Linear(4, 3, bias=False)
    model.weight.data = torch.linspace(-1, 1, 12).reshape(3, 4)
    return model


def values(model):
    return model.weight.detach().flatten().tolist()


def train(model, optimizer=None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.1)
    optimizer.zero_grad()
    model(INPUTS).square().mean().backward()
    optimizer.step()


class Job:
    """A member whose peer runs in a thread. `updates` and `averages` have an entry for each round."""

    def __init__(self, folder):
        self.folder = folder
        self.updates, self.averages = [], []
        self.thread = None

    @property
    def sent(self):
        return [each.vector.tolist() for each in self.updates]

    def connect(self, home):
        if self.thread is None:
            self.thread = threading.Thread(target=self._run, args=(home,), daemon=True)
            self.thread.start()
        while len(self.averages) < ROUNDS:
            assert self.thread.is_alive()
            if channel := connect(home.run_path):
                return channel
            self.thread.join(0.01)
        return None

    def _run(self, home):
        peer = Peer.prepare(home)
        vector = peer.initial.take()
        for round, others in enumerate(OTHERS):
            self.updates.append(peer.trainer.train(vector, round, members=3, has_average=True))
            vector = self.updates[-1].vector + others
            self.averages.append(vector.tolist())
        save_file({"weight": vector.reshape(3, 4)}, home.run_path / MODEL_FILE)
        link_of(peer.federation.task.task)._hang_up()


@pytest.fixture
def new_job(tmp_path, monkeypatch):
    jobs = []

    def new_job(algorithm="spectral"):
        (path := tmp_path / str(len(jobs))).mkdir()
        jobs.append(Job(banks(path, network(), rounds=ROUNDS, local_steps=1, algorithm=algorithm)[0]))
        return jobs[-1]

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(peer_link.PeerProcess, "connect", lambda self: jobs[-1].connect(self.home()))
    return new_job


def own_range(folder, model, validate):
    federation = p2pfl.join(folder, model, total_steps=ROUNDS)
    for _ in range(ROUNDS):
        train(model)
        assert federation.step()
        validate()


def over_federation(folder, model, validate):
    for _ in (federation := p2pfl.join(folder, model, total_steps=ROUNDS)):
        train(model)
        assert federation.step()
        validate()


def with_batches(folder, model, validate):
    federation, loader = p2pfl.join(folder, model, total_steps=ROUNDS), [0]
    while not federation.is_finished:
        for _ in federation.batches(loader):
            train(model)
        assert federation.step()
        validate()


def with_steps_inside_epoch(folder, model, validate):
    federation = p2pfl.join(folder, model, total_steps=ROUNDS)
    loader = federation.epoch([0, 1])
    for _ in range(ROUNDS // len(loader)):
        for _ in loader:
            train(model)
            assert federation.step()
            validate()


def with_rounds_inside_epoch(folder, model, validate):
    federation = p2pfl.join(folder, model, total_steps=ROUNDS // 2)
    for _ in range(ROUNDS // 2):
        for _ in federation.epoch([0, 1]):
            train(model)
        assert federation.step()
        validate()


def with_trainer(folder, model, validate):
    rounds = TrainerRounds(folder, model, [], ROUNDS, {})
    while not rounds.is_finished:
        rounds.begin_batch()
        train(model)
        rounds.steps.count()
        rounds.next_round(None)
        assert rounds.is_global
        validate()
    rounds.finish()


def with_lightning(folder, model, validate):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = model.weight

        def training_step(self, _):
            return model(INPUTS).square().mean()

        def validation_step(self, _):
            validate()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    callbacks = [p2pfl.LightningCallback(folder, evaluate=None)]
    trainer = lightning.Trainer(max_epochs=ROUNDS, callbacks=callbacks, num_sanity_val_steps=0, logger=False)
    trainer.fit(Module(), DataLoader([0]), DataLoader([0]))


def with_hugging_face(folder, model, validate):
    transformers = pytest.importorskip("transformers")

    class Trainer(transformers.Trainer):
        def compute_loss(self, *_, **__):
            return model(INPUTS).square().mean()

        def evaluate(self, *_, **__):
            validate()
            return {}

    options = {"lr_scheduler_type": "constant", "max_grad_norm": 0, "eval_strategy": "epoch", "report_to": []}
    arguments = transformers.TrainingArguments("out", num_train_epochs=ROUNDS, use_cpu=True, **options)
    rows, optimizers = [{"input": 0}], (torch.optim.SGD(model.parameters(), 0.1), None)
    callbacks = [p2pfl.HuggingFaceCallback(folder, evaluate=None)]
    Trainer(model, arguments, train_dataset=rows, eval_dataset=rows, optimizers=optimizers, callbacks=callbacks).train()


def run(job, loop):
    """Return the models that a loop has validated."""
    model, validated = network(), []
    loop(job.folder, model, lambda: validated.append(values(model)))
    return validated


@pytest.mark.parametrize(
    ("loop", "algorithm"),
    [
        (over_federation, "spectral"),
        (over_federation, "diloco"),
        (over_federation, "fedadam"),
        (with_batches, "spectral"),
        (with_steps_inside_epoch, "spectral"),
        (with_rounds_inside_epoch, "fedavgm"),
        (with_trainer, "spectral"),
        pytest.param(with_lightning, "spectral", marks=[pytest.mark.long, with_library]),
        pytest.param(with_hugging_face, "spectral", marks=[pytest.mark.long, with_library]),
    ],
)
def test_a_loop_validates_the_average_and_trains_as_one_that_gets_the_start_at_once(new_job, loop, algorithm):
    starts = run(plain := new_job(algorithm), own_range)
    assert starts[0] != plain.averages[0]
    validated = run(job := new_job(algorithm), loop)
    assert validated == (job.averages[1::2] if loop is with_rounds_inside_epoch else job.averages)
    assert job.sent == plain.sent


def test_the_peer_computes_the_step_while_the_script_validates(new_job, monkeypatch):
    def extrapolate(*_):
        order.append(is_validating.wait(10))

    is_validating, order = threading.Event(), []
    monkeypatch.setattr("p2pfl.learning.algorithms.spectral.extrapolate", extrapolate)
    over_federation(new_job().folder, network(), is_validating.set)
    assert order == [True, True]


def test_a_changed_tensor_moves_by_the_difference_and_keeps_its_zeros(new_job):
    start = np.array(run(new_job("fedavgm"), own_range)[0])
    job, model, begun = new_job("fedavgm"), network(), []
    mask = torch.arange(12).reshape(3, 4) % 2
    for _ in (federation := p2pfl.join(job.folder, model)):
        begun.append(values(model))
        train(model)
        federation.step()
        model.weight.data *= 0.9 * mask
    assert begun[1][::2] == [0] * 6
    assert begun[1][1::2] == pytest.approx((start - 0.1 * np.array(job.averages[0]))[1::2])


@pytest.mark.filterwarnings("ignore:.*has not changed in round 3")
@pytest.mark.parametrize("crash_at", [None, 2])
@pytest.mark.parametrize("library", [torch, np])
def test_pruned_weights_stay_zero_once_the_average_has_their_zeros_and_that_is_no_training(
    new_job, monkeypatch, library, crash_at
):
    def script(crash_at=None):
        with p2pfl.join(job.folder, model) as federation:
            for round in federation:
                if round == crash_at:
                    raise Crash
                begun.append(weight.flatten().tolist()[::2])
                if round != 2:
                    weight[:] -= 0.1 * library.asarray(mask)
                federation.step()
                weight[:] *= library.asarray(mask)

    mask = np.arange(12, dtype=np.float32).reshape(3, 4) % 2
    monkeypatch.setitem(globals(), "OTHERS", OTHERS * mask.ravel())
    job, model, begun = new_job("fedavgm"), network(), []
    weight = model.weight.detach()
    if library is np:
        model = {"weight": (weight := weight.numpy())}
    if crash_at:
        with pytest.raises(Crash):
            script(crash_at)
    script()
    assert begun[1:] == [[0] * 6] * 3
    assert job.updates[2].moved is Moved.NOTHING


def between_a_trainers_rounds(folder, change):
    """Call `change` with the weight and this member's own last values, and then save a checkpoint."""
    model = network()
    rounds = TrainerRounds(folder, model, [], ROUNDS, {})
    while not rounds.is_finished:
        rounds.begin_batch()
        train(model)
        own = model.weight.detach().clone()
        rounds.steps.count()
        rounds.next_round(None)
        if not rounds.is_finished:
            change(model.weight.data, own)
            rounds.check_checkpoint()
    rounds.finish()


def prune(weight, _):
    weight[weight.abs() < 0.5] = 0


@pytest.mark.parametrize("change", [prune, lambda weight, _: weight.clamp_(-0.3, 0.4)], ids=["prune", "clamp"])
def test_pruning_and_clamping_between_a_trainers_rounds_bring_no_warning(new_job, change):
    with warnings.catch_warnings(record=True, action="always") as given:
        between_a_trainers_rounds(new_job().folder, change)
    assert [str(each.message) for each in given] == []


@pytest.mark.parametrize("bound", [0.4, 9])
@pytest.mark.allow("trains-alone")
def test_a_trainer_that_goes_back_to_its_own_weights_is_warned_even_if_it_clamps_them(new_job, bound):
    with pytest.warns(p2pfl.ScriptWarning) as given:
        between_a_trainers_rounds(new_job().folder, lambda weight, own: weight.copy_(own.clamp(-bound, bound)))
    for text in ("in place of the global model", "has replaced the global model"):
        assert any(text in str(each.message) for each in given)


def test_a_step_that_is_repeated_after_a_restart_leaves_the_average(new_job):
    def script(crash_at=None):
        model, state = network(), {"validated": 0}
        with p2pfl.join(job.folder, model, keep=[state], total_steps=ROUNDS) as federation:
            for epoch in federation:
                train(model)
                federation.step()
                validated.append(values(model))
                if epoch == crash_at:
                    raise Crash
                state["validated"] += 1

    run(plain := new_job(), own_range)
    job, validated = new_job(), []
    with pytest.raises(Crash):
        script(crash_at=1)
    script()
    assert validated == [job.averages[round] for round in (0, 1, 1, 2, 3)]
    assert job.sent == plain.sent


def test_a_loop_that_gets_the_start_at_once_gets_the_same_after_a_restart(new_job):
    def script(crash_at=None):
        with p2pfl.join(job.folder, model := network(), total_steps=ROUNDS) as federation:
            for step in range(federation.steps_done, ROUNDS):
                if step == crash_at:
                    raise Crash
                train(model)
                federation.step()

    run(plain := new_job(), own_range)
    job = new_job()
    with pytest.raises(Crash):
        script(crash_at=2)
    script()
    assert job.sent == plain.sent


def test_over_ssh_a_lost_connection_repeats_no_round(new_job, monkeypatch):
    def validate():
        validated.append(values(model))
        pipes.cut()

    run(plain := new_job(), own_range)
    job, model, validated = new_job(), network(), []
    pipes = Pipes(lambda _: peer_link.open_link(job.folder, None))
    monkeypatch.setenv("P2PFL_VIA", "pipes")
    monkeypatch.setattr(opening, "run_command", pipes.dial)
    monkeypatch.setattr(frameworks, "open_link", opening.open_link)
    monkeypatch.setattr(remote, "MAX_PAUSE_SECONDS", 0)
    for _ in (federation := p2pfl.join("elsewhere", model, total_steps=ROUNDS)):
        train(model)
        federation.step()
        validate()
    assert pipes.connections > 2
    assert validated == job.averages
    assert job.sent == plain.sent


@pytest.mark.parametrize("habit", ["waits", "restores the average", "no longer tells"])
def test_a_script_that_does_not_train_counts_as_idle(new_job, habit):
    job, model, loader = new_job("fedavgm"), network(), [0]
    federation = p2pfl.join(job.folder, model, total_steps=ROUNDS)
    for _ in federation.batches(loader):
        train(model)
    federation.step()
    average = copy.deepcopy(model.state_dict())
    if habit != "no longer tells":
        list(federation.batches(loader))
        assert values(model) != job.averages[0]
    if habit == "restores the average":
        model.load_state_dict(average)
    with pytest.warns(UserWarning, match="has not changed in round 2"):
        federation.step()
    assert [each.moved for each in job.updates] == [Moved.PARAMETERS, Moved.NOTHING]
    assert job.updates[1].norm == 0
    with pytest.warns(UserWarning, match="has left the loop"):
        federation.close()


def test_copies_of_the_average_and_of_the_start_bring_no_warning(new_job):
    model = network()
    state = {"best": model.weight.detach().clone(), "anchor": model.weight.detach().clone()}
    with p2pfl.join(new_job().folder, model, keep=[state]) as federation:
        for epoch in federation:
            state["anchor"].copy_(model.weight.detach())
            torch.save(model.state_dict(), f"start-{epoch}.pt")
            train(model)
            federation.step()
            state["best"].copy_(model.weight.detach())
            torch.save(model.state_dict(), f"average-{epoch}.pt")
    assert federation._session.watch.end_check.run().has_result


def test_a_script_that_goes_back_to_its_own_weights_after_step_is_stopped(new_job):
    def script():
        for _ in (federation := p2pfl.join(new_job("fedavgm").folder, model)):
            for _ in range(2):
                train(model, torch.optim.SGD(model.parameters(), 1e-3))
            own = copy.deepcopy(model.state_dict())
            if federation.step() and not federation.is_finished:
                model.load_state_dict(own)

    model = network()
    with pytest.raises(ScriptStopped, match="in round 2 the model jumped back"):
        script()


class Lookahead(torch.optim.SGD):
    def step(self):
        for weight in self.param_groups[0]["params"]:
            slow = self.state[weight].setdefault("slow", weight.detach().clone())
            slow.lerp_(weight.data - 0.1 * weight.grad, 0.5)
            weight.data.copy_(slow)


def test_weights_that_an_optimizer_holds_follow(new_job):
    def script(job, steps):
        model = network()
        optimizer = Lookahead(model.parameters())
        federation = p2pfl.join(job.folder, model, keep=[optimizer], total_steps=ROUNDS)
        for _ in steps or federation:
            train(model, optimizer)
            federation.step()
        return job.sent

    np.testing.assert_allclose(script(new_job(), None), script(new_job(), range(ROUNDS)), atol=1e-6)


@pytest.mark.parametrize("fetches", ["at the top", "after step"])
@pytest.mark.parametrize("library", ["numpy", pytest.param("jax.numpy", marks=pytest.mark.long)])
def test_arrays_get_the_start_wherever_a_script_fetches_them(new_job, library, fetches):
    def script(job, steps):
        weight = pytest.importorskip(library).array(network().weight.detach().numpy())
        federation = p2pfl.join(job.folder, {"weight": weight}, total_steps=ROUNDS)
        arrays, validated = federation.model, []
        for _ in steps or federation:
            if fetches == "at the top":
                arrays = federation.model
            federation.model = {"weight": arrays["weight"] - 0.1 * arrays["weight"] ** 3}
            federation.step()
            arrays = federation.model
            validated.append(arrays["weight"].ravel().tolist())
        return validated

    starts = script(plain := new_job(), range(ROUNDS))
    validated = script(job := new_job(), None)
    assert validated == (starts if (library, fetches) == ("jax.numpy", "after step") else job.averages)
    assert job.sent == plain.sent


def sharded_rank(_, folder, expected):
    from torch.distributed.fsdp import fully_shard

    job, model, validated = Job(folder), fully_shard(network()), []
    peer_link.PeerProcess.connect = lambda self: job.connect(self.home())
    for _ in (federation := p2pfl.join(folder, model, total_steps=ROUNDS)):
        train(model)
        federation.step()
        validated.append(model.state_dict()["weight"].full_tensor().flatten().tolist())
        with torch.no_grad():
            model(INPUTS)  # This leaves the root's parameters gathered.
    np.testing.assert_allclose(validated, expected, atol=1e-5)


@pytest.mark.long
def test_the_shards_of_two_ranks_get_the_average_and_then_the_start(new_job, tmp_path):
    run(plain := new_job(), own_range)
    verify_success(run_ranks(tmp_path, 2, sharded_rank, new_job().folder, plain.averages))


def test_all_ranks_move_by_the_same_step(monkeypatch):
    def rank_of(group):
        model = nn.Linear(1, 1)
        weights = TorchWeights(model, [])
        weights.write(average)
        model.bias.data += 10
        request = Mock(tensors=average, start=start) if group.rank == 0 else Mock(tensors={}, start=None)
        RanksLink(group, Mock() if group.rank == 0 else None).load_start(request, weights.add_outer_step)
        return model.weight.item(), model.bias.item()

    average, start = ({"weight": raw_of(torch.tensor([[x]])), "bias": raw_of(torch.tensor([x]))} for x in (1.0, 3.0))
    monkeypatch.setattr("p2pfl.script.links.ranks.link._BATCH_BYTES", 1)
    assert in_threads(3, rank_of) == [(3, 13)] * 3
