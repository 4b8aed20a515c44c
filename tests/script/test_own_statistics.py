"""A site's own statistics of batch norm: what its script sees, and that the others get what they would have got."""

import copy
import io
import re
import sys
from contextlib import nullcontext
from types import ModuleType
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel
from torch.testing import assert_close

import p2pfl
from p2pfl.core.errors import InvalidConfig, StoreFailed
from p2pfl.core.terms import TrainingTerms
from p2pfl.learning.tensors.raw_tensor import RawTensor, to_safetensors
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.node.disk.own_statistics import (
    SPARE_MODELS,
    Own,
    OwnStatisticsFiles,
    carry_statistics,
    is_judged_with_own,
    verify_saved_start,
)
from p2pfl.node.disk.run_files import BATCH_NORM_FOLDER, BEST_FILE
from p2pfl.node.jobs.training.script.messages import Evaluate, Evaluated, TrainAnswer
from p2pfl.script import frameworks
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.links import opening
from p2pfl.script.mistakes.far_statistics import FarStatistics
from p2pfl.script.model.shards import is_sharded
from p2pfl.script.own_statistics import OwnStatistics
from p2pfl.script.torch_weights import TorchWeights
from tests.script.pipes import Pipes
from tests.script.scanners import BATCHES, KeepingStandIn, alone, network, statistics_of, train
from tests.script.small_loop import (
    needs_torchscript,
    own_folder,  # noqa: F401
)
from tests.script.stand_in import Crash, run_ranks, verify_success

NORMS = {
    "batch norm": nn.BatchNorm1d(2),
    "a slow momentum": nn.BatchNorm1d(2, momentum=0.01),
    "momentum=None": nn.BatchNorm1d(2, momentum=None),
    "SyncBatchNorm": nn.SyncBatchNorm(2),
    "instance norm": nn.InstanceNorm1d(2, affine=True, track_running_stats=True),
}
SETTLED = alone(None, 30)


def run(model, peer, work=train, **options):
    """Return the first layer's statistics after each step."""
    seen = []
    with peer.as_peer(), p2pfl.join("bank", model, total_steps=peer.rounds, **options) as federation:
        for _ in federation:
            work(model)
            federation.step()
            seen.append(statistics_of((model["model"] if isinstance(model, dict) else model)[0]))
    return seen


def uploads(make, work=train, **options):
    model = make()
    peer = KeepingStandIn(frameworks.as_one_model(model), 4, folder=str(options))
    run(model, peer, work, **options)
    return [answer["tensors"] for answer in peer.answers]


def test_a_stopped_round_leaves_no_statistics_to_the_corrected_script():
    peer = KeepingStandIn(network(), 2)

    def step_without_gradients(model):
        model(1000 * BATCHES[0])
        torch.optim.SGD(model.parameters(), 0.1).step()

    with pytest.raises(InvalidConfig, match="--allow model-unchanged"):
        run(network(), peer, step_without_gradients, own_statistics=True)
    peer.numbers = [1]  # The others have gone on.
    peer.tensors["0.weight"] = peer.tensors["0.weight"] + 1
    assert_close(run(network(), peer, own_statistics=True)[-1], alone(None, 1))


@pytest.mark.parametrize("norm", NORMS.values(), ids=NORMS)
def test_the_script_sees_the_statistics_that_it_would_have_alone(norm):
    model = network(norm)
    seen = run(model, KeepingStandIn(model, 3), own_statistics=True)
    assert_close(seen, [alone(norm, rounds) for rounds in (1, 2, 3)])


def test_without_the_argument_the_script_sees_the_average_and_its_own_are_kept():
    model = network()
    peer = KeepingStandIn(model, 3)
    run(model, peer)
    assert torch.equal(model[0].running_mean, peer.tensors["0.running_mean"])
    own = peer._statistics_files().of_model({name: raw_of(each) for name, each in peer.tensors.items()})
    assert_close(torch.tensor(own.statistics["0.running_mean"].numbers()), alone(None, 3)[0])


