"""Both trainers in a job with DP-SGD, against a peer with a real account. Importing them takes seconds."""

import logging
import math
from contextlib import nullcontext
from dataclasses import dataclass, field

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, OneCycleLR, ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, WeightedRandomSampler, default_collate

import p2pfl
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.learning.dp_sgd.held_out_counts import metrics_of
from p2pfl.learning.dp_sgd.steps import ExampleNoise, PrivateGradients
from p2pfl.node.disk.charter_file import render_charter
from p2pfl.script import frameworks
from p2pfl.script.links.local_link import LocalLink
from p2pfl.script.links.peer_link import PeerLink
from p2pfl.script.links.terms import read_terms, terms_of
from p2pfl.script.role import FOLDER
from p2pfl.script.sharing import evaluation
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.script.paying_peer import ROUNDS, STEPS, PayingOnce, make_members
from tests.script.stand_in import Crash, StandIn, with_library

pytestmark = [
    pytest.mark.long,
    with_library,
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`", "ignore:Checkpoint directory"),
]
BATCH = 16


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(8, 2)

    def forward(self, inputs, labels):
        logits = self.layer(inputs)
        return {"loss": cross_entropy(logits, labels), "logits": logits}


def rows(count=40):
    inputs = torch.randn(count, 8, generator=torch.Generator().manual_seed(1))
    return [{"inputs": row, "labels": int(row[0] > 0), "note": "unused"} for row in inputs]


def hugging_face(folder, train=None, held_out=None, *, methods=None, callbacks=(), parts=None, options=None, **changed):
    from transformers import Trainer, TrainingArguments

    train = rows() if train is None else train
    settings = {"num_train_epochs": 7, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 2}
    settings |= {"warmup_steps": len(train) // 9, "learning_rate": 0.1, "use_cpu": True, "disable_tqdm": True}
    settings |= {"save_strategy": "epoch", "label_names": ["labels"]}
    if held_out is not None:
        settings |= {"eval_strategy": "epoch", "load_best_model_at_end": True, "eval_on_start": True}
    model = Classifier()
    trainer = type("Own", (Trainer,), methods or {})(
        model,
        TrainingArguments(str(folder / "output"), **settings | changed),
        train_dataset=train,
        eval_dataset=held_out,
        callbacks=list(callbacks),
        **(parts(model) if parts else {}),
    )
    trainer.add_callback(p2pfl.HuggingFaceCallback(folder, **options or {}))
    trainer.train()
    return trainer


def lightning(folder, train=None, held_out=None, *, methods=None, callbacks=(), loader=None, options=None, **changed):
    import lightning

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    loader = loader or DataLoader(rows() if train is None else train, 4, shuffle=True)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = Classifier().layer

        def training_step(self, batch, batch_idx):
            loss = cross_entropy(self.layer(batch["inputs"]), batch["labels"])
            self.log("train_loss", loss, on_epoch=True)
            return loss

        def validation_step(self, batch):
            self.log("val_loss", cross_entropy(self.layer(batch["inputs"]), batch["labels"]), batch_size=4)

        def configure_optimizers(self):
            optimizer = torch.optim.Adam(self.parameters())
            schedule = OneCycleLR(optimizer, 0.1, epochs=self.trainer.max_epochs, steps_per_epoch=len(loader))
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    settings = {"max_epochs": 7, "accumulate_grad_batches": 2, "logger": False, "enable_progress_bar": False}
    settings |= {"accelerator": "cpu", "default_root_dir": folder, "enable_model_summary": False}
    callbacks = [*callbacks, p2pfl.LightningCallback(folder, **options or {})]
    trainer = lightning.Trainer(callbacks=callbacks, **settings | changed)
    module = type("Own", (Module,), methods or {})()
    trainer.fit(module, loader, None if held_out is None else DataLoader(held_out, 4))
    return trainer


both = pytest.mark.parametrize("train", [hugging_face, lightning])


@dataclass
class Steps:
    """For each step of the optimizer: its rate, its gradient, and the one that DP-SGD has last set."""

    rates: list = field(default_factory=list)
    used: list = field(default_factory=list)
    noisy: list = field(default_factory=list)
    crash_at: int | None = None


@pytest.fixture
def steps(monkeypatch):
    seen, step = Steps(), PrivateGradients.step

    def noisy_step(self):
        step(self)
        seen.noisy.append(self.parameters[0].grad.clone())

    def note(optimizer, *_):
        if len(seen.rates) == seen.crash_at:
            seen.crash_at = None
            raise Crash
        seen.rates.append(optimizer.param_groups[0]["lr"])
        seen.used.append(optimizer.param_groups[0]["params"][0].grad.clone())

    monkeypatch.setattr(PrivateGradients, "step", noisy_step)
    with register_optimizer_step_post_hook(note):
        yield seen


def member(path, monkeypatch, index=0):
    path.mkdir(exist_ok=True)
    return PayingOnce(make_members(path, Classifier(), batch_size=BATCH, steps_max=10)[index], monkeypatch)


@pytest.fixture
def peer(tmp_path, monkeypatch):
    return member(tmp_path, monkeypatch)


@both
def test_the_optimizer_gets_only_noisy_gradients_that_are_paid_for(train, peer, steps, capsys):
    train(peer.folder, rows(8), **{"max_grad_norm": 0} if train is hugging_face else {})
    assert len(peer.sent) == ROUNDS
    assert peer.paid == ROUNDS * STEPS
    assert len(steps.noisy) >= ROUNDS * STEPS
    torch.testing.assert_close(steps.used, steps.noisy, rtol=0, atol=0)
    assert capsys.readouterr().err.count("replaced or switched off: the epochs, the batch size, ") == 1


@both
def test_with_an_equal_noisy_count_one_row_more_changes_neither_steps_nor_rates(train, tmp_path, monkeypatch, steps):
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: 5 * BATCH)
    rates = []
    for count in (80, 81):  # With 81, a loader has one batch more, and the warm-up one step.
        train(member(tmp_path / str(count), monkeypatch).folder, rows(count))
        rates.append(steps.rates[:])
        steps.rates.clear()
    assert rates[0] == rates[1]
    assert len(rates[0]) == ROUNDS * 5
    assert len(set(rates[0])) > ROUNDS * 4
    assert rates[0][-1] < max(rates[0]) / 10, "the schedule ends with the job"


@both
def test_a_restart_keeps_the_count_and_the_schedule_and_pays_again(train, tmp_path, monkeypatch, steps):
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: 5 * BATCH)
    train(member(tmp_path / "straight", monkeypatch).folder)
    straight, steps.rates = steps.rates, []
    peer = member(tmp_path / "restarted", monkeypatch)
    steps.crash_at = 7
    with pytest.raises(Crash):
        train(peer.folder)
    monkeypatch.setattr(ExampleNoise, "draw_count", lambda *_: 9 * BATCH)
    with pytest.warns(UserWarning, match="the privacy budget for examples is spent"):
        train(peer.folder)
    assert steps.rates == straight[:7] + straight[5:10], "the repeated round has used up the last one's budget"
    assert peer.paid == ROUNDS * STEPS


@both
@pytest.mark.parametrize("fault", [{"labels": 7}, {"inputs": torch.zeros(3)}, {"inputs": torch.full((8,), math.nan)}])
def test_a_bad_row_ends_nothing_also_if_it_is_held_out(train, fault, peer, monkeypatch):
    monkeypatch.setenv(FOLDER, str(peer.folder))
    spoiled = [rows()[0] | fault, *rows(3)]
    monkeypatch.setattr(PrivateGradients, "_draw_rows", lambda *_: torch.arange(4))
    with pytest.warns(UserWarning, match="p2pfl|federation") as caught:
        train(peer.folder, spoiled, spoiled)
    assert len(peer.sent) == ROUNDS
    assert all(torch.as_tensor(each.vector).isfinite().all() for each in peer.sent)
    told = " ".join(str(each.message) for each in caught)
    assert "add nothing to the model" in told
    assert ("validation has failed" in told) == (not math.isnan(fault.get("inputs", [0])[0]))


def test_the_metrics_of_a_trainer_are_only_printed(peer, monkeypatch, capsys):
    from transformers import EarlyStoppingCallback, TrainerCallback

    monkeypatch.setenv(FOLDER, str(peer.folder))
    trainers, seen = [], []

    class Curious(TrainerCallback):
        def on_evaluate(self, *_, **parts):
            seen.append(parts["metrics"])

        def on_epoch_end(self, *_, **__):
            seen.extend(trainers[0].evaluate())

    def remember(self, *arguments, **options):
        trainers.append(self)
        return super(type(self), self).create_optimizer(*arguments, **options)

    callbacks = [Curious(), EarlyStoppingCallback()]
    trainer = hugging_face(peer.folder, rows(), rows(), callbacks=callbacks, methods={"create_optimizer": remember})
    assert not seen
    assert not any(name.startswith("eval") for log in trainer.state.log_history for name in log)
    assert trainer.state.best_metric is None
    printed = capsys.readouterr().err
    assert "after round 1 of 3: loss " in printed
    assert ": eval_loss " in printed
    assert "undoes" not in printed
    assert (trainer.args.eval_strategy, trainer.args.num_train_epochs) == ("epoch", 7)
    assert trainer.evaluate()["eval_loss"] > 0


def test_the_metrics_of_lightning_are_only_printed(peer, monkeypatch, capsys, steps):
    from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint

    def steer(self):
        self.trainer.should_stop = True
        self.trainer.optimizers[0].param_groups[0]["lr"] = 77.0

    monkeypatch.setenv(FOLDER, str(peer.folder))
    checkpoint = ModelCheckpoint(peer.folder / "saved", "{val_loss}", monitor="val_loss")
    callbacks = [checkpoint, EarlyStopping("val_loss")]
    trainer = lightning(peer.folder, rows(), rows(), callbacks=callbacks, methods={"on_validation_epoch_end": steer})
    assert len(peer.sent) == ROUNDS
    assert max(steps.rates) <= 0.1
    assert not trainer.callback_metrics
    assert "after round 1 of 3: loss " in capsys.readouterr().err
    assert torch.load(checkpoint.best_model_path, weights_only=True)["epoch"] == ROUNDS - 1
    assert trainer.validate(trainer.lightning_module, DataLoader(rows(), 4), verbose=False)[0]["val_loss"] > 0


def test_a_sequence_to_sequence_trainer_trains_on_texts_of_several_lengths(tmp_path, monkeypatch, capsys):
    from transformers import Seq2SeqTrainer, Seq2SeqTrainingArguments, T5Config, T5ForConditionalGeneration

    def padded(texts):
        tokens = nn.utils.rnn.pad_sequence(texts, batch_first=True)
        return {"input_ids": tokens, "attention_mask": (tokens > 0).long(), "labels": tokens[:, :2].clone()}

    sizes = {"vocab_size": 20, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2}
    model = T5ForConditionalGeneration(T5Config(**sizes, decoder_start_token_id=0))
    peer = PayingOnce(make_members(tmp_path, model, batch_size=4)[0], monkeypatch)
    monkeypatch.setenv(FOLDER, str(peer.folder))
    texts = [torch.randint(2, 20, (3 + row % 2,)) for row in range(8)]
    settings = Seq2SeqTrainingArguments(str(tmp_path / "output"), use_cpu=True, predict_with_generate=True)
    callbacks = [p2pfl.HuggingFaceCallback(peer.folder)]
    Seq2SeqTrainer(model, settings, padded, train_dataset=texts, eval_dataset=texts, callbacks=callbacks).train()
    printed = capsys.readouterr().err
    assert len(peer.sent) == ROUNDS
    assert "after round 1 of 3: loss " in printed
    assert not any(words in printed for words in ("add nothing", "noise alone", "undoes"))


def test_the_hooks_of_batch_transfer_and_torchmetrics_get_single_rows(peer):
    from torchmetrics.classification import BinaryAccuracy

    def setup(self, stage):
        self.accuracy, self.losses = BinaryAccuracy(), []

    def step(self, batch):
        inputs, labels = batch
        logits = self.layer(inputs)
        self.log("accuracy", self.accuracy(logits.argmax(1), labels))
        self.losses.append(cross_entropy(logits, labels))
        return {"loss": self.losses[-1]}

    methods = {
        "setup": setup,
        "training_step": step,
        "on_after_batch_transfer": lambda self, batch, _: (batch["inputs"], batch["labels"]),
        "on_train_epoch_end": lambda self: torch.stack(self.losses),
    }
    with pytest.warns(UserWarning, match="on_train_epoch_end has failed, and training goes on"):
        module = lightning(peer.folder, methods=methods).lightning_module
    assert len(peer.sent) == ROUNDS
    assert (module.losses, int(module.accuracy.tp)) == ([], 0)


@pytest.mark.parametrize("is_method", [True, False])
def test_a_callback_that_misses_a_logged_loss_ends_no_round(is_method, peer):
    from lightning.pytorch.callbacks import Callback, LambdaCallback

    class History(Callback):
        def on_train_epoch_end(self, trainer, module):
            self.loss = trainer.callback_metrics["train_loss"]

    callback = History() if is_method else LambdaCallback(on_train_epoch_end=History().on_train_epoch_end)
    with pytest.warns(UserWarning, match="on_train_epoch_end has failed, and training goes on"):
        lightning(peer.folder, rows(8), callbacks=[callback])
    assert len(peer.sent) == ROUNDS


def test_a_callback_gets_no_predictions_but_evaluate_does(peer, monkeypatch, capsys):
    from transformers import TrainerCallback

    monkeypatch.setenv(FOLDER, str(peer.folder))
    trainers = []

    class Curious(TrainerCallback):
        def on_epoch_end(self, *_, **__):
            trainers[0].predict([rows()[0] | {"labels": 7}])

    def remember(self, *arguments, **options):
        trainers.append(self)
        return super(type(self), self).create_optimizer(*arguments, **options)

    options = {"evaluate": lambda _: {"loss": trainers[0].predict(rows(4)).metrics["test_loss"]}}
    with pytest.raises(InvalidConfig, match=r"trainer\.predict during the training"):
        hugging_face(peer.folder, callbacks=[Curious()], methods={"create_optimizer": remember}, options=options)
    assert ": loss " in capsys.readouterr().err


def between_rows(logits, labels):
    return cross_entropy(logits @ logits.T, torch.arange(len(labels)))


def running_mean(self, model, inputs, **_):
    loss = model(**inputs)["loss"]
    self.mean = 0.9 * getattr(self, "mean", 1.0) + 0.1 * loss.item()
    return loss / self.mean


def ready_made(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return {"optimizers": (optimizer, LambdaLR(optimizer, lambda _: 1))}


def with_schedule(make):
    def configure(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": make(optimizer), "monitor": "val_loss"}}

    return {"methods": {"configure_optimizers": configure}}


def keeps_schedule(self, stage):
    self.optimizer = torch.optim.SGD(self.parameters(), 0.1)
    self.schedule = CosineAnnealingLR(self.optimizer, len(rows()))


def kept_schedule(self):
    return [self.optimizer], [self.schedule]


def sets_rate(self, batch):
    self.optimizers().param_groups[0]["lr"] = 0.5
    return cross_entropy(self.layer(batch["inputs"]), batch["labels"])


def weighs_prior(self, batch):
    prior = self.layer.weight.square().sum() / len(self.trainer.train_dataloader.dataset)
    return cross_entropy(self.layer(batch["inputs"]), batch["labels"]) + prior


def contrasts(self, batch):
    return between_rows(self.layer(batch["inputs"]), batch["labels"])


def contrasts_in_trainer(self, model, inputs, **_):
    return between_rows(model(**inputs)["logits"], inputs["labels"])


@pytest.mark.parametrize(
    ("train", "settings", "words"),
    [
        (hugging_face, {"lr_scheduler_type": "greedy", "held_out": rows()}, "GreedyLR lets a metric"),
        (hugging_face, {"lr_scheduler_type": "reduce_lr_on_plateau", "held_out": rows()}, "ReduceLROnPlateau lets"),
        (hugging_face, {"parts": ready_made}, "a ready-made schedule"),
        (hugging_face, {"auto_find_batch_size": True}, "auto_find_batch_size"),
        (hugging_face, {"methods": {"training_step": lambda *_: 0}}, "the training_step of Own"),
        (hugging_face, {"methods": {"compute_loss": contrasts_in_trainer}}, "a loss between rows"),
        (hugging_face, {"methods": {"compute_loss": running_mean}}, "keeps state between calls"),
        (
            hugging_face,
            {"methods": {"_get_train_sampler": lambda *_: WeightedRandomSampler([1] * 40, 40)}},
            "WeightedRandomSampler",
        ),
        (lightning, with_schedule(ReduceLROnPlateau), "ReduceLROnPlateau lets a metric"),
        (lightning, with_schedule(lambda each: CosineAnnealingLR(each, 2)), "ends after 2 of the job's 3"),
        (lightning, {"methods": {"setup": keeps_schedule, "configure_optimizers": kept_schedule}}, "a ready-made sch"),
        (lightning, {"methods": {"automatic_optimization": False}}, "manual optimization"),
        (lightning, {"methods": {"configure_optimizers": lambda self: torch.optim.LBFGS(self.parameters())}}, "LBFGS"),
        (lightning, {"methods": {"training_step": contrasts}}, "a loss between rows"),
        (lightning, {"methods": {"training_step": weighs_prior}}, "hides the number of rows.*length of the loader"),
        (lightning, {"methods": {"training_step": sets_rate}}, "changes the optimizer's lr"),
        (lightning, {"methods": {"setup": lambda self, stage: self.trainer.estimated_stepping_batches}}, "estimated_"),
        (lightning, {"methods": {"backward": lambda *_: None}}, "own backward"),
        (lightning, {"loader": [DataLoader(rows()), DataLoader(rows())]}, "a list as the training loader"),
        (lightning, {"reload_dataloaders_every_n_epochs": 1}, "reload_dataloaders_every_n_epochs"),
        (lightning, {"callback": ("LearningRateFinder",)}, "LearningRateFinder"),
        (lightning, {"callback": ("StochasticWeightAveraging", 0.1)}, "StochasticWeightAveraging"),
    ],
)
def test_the_rest_is_refused_by_name_before_the_peer_hears_of_the_script(train, settings, words, peer):
    from lightning.pytorch import callbacks

    settings = dict(settings)
    if "callback" in settings:
        name, *arguments = settings.pop("callback")
        settings["callbacks"] = [getattr(callbacks, name)(*arguments)]
    if train is lightning:
        settings["accumulate_grad_batches"] = 1
    peer.connect = lambda: pytest.fail("the script has connected")
    with pytest.raises(P2pflError, match=words):
        train(peer.folder, **settings)


def test_a_module_may_clear_the_gradients_after_its_step(peer):
    def step(self, epoch, index, optimizer, closure):
        optimizer.step(closure=closure)
        optimizer.zero_grad()

    lightning(peer.folder, methods={"optimizer_step": step})
    assert len(peer.sent) == ROUNDS


def test_an_optimizer_that_repeats_its_closure_gets_no_second_gradient(peer, steps):
    def twice(self, epoch, index, optimizer, closure):
        closure()
        optimizer.step(closure)

    with pytest.raises(InvalidConfig, match="computes the loss several times"):
        lightning(peer.folder, methods={"optimizer_step": twice})
    assert len(steps.noisy) == 1


@both
def test_a_member_whose_dataset_names_persons_gives_them_to_the_callback(train, tmp_path, monkeypatch):
    peer = member(tmp_path, monkeypatch, index=2)
    train(peer.folder, options={"persons": [row // 4 for row in range(40)], "public_shapes": True})
    assert (peer.link.hello.unit, peer.link.hello.examples, len(peer.sent)) == ("person", 10, ROUNDS)


@both
def test_an_evaluation_with_dp_counts_the_held_out_rows_but_for_a_bad_one(train, tmp_path, monkeypatch):
    budget = {"datasets": {"loans": {"epsilon": 8.0, "person": False}}}
    banks = Offline(make_consortium(tmp_path, BANKS[:3], settings=dict.fromkeys(BANKS[:3], budget)))
    p2pfl.save_model(Classifier(), start := tmp_path / "start.safetensors")
    job = banks["bank-a"].propose(start=str(start), training={"rounds": 0}, epsilon=1).terms()
    link = LocalLink(
        terms_of(render_charter(job.charter), job.files / "charter.toml"),
        0,
    )
    monkeypatch.setattr(frameworks, "open_link", lambda *_: nullcontext(link))
    monkeypatch.setattr(evaluation, "metrics_of", lambda total, terms, _: metrics_of(total, terms, members=0))
    with pytest.warns(UserWarning, match="some rows of held_out= are not in the metrics"):
        train(tmp_path, options={"held_out": [rows()[0] | {"labels": 7}, *rows()]})
    batch = default_collate(rows())
    hits = Classifier().layer(batch["inputs"]).argmax(1) == batch["labels"]
    assert float(link.final_metrics()["accuracy"]) == pytest.approx(float(hits.float().mean()))


@both
def test_a_script_that_starts_after_the_job_makes_no_private_step(train, peer, monkeypatch):
    train(peer.folder, **{"enable_checkpointing": False} if train is lightning else {"save_strategy": "no"})
    result = read_terms(peer.home().charter_path)
    monkeypatch.setattr(PeerLink, "begin_repeat", lambda _: True)
    monkeypatch.setattr(PeerLink, "load_last_average", lambda link, load: load(link.initial_model()) or result.shapes)
    monkeypatch.setattr(PrivateGradients, "step", lambda _: pytest.fail("nobody has paid for this step"))
    trainer = train(peer.folder)
    steps = trainer.global_step if train is lightning else trainer.state.global_step
    assert steps % ROUNDS == 0 < steps, "it has repeated its last step, in which it saves"


def test_without_dp_the_sanity_check_may_still_give_a_lazy_layer_its_shape(tmp_path, monkeypatch):
    def as_baseline(folder, job, weights):  # which reads the shapes when it opens
        if weights is not None:
            weights.shapes()
        return open_link(folder, job, weights)

    methods = {"setup": lambda self, stage: setattr(self, "layer", nn.LazyLinear(2))}
    with StandIn(Classifier(), 2).as_peer() as peer, monkeypatch.context() as patch:
        open_link = frameworks.open_link
        patch.setattr(frameworks, "open_link", as_baseline)
        lightning(tmp_path, rows(8), rows(4), methods=methods)
    assert len(peer.answers) == 2


@both
def test_a_job_without_dp_ignores_the_options_of_dp_sgd(train, tmp_path):
    with StandIn(Classifier(), 2).as_peer() as peer:
        train(tmp_path, options={"persons": [0], "held_out": rows(), "public_shapes": True})
    assert len(peer.answers) == 2
