"""Options of trainers that keep a copy of the weights or change the plan, and the evaluation of the global model."""

import copy
import signal
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.tensor_codec import decode, encode
from p2pfl.node.jobs.training.script.messages import (
    Evaluate,
    Evaluated,
)
from p2pfl.script.callbacks.evaluation import default_evaluate, plain_metrics
from p2pfl.script.callbacks.hugging_face_rounds import RoundEnds
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.frameworks import weights_of
from p2pfl.script.stops import ScriptStopped
from tests.script.stand_in import Crash, StandIn

pytestmark = pytest.mark.filterwarnings(
    "ignore::DeprecationWarning",
    "ignore::FutureWarning",
    "ignore:.*pin_memory",
    "ignore:.*does not have many workers",
    "ignore:.*exists and is not empty",
    "ignore:.*max_epochs. was not set",
)
ROWS = torch.linspace(-1, 1, 48).reshape(16, 3).sin()


def halved(name, trained):
    return trained / 2 if trained.is_floating_point() else trained


def assert_same(one, other):
    torch.testing.assert_close(dict(one), dict(other), rtol=0, atol=0)


class Evaluating(StandIn):
    """Also asks for metrics, before each round and after the last."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.metrics = []
        self.after_rounds = None

    def exchange(self, answer, load):
        if isinstance(answer, Evaluated):
            self.metrics.append(answer.metrics)
            return self.request
        self.request = super().exchange(answer, load)
        return Evaluate(self.load_last_average(load), after_rounds=self.after_rounds)


@pytest.mark.parametrize(
    ("hook", "warning"),
    [("begin_batch", "before the round's first step"), ("check_checkpoint", "a checkpoint gets"), ("finish", "ends")],
)
def test_a_copy_in_place_of_the_global_model_is_reported(hook, warning):
    model = nn.Linear(2, 2)
    with StandIn(model, 1, halved).as_peer() as peer:
        rounds = TrainerRounds("bank", model, [], 1, {})
        rounds.begin_batch()
        model.bias.data += 1
        own = copy.deepcopy(model.state_dict())
        rounds.next_round(0.5)
        rounds.check_checkpoint({key: each.half() for key, each in model.state_dict().items()})
        model.load_state_dict(own)
        with pytest.warns(UserWarning, match=warning):
            getattr(rounds, hook)()
        rounds.close(None)
    assert_same(model.state_dict(), peer.tensors if hook == "finish" else own)


def test_a_tensor_that_is_renamed_during_the_training_is_named():
    model = nn.Linear(2, 2)
    with StandIn(model, 1).as_peer():
        rounds = TrainerRounds("bank", model, [], 1, {})
        prune.l1_unstructured(model, "weight", 0.5)
        with pytest.raises(InvalidConfig, match="lost its tensor weight"):
            rounds.next_round(0.5)


def test_a_round_ends_after_its_steps_with_their_mean_loss_whenever_the_trainer_logs():
    class SilentTrainer:
        accelerator = SimpleNamespace(gather=lambda each: each)
        args = SimpleNamespace(save_strategy="no", eval_strategy="no")
        control = SimpleNamespace(should_save=False, should_evaluate=False)

        def _maybe_log_save_evaluate(self, tr_loss, should_log):
            if should_log:
                tr_loss -= tr_loss

    model, trainer, running_sum = nn.Linear(2, 2), SilentTrainer(), torch.tensor(0.0)
    with StandIn(model, 2).as_peer() as peer:
        rounds = TrainerRounds("bank", model, [], 6, {})
        ends = RoundEnds(rounds, trainer)
        for loss in (1, 2, 3, 4, 5, 6):
            model.bias.data += 1
            running_sum += loss
            rounds.steps.count()
            ends.steps += 1
            trainer._maybe_log_save_evaluate(running_sum, should_log=loss in (2, 4))
        rounds.finish()
    assert [answer["loss"] for answer in peer.answers] == [2, 5]


def test_metrics_lose_the_name_of_their_stage():
    logged = {"val_loss": torch.tensor(1.0), "Acc/val": 2, "f1": 3, "val/f1": 4, "value": 5, "eval_table": [1]}
    assert plain_metrics(logged) == {"loss": 1, "acc": 2, "f1": 3, "val/f1": 4, "value": 5}
    with pytest.warns(UserWarning, match="validation has failed on the global model with ZeroDivisionError"):
        assert default_evaluate(lambda: 1 / 0)(None) == {}


@pytest.mark.parametrize(("folder", "patience", "is_used"), [("", None, False), ("bank", None, True), ("", 2, True)])
def test_a_trainers_validation_runs_only_where_it_is_needed(monkeypatch, folder, patience, is_used):
    if folder:
        monkeypatch.setenv("P2PFL_FOLDER", folder)
    model = nn.Linear(2, 2)
    with Evaluating(model, 1).as_peer(patience=patience) as peer:
        TrainerRounds("bank", model, [], 1, {"evaluate": default_evaluate(lambda: {"val_loss": 1})}).close(None)
    assert peer.metrics == [{"loss": 1} if is_used else {}]


@pytest.mark.parametrize(
    ("rounds", "stage"),
    [(None, "at the start"), (0, "at the start"), (2, "after round 2 of 5"), (9, "after round 5 of 5")],
)
def test_metrics_name_rounds_that_the_script_has_not_seen(monkeypatch, capsys, rounds, stage):
    monkeypatch.setenv("P2PFL_FOLDER", "bank")
    model = nn.Linear(2, 2)
    with Evaluating(model, 5).as_peer() as peer:
        peer.after_rounds = rounds
        TrainerRounds("bank", model, [], 5, {"evaluate": lambda _: {"loss": 1}}).close(None)
    assert f"p2pfl.join: {stage}: loss 1.000" in capsys.readouterr().err


def half_frozen():
    model = nn.Sequential(nn.Linear(1, 1).requires_grad_(False), nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model[1].parameters(), 0.1)
    return model, optimizer, weights_of(model, [optimizer])


def test_a_restart_keeps_what_was_unfrozen():
    model, optimizer, weights = half_frozen()
    optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.5})
    state = b"".join(weights.kept_state())
    model, optimizer, weights = half_frozen()
    weights.restore(state)
    assert model[0].weight.requires_grad
    assert optimizer.param_groups[1]["params"][0] is model[0].weight
    assert optimizer.param_groups[1]["lr"] == 0.5
    optimizer.add_param_group({"params": [torch.ones(1)]})
    with pytest.raises(InvalidConfig, match="with tensors outside the model"):
        half_frozen()[2].restore(b"".join(weights.kept_state()))
    with pytest.raises(InvalidConfig, match="SGD in keep refuses its state"):
        weights.restore(state)


def test_a_kept_state_without_groups_is_restored():
    _, optimizer, weights = half_frozen()
    kept = decode(b"".join(weights.kept_state()))
    for key in ("format", "groups", "late", "listed", "unstored"):
        del kept[key]
    optimizer.param_groups[0]["lr"] = 7
    weights.restore(encode(kept, "state"))
    assert optimizer.param_groups[0]["lr"] == 0.1


@pytest.mark.parametrize("wrapped", [lambda each: each, lambda each: SimpleNamespace(inner_optimizer=each)])
def test_a_fit_of_keras_with_ema_is_refused(wrapped):
    from p2pfl.script.arrays.keras_fit import KerasFit

    model = SimpleNamespace(fit=list, optimizer=wrapped(SimpleNamespace(use_ema=True)))
    with pytest.raises(InvalidConfig, match="without use_ema"), KerasFit().round(model):
        model.fit()
    assert model.fit is list


@pytest.fixture
def lightning():
    return pytest.importorskip("lightning.pytorch")


def module_of(lightning):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.backbone = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
            self.head = nn.Linear(3, 1)

        def loss(self, batch):
            return (self.head(self.backbone(batch)) - 3).square().mean()

        def training_step(self, batch):
            loss = self.loss(batch)
            self.log("train_loss", loss, on_epoch=True)
            return loss

        def validation_step(self, batch):
            self.log("val_loss", self.loss(batch))

        def configure_optimizers(self):
            return torch.optim.Adam([each for each in self.parameters() if each.requires_grad], 0.03)

    return Module()


def fit(lightning, callbacks, shuffle=False, **settings):
    module = module_of(lightning)
    saves = any(isinstance(each, lightning.callbacks.ModelCheckpoint) for each in callbacks)
    usual = {"max_epochs": 4, "logger": False, "enable_model_summary": False, "enable_checkpointing": saves}
    trainer = lightning.Trainer(accelerator="cpu", callbacks=callbacks, **usual | settings)
    trainer.fit(module, DataLoader(ROWS, 4, shuffle), DataLoader(ROWS, 6))
    return module


@pytest.mark.long
def test_lightning_refuses_before_it_joins(lightning):
    known = lightning.callbacks
    averaging = (known.WeightAveraging(), known.StochasticWeightAveraging(0.1))
    for other in (*averaging, known.ModelPruning("l1_unstructured"), known.EarlyStopping("val_loss")):
        with pytest.raises(InvalidConfig, match=type(other).__name__):
            fit(lightning, [p2pfl.LightningCallback(), other], max_epochs=None)


@pytest.mark.long
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("hook", ["on_train_end", "on_fit_end", "on_train_epoch_end", "on_save_checkpoint"])
@pytest.mark.allow("trains-alone")
def test_lightning_ends_with_the_global_model_beside_a_callback_with_a_copy(lightning, tmp_path, hook, order):
    class Copying(lightning.Callback):
        def on_train_batch_start(self, trainer, module, *_):
            self.own = copy.deepcopy(module.state_dict())

    def write(self, trainer, module, checkpoint=None):
        if checkpoint:
            checkpoint["state_dict"] = self.own
        else:
            module.load_state_dict(self.own)

    setattr(Copying, hook, write)
    callbacks = [p2pfl.LightningCallback("bank"), Copying(), lightning.callbacks.ModelCheckpoint(tmp_path)]
    with StandIn(module_of(lightning), 2, halved).as_peer() as peer, pytest.warns(UserWarning, match="p2pfl"):
        module = fit(lightning, callbacks[::order])
    assert_same(module.state_dict(), peer.tensors)


@pytest.mark.long
@pytest.mark.parametrize(("topology", "rounds"), [("groups", 2), ("ring", 6)])
def test_lightnings_best_checkpoint_is_a_global_model(lightning, tmp_path, topology, rounds):
    best = lightning.callbacks.ModelCheckpoint(tmp_path, monitor="val_loss")
    with StandIn(module_of(lightning), rounds).as_peer(topology=topology) as peer:
        peer.average = lambda name, trained: (
            trained if 0 < len(peer.numbers) - 1 < rounds - 1 else halved(name, trained)
        )
        fit(lightning, [best, p2pfl.LightningCallback("bank")], max_epochs=6)
    assert_same(torch.load(best.best_model_path)["state_dict"], peer.tensors)


@pytest.mark.long
@pytest.mark.parametrize(("monitor", "warning"), [("val_loss", "no best checkpoint"), (None, "member's own weights")])
def test_lightning_warns_if_no_checkpoint_is_due_when_a_round_ends(lightning, tmp_path, monitor, warning):
    rare = lightning.callbacks.ModelCheckpoint(tmp_path, monitor=monitor, every_n_epochs=3)
    with StandIn(module_of(lightning), 2).as_peer(), pytest.warns(UserWarning, match=warning):
        fit(lightning, [rare, p2pfl.LightningCallback("bank")])


@pytest.mark.long
def test_lightning_stops_early_with_a_warning_and_follows_the_others(lightning):
    stopper = lightning.callbacks.EarlyStopping("val_loss", min_delta=100, patience=0)
    with StandIn(module_of(lightning), 4, halved).as_peer() as peer, pytest.warns(UserWarning, match="stop") as caught:
        module = fit(lightning, [stopper, p2pfl.LightningCallback("bank")])
    assert module.global_step == 8
    assert any("stops only this member" in str(each.message) for each in caught)
    assert_same(module.state_dict(), peer.tensors)


@pytest.mark.long
def test_lightning_ends_with_the_last_round_in_spite_of_a_minimum(lightning):
    with StandIn(module_of(lightning), 4).as_peer() as peer:
        peer.numbers = [0]
        assert fit(lightning, [p2pfl.LightningCallback("bank")], min_epochs=4).global_step == 4


@pytest.mark.long
def test_lightnings_rounds_keep_their_epochs_when_accumulation_changes(lightning):
    schedule = lightning.callbacks.GradientAccumulationScheduler({0: 4, 1: 3, 3: 1})
    with StandIn(module_of(lightning), 4).as_peer() as peer:
        fit(lightning, [schedule, p2pfl.LightningCallback("bank")])
    assert [int(each["tensors"]["backbone.1.num_batches_tracked"]) for each in peer.answers] == [4, 8, 12, 16]


@pytest.mark.long
@pytest.mark.parametrize("crash_before", [1, 2, 3])
def test_lightnings_finetuning_goes_on_after_a_restart(lightning, crash_before):
    class Finetuning(lightning.callbacks.BackboneFinetuning):
        def freeze_before_training(self, module):
            self.freeze(module.backbone, train_bn=False)

    def train():
        return fit(lightning, [Finetuning(1), p2pfl.LightningCallback("bank")]).state_dict()

    with StandIn(module_of(lightning), 4, halved).as_peer():
        expected = train()
    with StandIn(module_of(lightning), 4, halved, crash_before).as_peer():
        with pytest.raises(Crash):
            train()
        assert_same(train(), expected)


@pytest.mark.long
def test_lightning_evaluates_the_global_model_and_trains_and_logs_as_without(lightning, tmp_path):
    ends = []
    for name, options in ("without", {"evaluate": None}), ("with", {}):
        logger = lightning.loggers.CSVLogger(tmp_path, name)
        with Evaluating(module_of(lightning), 3, halved).as_peer(patience=None if options else 5) as peer:
            module = fit(
                lightning, [p2pfl.LightningCallback("bank", **options)], True, logger=logger, log_every_n_steps=1
            )
        ends.append((tmp_path / name / "version_0" / "metrics.csv").read_text())
    assert ends[0] == ends[1]
    assert [list(each) for each in peer.metrics] == [["loss", "examples"]] * 4
    assert peer.metrics[-1]["loss"] == pytest.approx(module.eval().loss(ROWS).item())
    assert module.trainer.validate(module, DataLoader(ROWS, 6)) == [{"val_loss": peer.metrics[-1]["loss"]}]


@pytest.mark.long
def test_a_progress_bar_finds_itself_from_its_thread_during_the_evaluation(lightning, monkeypatch):
    found = []

    def look(module):
        with ThreadPoolExecutor(1) as pool:
            found.append(pool.submit(lambda: module.trainer.progress_bar_callback).result())

    monkeypatch.setattr(lightning.LightningModule, "on_validation_start", look)
    with Evaluating(module_of(lightning), 2, halved).as_peer(patience=5) as peer:
        module = fit(lightning, [p2pfl.LightningCallback("bank")])
    assert peer.metrics
    assert set(found) == {module.trainer.progress_bar_callback}


@pytest.mark.long
def test_lightning_refuses_an_evaluate_that_calls_its_trainer(lightning):
    callback = p2pfl.LightningCallback("bank", evaluate=lambda each: each.trainer.validate(each, DataLoader(ROWS))[0])
    with Evaluating(module_of(lightning), 2).as_peer(), pytest.raises(InvalidConfig, match="during its fit"):
        fit(lightning, [callback])


@pytest.fixture
def transformers():
    return pytest.importorskip("transformers")


class Regression(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(3, 1)

    def forward(self, inputs, labels):
        outputs = super().forward(nn.functional.dropout(inputs, 0.2, self.training))
        return {"loss": (outputs - labels).square().mean(), "outputs": outputs}


def trainer_of(transformers, path, callbacks, **settings):
    rows = [{"inputs": row, "labels": torch.tensor([3.0])} for row in ROWS]
    usual = {"num_train_epochs": 4, "learning_rate": 0.1, "eval_strategy": "steps", "eval_steps": 1, "use_cpu": True}
    arguments = transformers.TrainingArguments(str(path), **usual | settings)
    return transformers.Trainer(Regression(), arguments, train_dataset=rows, eval_dataset=rows, callbacks=callbacks)


@pytest.mark.long
def test_hugging_face_evaluates_the_global_model_and_trains_and_logs_as_without(transformers, tmp_path, monkeypatch):
    monkeypatch.setenv("P2PFL_FOLDER", "bank")

    def train(**options):
        nonlocal trainer
        trainer = trainer_of(transformers, tmp_path, [p2pfl.HuggingFaceCallback("bank", **options)])
        with Evaluating(Regression(), 3, halved).as_peer() as peer:
            trainer.train()
        return [(log.get("loss"), log.get("eval_loss")) for log in trainer.state.log_history], peer.metrics

    trainer = None
    logs, metrics = train()
    assert metrics[-1] == {"loss": trainer.evaluate()["eval_loss"], "examples": len(trainer.eval_dataset)}
    assert train(evaluate=None) == (logs, [{}] * 4)
    assert train(evaluate=lambda _: trainer.evaluate()) == (logs, metrics)


@pytest.mark.long
@pytest.mark.parametrize("order", [1, -1])
def test_hugging_face_ends_with_the_global_model_whatever_other_callbacks_do(transformers, tmp_path, order):
    class Copying(transformers.TrainerCallback):
        def on_step_end(self, *_, model, **__):
            self.own = copy.deepcopy(model.state_dict())

        def on_train_end(self, *_, model, **__):
            model.load_state_dict(self.own)

    callbacks = [p2pfl.HuggingFaceCallback("bank"), Copying(), transformers.EarlyStoppingCallback(100)]
    trainer = trainer_of(transformers, tmp_path, callbacks[::order], save_steps=1, metric_for_best_model="loss")
    with StandIn(Regression(), 2, halved).as_peer() as peer, pytest.warns(UserWarning, match="p2pfl") as caught:
        trainer.train()
    assert trainer.state.global_step == 8
    assert_same(trainer.model.state_dict(), peer.tensors)
    for warning, part in zip(caught, ("stops only", "over the global model"), strict=True):
        assert part in str(warning.message)


@pytest.mark.long
@pytest.mark.parametrize(("every", "numbers"), [(1, [0, 1, 2, 3]), (3, [0, 3])])
def test_hugging_faces_best_checkpoint_on_a_graph_is_the_result(transformers, tmp_path, every, numbers):
    settings = {"save_steps": every, "eval_steps": every, "metric_for_best_model": "loss"}
    trainer = trainer_of(transformers, tmp_path, [p2pfl.HuggingFaceCallback("bank")], **settings)
    with StandIn(Regression(), 4, halved).as_peer(topology="ring") as peer:
        peer.numbers = list(numbers)
        trainer.train()
    assert_same(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"), peer.tensors)


@pytest.mark.long
@pytest.mark.parametrize("way", ["renamed", "silent"])
def test_hugging_face_ends_its_rounds_whatever_it_logs(transformers, tmp_path, way):
    def losses_with(log):
        trainer = trainer_of(transformers, tmp_path, [p2pfl.HuggingFaceCallback("bank")], save_strategy="no")
        plain = trainer.log
        trainer.log = lambda logs, *_: log(plain, logs)
        with StandIn(Regression(), 4, halved).as_peer() as peer:
            trainer.train()
        return [answer["loss"] for answer in peer.answers], trainer.state.log_history

    ways = {"renamed": lambda plain, logs: plain({"stage1_loss": logs.get("loss", 0)}), "silent": lambda *_: None}
    usual, history = losses_with(lambda plain, logs: plain(logs))
    assert usual[0] == pytest.approx(next(log["loss"] for log in history if "loss" in log), abs=1e-4)
    assert losses_with(ways[way])[0] == usual


@pytest.mark.long
def test_hugging_face_refuses_a_model_that_is_no_module(transformers):
    with pytest.raises(InvalidConfig, match=r"a SimpleNamespace, which is no torch\.nn\.Module"):
        p2pfl.HuggingFaceCallback("bank").on_train_begin(None, None, None, model=SimpleNamespace())


@pytest.mark.long
def test_the_warning_on_load_best_model_at_end_names_the_monitor(transformers, tmp_path):
    def train(**training):
        settings = {"save_steps": 1, "load_best_model_at_end": True, "metric_for_best_model": "eval_loss"}
        trainer = trainer_of(
            transformers, tmp_path / str(len(training)), [p2pfl.HuggingFaceCallback("bank")], **settings
        )
        with StandIn(Regression(), 2, halved).as_peer(**training):
            trainer.train()

    with pytest.warns(UserWarning, match=r"--set training\.monitor=loss --set training\.monitor_mode=min"):
        train()
    train(monitor="loss")  # A warning would be an error.


@pytest.mark.long
def test_hugging_face_stops_early_and_follows_the_others(transformers, tmp_path):
    callbacks = [p2pfl.HuggingFaceCallback("bank"), transformers.EarlyStoppingCallback(2, 100)]
    trainer = trainer_of(transformers, tmp_path, callbacks, save_steps=1, load_best_model_at_end=True)
    with StandIn(Regression(), 4, halved).as_peer() as peer, pytest.warns(UserWarning, match="p2pfl"):
        trainer.train()
    assert trainer.state.global_step == 4
    assert len(peer.answers) == 4
    assert_same(trainer.model.state_dict(), peer.tensors)


@pytest.mark.long
def test_sigterm_ends_lightning_while_it_waits_for_the_others(lightning):
    def wait(name, trained):
        signal.raise_signal(signal.SIGTERM)
        pytest.fail("the wait goes on")

    with StandIn(module_of(lightning), 2, wait).as_peer(), pytest.raises(SystemExit, match="143"):
        fit(lightning, [p2pfl.LightningCallback("bank")])


@pytest.mark.long
def test_the_checkpoint_of_lightnings_requeue_is_named(lightning, tmp_path, monkeypatch):
    fit(lightning, [], max_epochs=1).trainer.save_checkpoint(tmp_path / "hpc_ckpt_1.ckpt")
    monkeypatch.setenv("SLURM_NTASKS", "1")
    for name in ("PROCID", "LOCALID", "NODEID"):
        monkeypatch.setenv(f"SLURM_{name}", "0")
    with pytest.raises(InvalidConfig, match=r"hpc_ckpt_1\.ckpt.*auto_requeue=False"):
        fit(lightning, [p2pfl.LightningCallback("bank")], default_root_dir=tmp_path)


@pytest.mark.long
def test_opacus_without_its_accountant_is_stopped_after_a_restart():
    opacus = pytest.importorskip("opacus")
    model = nn.Linear(2, 1)
    settings = {"noise_multiplier": 1.0, "max_grad_norm": 1.0, "expected_batch_size": 4}
    optimizer = opacus.optimizers.DPOptimizer(torch.optim.SGD(model.parameters(), 0.1), **settings)

    def restart(keep):
        weights = weights_of(model, keep)
        weights.restore(b"".join(weights.kept_state()))

    restart([optimizer, opacus.accountants.RDPAccountant()])
    with pytest.raises(ScriptStopped, match="epsilon is too low"):
        restart([optimizer])


@pytest.mark.long
def test_lightnings_last_checkpoint_is_the_result_also_if_an_earlier_one_is_best(lightning, tmp_path):
    saver = lightning.callbacks.ModelCheckpoint(tmp_path, monitor="step", mode="min", save_last=True)
    with StandIn(module_of(lightning), 2, halved).as_peer() as peer:
        fit(lightning, [saver, p2pfl.LightningCallback("bank")])
    assert torch.load(saver.best_model_path)["epoch"] == 1
    assert_same(torch.load(tmp_path / "last.ckpt")["state_dict"], peer.tensors)