def with_second_pass(model):
    """Sharpness-aware training repeats each pass with the momentum 0."""
    for batch in BATCHES:
        for model[0].momentum in (0.1, 0.0):
            model(batch)
    model[1].bias.data += 1


@pytest.mark.parametrize("norm", ["batch norm", "instance norm"])
def test_a_script_may_change_the_momentum_between_passes(norm):
    model = network(NORMS[norm])
    seen = run(model, KeepingStandIn(model, 3), with_second_pass, own_statistics=True)
    assert_close(seen, [alone(NORMS[norm], rounds) for rounds in (1, 2, 3)])


def test_they_are_found_although_the_start_file_names_no_buffers():
    model = network()
    peer = KeepingStandIn(model, 2)
    peer.buffers = []
    assert_close(run(model, peer, own_statistics=True)[-1], alone(None, 2))


class EvaluatingStandIn(KeepingStandIn):
    """Asks for the metrics of each average."""

    def exchange(self, answer, load):
        if isinstance(answer, Evaluated):
            request, self.waiting = self.waiting, None
        else:
            request = super().exchange(answer, load)
            if isinstance(answer, TrainAnswer):
                self.waiting, request = request, Evaluate(after_rounds=len(self.answers))
        load({name: raw_of(tensor) for name, tensor in self.tensors.items()})
        return request


def validation(peer, own, examples=1000):
    """Return an `evaluate` with the accuracy 0.8 for the averaged statistics, which notes whether it saw those."""

    def evaluate(model):
        evaluate.saw_average.append(torch.equal(model[0].running_mean, peer.tensors["0.running_mean"]))
        return {"accuracy": 0.8 if evaluate.saw_average[-1] else own, "examples": examples}

    evaluate.saw_average = []
    return evaluate


@pytest.mark.parametrize(
    ("own", "examples", "options", "is_chosen"),
    [
        (0.9, 1000, {}, True),
        (0.9, 50, {}, True),
        (0.84, 50, {}, False),
        (0.805, 10**6, {}, False),
        (0.5, 1000, {}, False),
        (0.9, 1000, {"own_statistics": False}, False),
    ],
)
def test_they_are_taken_if_the_held_out_data_clearly_prefers_them(own, examples, options, is_chosen, capsys):
    model = network()
    peer = EvaluatingStandIn(model, 3)
    evaluate = validation(peer, own, examples)
    last = run(model, peer, evaluate=evaluate, **options)[-1]
    assert torch.allclose(last, alone(None, 3)) == is_chosen
    assert evaluate.saw_average[-1] != is_chosen  # `evaluate=` may save the model.
    assert is_judged_with_own(peer._run) == is_chosen
    assert capsys.readouterr().err.count("now has this site's own statistics") == is_chosen


def test_few_rounds_compare_them_and_no_upload_changes():
    def uploads_and_looks(**options):
        peer = EvaluatingStandIn(network(), 20, folder=str(options))
        run(network(), peer, evaluate=(evaluate := validation(peer, 0.8)), **options)
        return [answer["tensors"] for answer in peer.answers], evaluate.saw_average.count(False)

    (compared, looks), (plain, _) = uploads_and_looks(), uploads_and_looks(own_statistics=False)
    assert_close(compared, plain, rtol=0, atol=0)
    assert looks == len([1, 4, 16, 20])


@pytest.mark.parametrize(("later", "is_kept"), [(0.82, True), (0.8, False), (0.5, False)])
def test_the_choice_outlasts_a_restart_while_they_lead(later, is_kept):
    peer = EvaluatingStandIn(model := network(), 4, crash_before=2)
    with pytest.raises(Crash):
        run(network(), peer, evaluate=validation(peer, 0.9))
    evaluate = validation(peer, later)
    assert torch.allclose(run(model, peer, evaluate=evaluate)[-1], alone(None, 4)) == is_kept
    assert evaluate.saw_average[-1] != is_kept
    assert is_judged_with_own(peer._run) == is_kept


