"""The callbacks for Hugging Face and for Lightning. Importing either takes seconds, so their tests are long."""

import difflib
import logging
import os

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import p2pfl
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.script import frameworks
from p2pfl.script.callbacks.rounds import TrainerRounds
from p2pfl.script.loop import lifetime
from p2pfl.script.role import SERIES_OUTPUT
from tests.models.members import EXAMPLES
from tests.script.stand_in import Crash, ResumableStandIn, StandIn, run_ranks, verify_success, with_library


def shrunk(name, trained):
    return trained * 0.9 if trained.is_floating_point() else trained


def assert_same(one, other):
    torch.testing.assert_close(dict(one), dict(other), rtol=0, atol=0)


def steps_by_round(path, planned, numbers, stop_after=None, loads_best=True):
    """Run the least of trainers, whose steps add 1 to a bias; return how many each round had."""
    model = nn.Linear(1, 1)
    model.bias.data.zero_()
    with StandIn(model, 4, lambda _, trained: trained * 0).as_peer() as peer:
        peer.numbers = numbers
        rounds = TrainerRounds(path, model, [], planned, {})
        while not rounds.is_finished and rounds.steps.done != stop_after:
            rounds.begin_batch()
            model.bias.data += 1
            rounds.steps.count()
            if rounds.steps.is_round_due():
                rounds.next_round(0.5)
        if loads_best:
            model.bias.data.fill_(100)
        rounds.finish(has_loaded_checkpoint=loads_best)
    assert model.bias.item() == 0, "the model ends with the last average"
    return [answer["tensors"]["bias"].item() for answer in peer.answers]


@pytest.mark.parametrize(
    ("planned", "numbers", "steps"),
    [
        (10, [0, 1, 2, 3], [3, 2, 3, 2]),
        (10, [0, 2, 3], [3, 2, 3]),
        (12, [0, 3], [3, 3]),
        (12, [0, 0, 1, 2, 3], [3, 1, 2, 3, 3]),
        (4, [0, 1, 2, 3, 3], [1, 1, 1, 1, 0]),
        (4, [0, 0, 0, 0, 1, 2, 3], [1, 1, 1, 1, 0, 0, 0]),
        (None, [0, 1, 2, 3], [2, 2, 2, 2]),
        (10, [], []),
    ],
)
def test_the_planned_steps_are_divided_among_the_rounds(tmp_path, planned, numbers, steps):
    assert steps_by_round(tmp_path, planned, numbers) == steps


@pytest.mark.parametrize(("loads_best", "steps"), [(False, [3, 1, 0, 0]), (True, [3, 0, 0, 0])])
def test_a_trainer_that_stops_early_follows_the_others(tmp_path, loads_best, steps):
    with pytest.warns(UserWarning, match="the trainer has stopped in round 2 of 4") as caught:
        assert steps_by_round(tmp_path, 12, [0, 1, 2, 3], stop_after=4, loads_best=loads_best) == steps
    assert len(caught) == 1


def round_ends(path, model):
    """Yield the step at each round's end, of a trainer with four epochs of ten steps."""
    rounds = TrainerRounds(path, model, [], 40, {})
    while not rounds.is_finished:
        rounds.begin_batch()
        model.bias.data += 1
        rounds.steps.count()
        if rounds.steps.is_round_due():
            yield rounds.steps.done
            rounds.next_round(0.5)
    rounds.finish()


def test_with_a_multiple_of_the_epochs_each_epoch_ends_with_a_round(tmp_path):
    model = nn.Linear(1, 1)
    with StandIn(model, 12).as_peer():
        assert list(round_ends(tmp_path, model))[2::3] == [10, 20, 30, 40]


@pytest.mark.parametrize(("round", "done"), list(enumerate([4, 8, 12, 16, 19, 22, 25, 28, 31, 34, 37], 1)))
def test_a_trainer_goes_on_from_the_count_of_0_8_0(tmp_path, round, done):
    model = nn.Linear(1, 1)
    with StandIn(model, 12).as_peer() as peer:
        peer.numbers = list(range(round, 12))
        peer.answers = [{"kept": b"".join(frameworks.weights_of(model, []).kept_state({"steps": done}))}]
        assert list(round_ends(tmp_path, model)) == [4, 7, 10, 14, 17, 20, 24, 27, 30, 34, 37, 40][round:]


def test_fewer_steps_than_rounds_are_refused(tmp_path):
    with pytest.raises(InvalidConfig, match="plans 3 steps, and the job has 4 rounds"):
        steps_by_round(tmp_path, 3, [0])
    assert tmp_path not in lifetime._open