def test_under_dp_they_are_never_chosen_or_kept():
    link = Mock(spec=KeepingStandIn)
    statistics = OwnStatistics(link, TorchWeights(network(), []), is_wanted=None)
    statistics.follow(Mock(**{"charter.training": TrainingTerms()}), {})
    statistics.evaluate(Mock(evaluate=lambda *_: Evaluated({})), Evaluate(after_rounds=4), "now")
    assert not (statistics.is_wanted or link.method_calls)


def freeze_late(model):
    model.train()
    if model[0].num_batches_tracked >= 2 * len(BATCHES):
        model[0].eval()
    train(model)


def validate_first(model):
    model.eval()(BATCHES[0])
    train(model.train())


def lower_momentum(model):
    train(model)
    model[0].momentum /= 2
    train(model)


def recompute(model):
    train(model)
    torch.optim.swa_utils.update_bn(BATCHES, model)


@pytest.mark.parametrize(
    ("norm", "work"),
    [
        *((norm, train) for norm in NORMS.values()),
        *((None, work) for work in (freeze_late, validate_first, lower_momentum, recompute)),
    ],
)
def test_the_uploads_are_exactly_those_without_the_argument(norm, work):
    with_own, plain = (uploads(lambda: network(norm), work, own_statistics=each) for each in (True, False))
    assert_close(with_own, plain, rtol=0, atol=0)


def test_passes_without_gradients_before_the_training_change_the_uploads_only_by_rounding():
    def work(model):
        with torch.no_grad():
            model(BATCHES[0])
        train(model)

    assert_close(uploads(network, work, own_statistics=True), uploads(network, work))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@needs_torchscript
def test_a_model_that_calls_no_hooks_has_its_uploads_corrected():
    def work(model):
        scripted = torch.jit.script(model)  # It shares the model's tensors.
        train(scripted)

    assert_close(uploads(network, work, own_statistics=True), uploads(network, work))


@pytest.mark.parametrize("crash_before", [None, 1])
def test_layers_may_be_wrapped_and_converted_after_the_script_has_joined(crash_before):
    def script():
        model = network()
        with peer.as_peer(), p2pfl.join("bank", model, total_steps=3, own_statistics=True) as federation:
            first = nn.SyncBatchNorm.convert_sync_batchnorm(model[0])
            model[0] = first
            model[2] = checkpoint_wrapper(model[2])
            for _ in federation:
                train(model)
        return first

    peer = KeepingStandIn(network(), 3, crash_before=crash_before)
    if crash_before:
        with pytest.raises(Crash):
            script()
    assert_close(statistics_of(script()), alone(None, 3))


def test_a_model_that_loses_its_statistics_is_refused_in_one_line():
    model = network()
    with pytest.raises(InvalidConfig, match=r"has lost its tensor 0\.running_mean"):
        run(model, KeepingStandIn(model, 2), lambda model: setattr(model[0], "running_mean", None))


@pytest.mark.long
@pytest.mark.parametrize("norm", ["batch norm", "instance norm"])
def test_a_compiled_model_gets_them_and_is_not_compiled_in_each_round(norm):
    def work(model):
        compiled(model.eval(), BATCHES[0])
        for batch in BATCHES:
            compiled(model.train(), batch)
        model[1].bias.data += 1

    graphs = []
    torch.compiler.reset()
    compiled = torch.compile(lambda model, batch: model(batch), backend=lambda graph, _: graphs.append(graph) or graph)
    model = network(NORMS[norm])
    assert_close(run(model, KeepingStandIn(model, 5), work, own_statistics=True)[-1], alone(NORMS[norm], 5))
    assert len(graphs) <= 4


def test_a_layer_in_eval_mode_keeps_the_statistics_that_it_is_trained_with():
    model = network()
    model[0].eval()
    model[0].running_mean += 4
    peer = KeepingStandIn(model, 3)
    peer.average = lambda _, trained: trained
    assert [each[0].tolist() for each in run(model, peer, own_statistics=True)] == [[4, 4]] * 3


def with_ema():
    return {"model": network(), "ema": network().requires_grad_(False).eval()}


def train_with_ema(models):
    train(models["model"])
    for average, trained in zip(*(models[key].state_dict().values() for key in ("ema", "model")), strict=True):
        if average.is_floating_point():
            average.lerp_(trained, 0.1)