def test_the_trainers_script_has_two_more_lines():
    plain, joined = (
        (EXAMPLES / "loops" / name).read_text().splitlines()[1:] for name in ("plain_trainer.py", "with_trainer.py")
    )
    assert len([line for line in difflib.ndiff(plain, joined) if line[0] in "+-" and line[2:]]) == 2


def classifier(has_adapters):
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    no_dropout = {"dropout": 0, "attention_dropout": 0, "seq_classif_dropout": 0}
    config = transformers.DistilBertConfig(vocab_size=20, dim=8, hidden_dim=8, n_layers=1, n_heads=2, **no_dropout)
    model = transformers.DistilBertForSequenceClassification(config)
    if not has_adapters:
        return model
    peft = pytest.importorskip("peft")
    return peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2, target_modules=["q_lin", "v_lin"]))


def hugging_face(path, has_adapters, *, joins=True, **settings):
    """Train for one epoch, with a schedule and accumulated gradients, and return the trainer."""
    from transformers import Trainer, TrainingArguments

    tokens = torch.randint(20, (46, 6), generator=torch.Generator().manual_seed(0))
    usual = {"num_train_epochs": 1, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    quiet = {"save_strategy": "no", "disable_tqdm": True, "use_cpu": True}
    trainer = Trainer(
        model=classifier(has_adapters),
        args=TrainingArguments(str(path / "output"), learning_rate=0.01, warmup_steps=2, **usual | quiet | settings),
        train_dataset=[{"input_ids": row, "labels": row[0] % 2} for row in tokens],
        callbacks=[p2pfl.HuggingFaceCallback(path)] if joins else [],
    )
    trainer.train()
    return trainer


def verify_restart(start, train):
    """`train` returns a model. Verify that it ends with the last average, and that a restart changes nothing."""
    with StandIn(start, 4, shrunk).as_peer() as straight:
        straight.share_moments(start)
        expected = train()
    with StandIn(start, 4, shrunk, crash_before=2).as_peer() as restarted:
        restarted.share_moments(start)
        with pytest.raises((Crash, RoundFailed)):
            train()
        model = train()
    assert_same(model.state_dict(), expected.state_dict())
    if not dist.is_initialized() or dist.get_rank() == 0:
        assert_same(model.state_dict(), straight.tensors)
        assert [answer["loss"] for answer in restarted.answers] == [answer["loss"] for answer in straight.answers]
    return straight


@pytest.mark.long
@with_library
@pytest.mark.parametrize("has_adapters", [False, True])
def test_hugging_face_goes_on_after_a_restart_bit_for_bit(tmp_path, has_adapters):
    peer = verify_restart(classifier(has_adapters), lambda: hugging_face(tmp_path, has_adapters).model)
    assert peer.answers[0]["moments"].numbers().any()
    sent = peer.answers[0]["tensors"]
    assert all("lora_" in name or "modules_to_save" in name for name in sent) == has_adapters


@pytest.mark.long
@with_library
def test_hugging_face_completes_its_plan_after_a_restart_in_a_later_epoch(tmp_path):
    with StandIn(classifier(False), 4, crash_before=2).as_peer() as peer:
        with pytest.raises(Crash):
            hugging_face(tmp_path, False, num_train_epochs=3)
        state = hugging_face(tmp_path, False, num_train_epochs=3).state
    assert (state.global_step, state.epoch, len(peer.answers)) == (36, 3, 4)
    assert state.log_history[-1]["train_loss"] == pytest.approx(sum(each["loss"] for each in peer.answers[2:]) / 2)


@pytest.mark.long
@with_library
def test_hugging_face_goes_on_inside_a_later_epoch_with_its_shuffle(tmp_path):
    verify_restart(classifier(False), lambda: hugging_face(tmp_path, False, num_train_epochs=3).model)


@pytest.mark.long
@with_library
def test_hugging_face_trains_as_it_does_alone(tmp_path):
    settings = {"num_train_epochs": 2.5, "logging_steps": 4}
    with StandIn(classifier(False), 4).as_peer() as peer:
        joined = hugging_face(tmp_path, False, **settings)
    alone = hugging_face(tmp_path, False, joins=False, **settings | {"logging_steps": 1})
    assert_same(joined.model.state_dict(), alone.model.state_dict())
    losses = [log["loss"] for log in alone.state.log_history if "loss" in log]
    assert peer.answers[0]["loss"] == pytest.approx(sum(losses[:8]) / 8)


@pytest.mark.long
@with_library
def test_hugging_face_saves_averages_and_ends_with_the_last(tmp_path):
    from safetensors.torch import load_file

    with StandIn(classifier(False), 2, shrunk).as_peer() as peer:
        trainer = hugging_face(tmp_path, False, num_train_epochs=2, save_strategy="epoch")
        assert_same(load_file(tmp_path / "output" / "checkpoint-24" / "model.safetensors"), peer.tensors)
        trainer.train()  # A script that is started after the end only gets the model.
        assert_same(trainer.model.state_dict(), peer.tensors)
        assert not (tmp_path / "output" / "checkpoint-1").exists()
        with pytest.raises(InvalidConfig, match="without resume_from_checkpoint"):
            trainer.train(resume_from_checkpoint=True)


@pytest.mark.long
@with_library
@pytest.mark.filterwarnings("ignore:p2pfl")
def test_hugging_face_does_not_send_its_best_checkpoint_when_it_stops_early(tmp_path):
    transformers = pytest.importorskip("transformers")
    rows = [{"input_ids": [1, 2], "labels": 0}] * 16
    each_epoch = {"eval_strategy": "epoch", "save_strategy": "epoch", "num_train_epochs": 4}
    first_is_best = {"load_best_model_at_end": True, "greater_is_better": True, "metric_for_best_model": "loss"}
    trainer = transformers.Trainer(
        model=classifier(False),
        args=transformers.TrainingArguments(str(tmp_path), use_cpu=True, **each_epoch, **first_is_best),
        train_dataset=rows,
        eval_dataset=rows,
        callbacks=[p2pfl.HuggingFaceCallback(tmp_path), transformers.EarlyStoppingCallback()],
    )
    with StandIn(classifier(False), 4).as_peer() as peer:
        trainer.train()
    assert trainer.state.global_step == 4
    assert_same(peer.tensors, peer.answers[1]["tensors"])


def lightning_module(is_manual=False):
    lightning = pytest.importorskip("lightning")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.layers = nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.Linear(3, 3), nn.Linear(3, 1))
            self.automatic_optimization = not is_manual

        def training_step(self, batch):
            loss = (self.layers(batch) - self.current_epoch - self.global_step / 10).square().mean()
            if is_manual:
                self.manual_backward(loss)
                for optimizer in self.optimizers():
                    optimizer.step()
                    optimizer.zero_grad()
            return loss

        def configure_optimizers(self):
            if is_manual:
                return [torch.optim.Adam(layer.parameters(), 0.01) for layer in self.layers[1:]]
            optimizer = torch.optim.Adam(self.layers[1:].parameters(), 0.01)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    return Module()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(torch.ones(6, 3))


def fit(path, is_manual=False, *, joins=True, examples=None, shuffle=False, callbacks=(), **settings):
    import lightning

    module = lightning_module(is_manual)
    examples = torch.linspace(0, 1, 42).reshape(14, 3) if examples is None else examples
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    callbacks = [p2pfl.LightningCallback(path), *callbacks] if joins else []
    trainer = lightning.Trainer(accelerator="cpu", callbacks=callbacks, **quiet | settings)
    loader = DataLoader(examples, batch_size=2, shuffle=shuffle)
    trainer.fit(module, loader)
    return module


LIGHTNING = {
    "accumulated": {"max_epochs": 4, "accumulate_grad_batches": 2},
    "two optimizers": {"max_epochs": 4, "is_manual": True},
    "two optimizers by steps": {"max_steps": 56, "is_manual": True},
}


@pytest.mark.long
@with_library
@pytest.mark.parametrize("settings", LIGHTNING.values(), ids=LIGHTNING)
def test_lightning_trains_as_it_does_alone_and_goes_on_after_a_restart(tmp_path, settings):
    with StandIn(lightning_module(), 4).as_peer():
        assert_same(fit(tmp_path, **settings).state_dict(), fit(tmp_path, joins=False, **settings).state_dict())
    verify_restart(lightning_module(), lambda: fit(tmp_path, **settings))