def test_an_ema_gets_the_statistics_of_its_model_and_uploads_the_plain_ones():
    models = with_ema()
    run(models, KeepingStandIn(frameworks.as_one_model(models), 3), train_with_ema, own_statistics=True)
    assert_close(statistics_of(models["ema"][0]), alone(None, 3))
    with_own, plain = (uploads(with_ema, train_with_ema, own_statistics=each) for each in (True, False))
    assert_close(with_own, plain, rtol=0, atol=0)


def train_with_optimizer(models, forward=None):
    optimizer = torch.optim.SGD(models["model"].parameters(), 0.01)
    for batch in BATCHES:
        optimizer.zero_grad()
        (forward or models["model"])(batch).square().mean().backward()
        optimizer.step()
        follow(models)


def follow(models):
    if isinstance(models["ema"], AveragedModel):
        return models["ema"].update_parameters(models["model"])
    for average, trained in zip(*(models[key].state_dict().values() for key in ("ema", "model")), strict=True):
        average.copy_(0.9 * average + 0.1 * trained)  # also the count of batches, as in timm
    return None


@pytest.mark.parametrize(
    "make",
    [
        lambda: {"model": network(), "ema": network().eval()},
        lambda: {"model": network(), "ema": AveragedModel(network(), use_buffers=True)},
        lambda: nn.ModuleDict({"model": network(), "ema": AveragedModel(network(), use_buffers=True)}),
    ],
    ids=["with requires_grad", "in training mode", "inside the model"],
)
def test_an_ema_is_what_no_optimizer_trains(make):
    models = make()
    peer = KeepingStandIn(frameworks.as_one_model(models), 3)
    with peer.as_peer(), p2pfl.join("bank", models, own_statistics=True) as federation:
        for _ in federation:
            train_with_optimizer(models)
    assert_close(statistics_of(getattr(models["ema"], "module", models["ema"])[0]), alone(None, 3))


def test_a_frozen_part_of_a_model_with_passes_of_its_own_is_no_ema():
    model = nn.Sequential(nn.BatchNorm1d(2, affine=False), nn.Conv1d(2, 2, 1), nn.BatchNorm1d(2))
    seen = run(model, KeepingStandIn(model, 3), lambda model: (train(model.train()), model.eval()), own_statistics=True)
    assert_close(seen[-1], alone(None, 3))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@needs_torchscript
def test_an_ema_uploads_the_plain_statistics_although_its_model_calls_no_hooks():
    def work(models):
        train_with_optimizer(models, torch.jit.script(models["model"]))

    assert_close(uploads(with_ema, work, own_statistics=True), uploads(with_ema, work))


def test_an_ema_that_moves_before_any_hook_uploads_nothing_of_the_own_statistics():
    def work(models):
        models["ema"][0].running_mean.lerp_(models["model"][0].running_mean + 1, 0.5)
        train(models["model"])

    *_, before, last = (each["ema.0.running_mean"] for each in uploads(with_ema, work, own_statistics=True))
    assert_close(last, before / 2)  # the average


@pytest.mark.filterwarnings("ignore:.*has not changed in round")
@pytest.mark.parametrize("last_round", [lambda model: train(model[1:]), nn.Module.eval], ids=["skipped", "idle"])
def test_a_layer_that_a_round_does_not_call_keeps_them(last_round):
    def work(model):
        (train if model[2].num_batches_tracked < 2 * len(BATCHES) else last_round)(model)

    model = network()
    seen = run(model, KeepingStandIn(model, 3), work, own_statistics=True)
    assert_close(seen[-1], alone(None, 2))


def test_a_layer_that_is_frozen_late_gets_the_average():
    model = network()
    peer = KeepingStandIn(model, 3)
    assert_close(
        run(model, peer, freeze_late, own_statistics=True)[-1][0], peer.answers[-1]["tensors"]["0.running_mean"]
    )


class Frozen(nn.Module):
    def __init__(self, norm):
        super().__init__()
        self.weight, self.bias = norm.weight, norm.bias
        for name, buffer in norm.named_buffers():
            self.register_buffer(name, buffer)

    def forward(self, inputs):
        return nn.functional.batch_norm(inputs, self.running_mean, self.running_var, self.weight, self.bias)


def traced(norm):
    return torch.jit.trace(norm, BATCHES[0], check_trace=False)


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::torch.jit.TracerWarning")
@pytest.mark.parametrize("convert", [Frozen, pytest.param(traced, marks=needs_torchscript)])
def test_a_script_without_the_argument_may_have_layers_of_other_kinds(convert):
    def work(model):
        if isinstance(model[0], nn.BatchNorm1d):
            model[0] = convert(model[0])
        train(model)

    assert len(uploads(network, work)) == 4


def test_a_fixed_teacher_keeps_its_statistics():
    models = with_ema()
    peer = KeepingStandIn(frameworks.as_one_model(models), 2)
    run(models, peer, lambda models: train(models["model"]), own_statistics=True)
    assert statistics_of(models["ema"][0]).tolist() == [[0, 0], [1, 1]]


def test_a_restarted_script_and_one_that_joins_after_the_end_go_on_with_them():
    peer = KeepingStandIn(network(), 4, crash_before=2)
    with pytest.raises(Crash):
        run(network(), peer, own_statistics=True)
    assert_close(run(network(), peer, own_statistics=True), [alone(None, 3), alone(None, 4)])
    late = network()
    with peer.as_peer(), p2pfl.join("bank", late, total_steps=4, own_statistics=True) as federation:
        for _ in federation:
            train(late)
    assert_close(statistics_of(late[0]), alone(None, 4))


def test_they_move_on_although_the_averaged_statistics_stay_the_same():
    model = network()
    peer = KeepingStandIn(model, 3)
    peer.average = lambda name, trained: peer.initial[name] if "running" in name else trained
    assert_close(run(model, peer, own_statistics=True), [alone(None, rounds) for rounds in (1, 2, 3)])


def test_a_round_that_is_repeated_counts_once():
    model = network()
    peer = KeepingStandIn(model, 2)
    exchange = peer.exchange

    def lose_update(answer, load):
        if isinstance(answer, TrainAnswer):
            raise Crash
        return exchange(answer, load)

    peer.exchange = lose_update
    with pytest.raises(Crash):
        run(model, peer, own_statistics=True)
    peer.exchange = exchange
    assert_close(run(network(), peer, own_statistics=True), [alone(None, 1), alone(None, 2)])


def test_statistics_of_a_diverged_round_are_not_kept():
    model = network()
    peer = KeepingStandIn(model, 1)
    run(model, peer, lambda model: (train(model), model[0].running_mean.fill_(torch.nan)))
    assert peer._statistics_files().latest() is None


def test_the_whole_model_can_be_copied_and_pickled_without_p2pfl():
    def work(model):
        torch.save(copy.deepcopy(model), file)
        train(model)

    file = io.BytesIO()
    model = network(NORMS["instance norm"])
    run(model, KeepingStandIn(model, 2), work, own_statistics=True)
    assert b"p2pfl" not in file.getvalue()
    assert not nn.modules.module._global_forward_pre_hooks


def test_a_trainers_callback_takes_the_argument():
    model = network()
    with KeepingStandIn(model, 2).as_peer():
        rounds = TrainerRounds("bank", model, [], 2, {"own_statistics": True})
        while not rounds.is_finished:
            rounds.begin_batch()
            train(model)
            rounds.steps.count()
            rounds.next_round(None)
        rounds.finish()
    assert_close(statistics_of(model[0]), alone(None, 2))


def test_over_ssh_the_peers_machine_keeps_them(monkeypatch):
    model = network()
    peer = KeepingStandIn(model, 3)
    pipes = Pipes(lambda _: nullcontext(peer))
    monkeypatch.setenv("P2PFL_VIA", "pipes")
    monkeypatch.setattr(opening, "run_command", pipes.dial)
    with peer.as_peer():
        frameworks.open_link = opening.open_link  # `as_peer` restores it
        with p2pfl.join("no-such-folder", model, own_statistics=True) as federation:
            for round in federation:
                train(model)
                if round == 1:
                    pipes.cut()
    assert pipes.connections > 1
    assert_close(statistics_of(model[0]), alone(None, 3))