@pytest.mark.long
@with_library
@pytest.mark.parametrize("crash_before", [1, 5])
def test_lightning_goes_on_inside_an_epoch_with_its_shuffle(tmp_path, crash_before):
    settings = {"max_epochs": crash_before // 3 + 1, "shuffle": True, "accumulate_grad_batches": 2}
    rounds = 3 * settings["max_epochs"]
    with StandIn(lightning_module(), rounds, shrunk).as_peer():
        expected = fit(tmp_path, **settings)
    with StandIn(lightning_module(), rounds, shrunk, crash_before).as_peer():
        with pytest.raises(Crash):
            fit(tmp_path, **settings)
        assert_same(fit(tmp_path, **settings).state_dict(), expected.state_dict())


@pytest.mark.long
@with_library
def test_lightning_without_a_plan_makes_the_charters_steps(tmp_path):
    with StandIn(lightning_module(), 4).as_peer():
        assert fit(tmp_path, examples=Stream(), max_epochs=-1).trainer.global_step == 4 * 2


def result_after_missed_end(path, monkeypatch, start, train):
    monkeypatch.chdir(path)
    monkeypatch.setenv(SERIES_OUTPUT, str(path))
    with ResumableStandIn(start, 4, crash_before=2).as_peer() as peer:
        with pytest.raises(Crash):
            train()
        peer.finish()
        train()
        lifetime._abandon_all()
    assert not peer.begin_repeat()
    return peer.tensors


@pytest.mark.long
@with_library
@pytest.mark.filterwarnings("ignore:Checkpoint directory")
@pytest.mark.parametrize("when", [{}, {"every_n_epochs": 2}, {"every_n_train_steps": 7}])
def test_lightning_saves_the_result_of_a_job_that_has_ended_without_it(tmp_path, monkeypatch, when):
    def train():
        from lightning.pytorch.callbacks import ModelCheckpoint

        checkpoint = ModelCheckpoint("saved", "model", save_last=True, **when)
        assert fit(tmp_path, max_epochs=4, callbacks=[checkpoint], enable_checkpointing=True).global_step == 28

    result = result_after_missed_end(tmp_path, monkeypatch, lightning_module(), train)
    for name in ("model", "last"):
        assert_same(torch.load(f"saved/{name}.ckpt")["state_dict"], result)


@pytest.mark.long
@with_library
@pytest.mark.parametrize("when", ["epoch", "steps"])
def test_hugging_face_saves_the_result_of_a_job_that_has_ended_without_it(tmp_path, monkeypatch, when):
    from safetensors.torch import load_file

    def train():
        hugging_face(tmp_path, False, num_train_epochs=4, save_strategy=when)

    result = result_after_missed_end(tmp_path, monkeypatch, classifier(False), train)
    assert_same(load_file("output/checkpoint-48/model.safetensors"), result)


def on_ranks(rank, path, library):
    # Both libraries look for the variables of torchrun, although the ranks are connected already.
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0", TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")
    if library == "lightning":
        verify_restart(lightning_module(), lambda: fit(path, max_epochs=4, strategy="ddp", devices=2))
    else:
        verify_restart(classifier(True), lambda: hugging_face(path, True).model)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_trainer_on_two_ranks_goes_on_after_a_restart(tmp_path, library):
    pytest.importorskip(library)
    verify_success(run_ranks(tmp_path, 2, on_ranks, tmp_path, library))


def fail_in_hugging_face(rank, path):
    import atexit
    import sys

    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="0")
    if rank == 1:
        nn.Embedding.forward = lambda *_: 1 / 0
    try:
        with StandIn(classifier(False), 4).as_peer():
            hugging_face(path, False)
    except Exception as error:
        sys.last_value = error  # Python does these two at the end of a script, and `multiprocessing` does not.
        atexit._run_exitfuncs()
        raise


@pytest.mark.long
@pytest.mark.timeout(900)
def test_all_ranks_of_hugging_face_learn_why_one_has_failed(tmp_path):
    pytest.importorskip("transformers")
    (code, printed), _ = run_ranks(tmp_path, 2, fail_in_hugging_face, tmp_path)
    assert code == 1
    assert "rank 1 has failed: ZeroDivisionError" in printed


@pytest.mark.long
@with_library
@pytest.mark.filterwarnings("ignore:.*beyond training.window")
@pytest.mark.parametrize("library", ["hugging face", "lightning"])
def test_a_trainer_follows_the_window_and_stops_with_the_peer(tmp_path, library):
    start = lightning_module() if library == "lightning" else classifier(False)
    with StandIn(start, 4, shrunk).as_peer(window=1e-9) as peer:
        peer.numbers = [0, 1, 2]
        if library == "lightning":
            model = fit(tmp_path, max_epochs=4, accumulate_grad_batches=2)
            steps = model.global_step
        else:
            trainer = hugging_face(tmp_path, False)
            model, steps = trainer.model, trainer.state.global_step
    assert steps == len(peer.answers) == 3
    assert_same(model.state_dict(), peer.tensors)