def ranks_with_own_inputs(rank):
    model = network()
    wrapped = DistributedDataParallel(model)
    peer = KeepingStandIn(model, 3)
    with peer.as_peer(), p2pfl.join("bank", wrapped, own_statistics=True) as federation:
        for _ in federation:
            for batch in BATCHES:
                wrapped(batch + rank).square().mean().backward()
            model[1].bias.data += 1
    assert_close(statistics_of(model[0]), alone(None, 3))


@pytest.mark.long
def test_all_ranks_get_the_statistics_of_the_first(tmp_path):
    verify_success(run_ranks(tmp_path, 2, ranks_with_own_inputs))


def allow_sync_batch_norm_on_the_cpu():
    """Replace its check of the device, and its three kernels of the forward pass. The exchange stays torch's own."""

    def local(inputs, eps):
        return inputs.mean((0, 2)), (inputs.var((0, 2), correction=0) + eps).rsqrt()

    def gathered(_inputs, means, scales, running_mean, running_var, momentum, eps, counts):
        total = counts.sum()
        mean = counts @ means / total
        variance = counts @ (scales**-2 - eps + (means - mean) ** 2) / total
        running_mean.lerp_(mean, momentum)
        running_var.lerp_(variance * total / (total - 1), momentum)
        return mean, (variance + eps).rsqrt()

    torch._C._get_privateuse1_backend_name = lambda: "cpu"
    torch.batch_norm_stats = local
    torch.batch_norm_gather_stats_with_counts = gathered
    torch.batch_norm_elemt = lambda inputs, _weight, _bias, mean, scale, _eps: (inputs - mean[:, None]) * scale[:, None]


def ranks_with_half_of_each_batch(rank, momentum):
    model = network(nn.SyncBatchNorm(2, momentum=momentum))
    peer = KeepingStandIn(model, 3)
    with peer.as_peer(), p2pfl.join("bank", model, own_statistics=True) as federation:
        allow_sync_batch_norm_on_the_cpu()
        for _ in federation:
            for batch in BATCHES:
                model(batch[rank::2])
            model[1].bias.data += 1
    assert_close(statistics_of(model[0]), alone(nn.BatchNorm1d(2, momentum=momentum), 3))


@pytest.mark.long
@pytest.mark.parametrize("momentum", [0.1, None])
def test_sync_batch_norm_gives_each_rank_the_statistics_of_the_whole_site(tmp_path, momentum):
    verify_success(run_ranks(tmp_path, 2, ranks_with_half_of_each_batch, momentum))


@pytest.mark.parametrize(
    ("shares", "training", "expected"),
    [
        (False, {}, Evaluated({"loss": 7, "dice": 7})),
        (True, {}, Evaluated({"loss": 7, "dice": 7}, values={"loss": 0})),
        (False, {"patience": 2}, Evaluated({"loss": 0, "dice": 7}, own_loss=7)),
    ],
)
def test_what_others_get_of_an_evaluation_is_measured_with_the_average(shares, training, expected):
    def evaluate(request, stage):
        mean = model[0].running_mean[0].item()
        return Evaluated({"loss": mean, "dice": mean}, values={"loss": mean} if request.shares else {})

    model = network()
    peer = KeepingStandIn(model, 2)
    with peer.as_peer(**training):
        own = {name: raw_of(each + 7) for name, each in peer.tensors.items() if "running" in name}
        peer.store_statistics(own, 1)
        statistics = OwnStatistics(peer, TorchWeights(model, []), is_wanted=True)
        statistics.follow(peer.terms(), {name: name for name in peer.tensors})
        assert statistics.evaluate(Mock(evaluate=evaluate), Evaluate(shares=shares), "now") == expected
    assert model[0].running_mean[0] == 7


@pytest.mark.parametrize("has_own", [True, False])
def test_an_evaluation_job_uses_them_or_says_that_it_has_none(has_own, recwarn):
    model = network()
    peer = KeepingStandIn(model, 0)
    with peer.as_peer():
        if has_own:
            peer.store_statistics({"0.running_mean": raw_of(torch.full([2], 7.0))}, 1)
        statistics = OwnStatistics(peer, TorchWeights(model, []), is_wanted=True)
        statistics.follow(peer.terms(), {name: name for name in peer.tensors})
        statistics.evaluate(Mock(evaluate=lambda *_, **__: Evaluated({})), Evaluate(shares=True), "now")
    assert model[0].running_mean[0] == 7 * has_own
    assert any("has no own statistics" in str(each.message) for each in recwarn) != has_own


def test_a_continued_job_goes_on_with_them():
    first = KeepingStandIn(network(), 3, folder="first")
    run(network(), first)
    model = network()
    model.load_state_dict(first.tensors)
    second = KeepingStandIn(model, 1, folder="second")
    carry_statistics(first._run, second._run)
    run(model, second, own_statistics=True)
    carry_statistics(first._run, second._run)  # as after a restart
    assert_close(statistics_of(model[0]), alone(None, 4))
    assert second._statistics_files().latest().rounds == 1


@pytest.mark.parametrize("name", ["1.safetensors", "latest.safetensors"])
@pytest.mark.parametrize("is_wanted", [False, True])
def test_a_damaged_file_stops_no_script(name, is_wanted):
    peer = KeepingStandIn(network(), 4, crash_before=2)
    with pytest.raises(Crash):
        run(network(), peer)
    (peer._run / BATCH_NORM_FOLDER / name).write_bytes(b"torn")
    peer._statistics = None
    with pytest.warns(UserWarning, match=f"{name} was damaged"):
        assert len(run(network(), peer, own_statistics=is_wanted)) == 2
    kept = torch.tensor(peer._statistics_files().latest().statistics["0.running_mean"].numbers())
    assert_close(kept, alone(None, 3 if name.startswith("latest") else 4)[0])


def test_nothing_is_sharded_while_torch_imports_its_distributed_tensors(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.distributed.tensor", ModuleType("half imported"))
    assert not is_sharded(torch.ones(1))


def test_the_argument_is_refused_with_dp():
    statistics = OwnStatistics(Mock(), TorchWeights(network(), []), is_wanted=True)
    with pytest.raises(InvalidConfig, match="own_statistics=True does not work with differential privacy"):
        statistics.follow(Mock(), {})


def test_the_argument_is_refused_for_other_frameworks():
    model = nn.Linear(1, 1)
    arrays = {name: each.numpy() for name, each in model.state_dict().items()}
    with KeepingStandIn(model, 1).as_peer(), pytest.raises(InvalidConfig, match="needs a model of PyTorch"):
        p2pfl.join("bank", arrays, own_statistics=True)


def mean_of(value):
    return {"running_mean": RawTensor.of(np.full(2, value, np.float32))}


def files_after(run, rounds, **training):
    """Return the files of a job in which the average after round r has the mean r, and the site's own is 100 + r."""
    files = OwnStatisticsFiles(run, TrainingTerms(**training))
    for round in range(1, rounds + 1):
        files.store(Own(mean_of(100 + round), round))
        files.pair_with(mean_of(round), round)
    return files


def test_the_best_model_keeps_its_statistics_and_other_old_ones_go(tmp_path):
    (tmp_path / BEST_FILE).write_bytes(b"".join(to_safetensors(mean_of(0), {"rounds": "2"})))
    files = files_after(tmp_path, 30)
    assert [files.of_model(mean_of(round)).rounds for round in (2, 3, 29, 31)] == [2, 30, 29, 30]
    assert len(list((tmp_path / BATCH_NORM_FOLDER).iterdir())) == SPARE_MODELS + 4


def test_a_start_with_the_statistics_of_any_round_is_refused(tmp_path):
    def verify(mean):
        (start := tmp_path / "start.safetensors").write_bytes(b"".join(to_safetensors(mean_of(mean), {})))
        verify_saved_start(start, [tmp_path])

    frozen = OwnStatisticsFiles(tmp_path, TrainingTerms())
    frozen.store(Own(mean_of(0), 1))
    frozen.pair_with(mean_of(0), 1)
    files_after(tmp_path, 30)
    for averaged in (0, 1, 30):
        verify(averaged)
    for own in (101, 115, 130):
        with pytest.raises(InvalidConfig, match="this member's own statistics"):
            verify(own)


def test_the_first_model_of_a_continued_job_keeps_them_while_it_is_the_best(tmp_path):
    files_after(tmp_path / "earlier", 3).pair_with(mean_of(-1), 3)
    carry_statistics(tmp_path / "earlier", tmp_path)
    OwnStatisticsFiles(tmp_path, TrainingTerms()).pair_with(mean_of(-1), 0)
    (tmp_path / BEST_FILE).write_bytes(b"".join(to_safetensors(mean_of(0), {"rounds": "0"})))
    assert files_after(tmp_path, 30).of_model(mean_of(-1)).rounds == 3


def test_early_stopping_finds_those_of_a_best_model_that_another_sum_has_rounded(tmp_path):
    files = files_after(tmp_path, 30, patience=20)
    assert files.pair_with(mean_of(9.00001), 31).rounds == 9


def test_after_a_veto_a_mix_of_old_models_gets_those_of_the_nearest(tmp_path):
    (tmp_path / BEST_FILE).write_bytes(b"".join(to_safetensors(mean_of(0), {"rounds": "4"})))
    files = files_after(tmp_path, 30, patience=2)
    assert files.pair_with(mean_of(5.5), 31).rounds == files.of_model(mean_of(5.5)).rounds == 4
    files.store(Own(mean_of(132), 32))
    assert files.pair_with(mean_of(4.5), 32).rounds == 32


def test_a_damaged_file_is_named(tmp_path):
    files = files_after(tmp_path, 1)
    path = tmp_path / BATCH_NORM_FOLDER / "1.safetensors"
    path.write_bytes(path.read_bytes()[:-4])
    with pytest.raises(StoreFailed, match=r"1\.safetensors: is damaged; remove it"):
        files.of_model(mean_of(1))
    path.unlink()
    assert files.of_model(mean_of(1)).rounds == 1


def on_a_scale(factor, shift=0.0):
    """Return the average with two members whose inputs are `factor` times this member's, plus `shift`."""

    def average(name, trained):
        if not name.startswith("0.running"):
            return trained
        is_variance = name.endswith("var")
        own = SETTLED[int(is_variance)]
        others = own * factor**2 if is_variance else own * factor + shift
        left = 0.9 ** len(BATCHES)
        return trained + (1 - left) * 2 / 3 * (others - own)

    return average


@pytest.mark.parametrize(
    ("average", "options", "warning"),
    [
        (on_a_scale(16), {}, r"standard deviations are 0\.0\d+ times the average's in the layer 0\)"),
        (on_a_scale(1 / 16), {}, r"standard deviations are 1\.7 times"),
        (on_a_scale(1, shift=6), {}, r"means are 1\.\d standard deviations off"),
        (on_a_scale(1.2), {}, None),
        (on_a_scale(16), {"own_statistics": True}, None),
        (on_a_scale(16), {"own_statistics": False}, None),
    ],
)
def test_short_rounds_do_not_hide_statistics_that_are_far_from_the_average(average, options, warning, recwarn):
    model = network()
    peer = KeepingStandIn(model, 20)
    peer.average = average
    run(model, peer, **options)
    given = [str(each.message) for each in recwarn if "far from the average" in str(each.message)]
    assert [bool(re.search(warning, text)) for text in given] == ([] if warning is None else [True])


def test_an_average_that_still_holds_the_initial_variances_of_slow_members_is_not_far():
    watch = FarStatistics()
    own = {"running_mean": raw_of(torch.zeros(2)), "running_var": raw_of(torch.full([2], 0.01))}
    for round in range(30):
        average = own | {"running_var": raw_of(torch.full([2], 0.01 + 0.6**round))}
        for _ in ("evaluation", "training"):
            assert watch.mistake_in(average, own, {"running_var": 0.0}) is None
