"""A script that freezes layers after `join`, and unfreezes them in one epoch, trains them after a restart too."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.script.stops import ScriptStopped
from tests.script.stand_in import Crash, StandIn, with_library

ROWS = [{"x": torch.ones(2)}] * 2


class Network(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(2, 2), nn.Linear(2, 1))

    def forward(self, x):
        return {"loss": super().forward(x).sum()}

    def begin(self, epoch):
        if epoch == 1:
            self[0].requires_grad_(True)
        if epoch == 3:  # The restart must not undo this.
            self[0].bias.requires_grad_(False)


def own_loop(model, epochs=iter):
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    with p2pfl.join("bank", model, keep=[optimizer], total_steps=4) as federation:
        model[0].requires_grad_(False)
        for epoch in epochs(federation):
            model.begin(epoch)
            optimizer.zero_grad()
            model(torch.ones(2))["loss"].backward()
            optimizer.step()
            federation.step()


def hugging_face(model):
    transformers = pytest.importorskip("transformers")

    class Freezing(transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            model[0].requires_grad_(False)

    class ByEpoch(transformers.TrainerCallback):
        def on_epoch_begin(self, _, state, *__, **___):
            model.begin(state.global_step)

    arguments = transformers.TrainingArguments("out", num_train_epochs=4, save_strategy="no", use_cpu=True)
    callbacks = [ByEpoch(), p2pfl.HuggingFaceCallback("bank"), Freezing()]
    transformers.Trainer(model, arguments, train_dataset=ROWS, callbacks=callbacks).train()


def lightning(model):
    library = pytest.importorskip("lightning")

    class Module(library.LightningModule):
        def on_train_start(self):
            model[0].requires_grad_(False)

        def training_step(self, batch):
            return model(**batch)

        def configure_optimizers(self):
            return torch.optim.Adam(model.parameters(), 0.1)

    class ByEpoch(library.Callback):
        def on_train_epoch_start(self, trainer, _):
            model.begin(trainer.current_epoch)

    module = Module()
    module._modules.update(model._modules)
    callbacks = [ByEpoch(), p2pfl.LightningCallback("bank")]
    trainer = library.Trainer(max_epochs=4, logger=False, enable_checkpointing=False, callbacks=callbacks)
    trainer.fit(module, DataLoader(ROWS))


def after_restart(train, crash_before):
    with StandIn(Network(), 4, crash_before=crash_before).as_peer():
        with pytest.raises(Crash):
            train(Network())
        train(model := Network())
    return model.state_dict()


@with_library
@pytest.mark.long_except("own_loop")
@pytest.mark.parametrize("train", [own_loop, hugging_face, lightning])
def test_a_restart_does_not_change_the_result(train, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with StandIn(Network(), 4).as_peer():
        train(steady := Network())
    for crash_before in (1, 2, 3):
        torch.testing.assert_close(after_restart(train, crash_before), steady.state_dict(), rtol=0, atol=0)


def test_a_loop_over_its_own_range_is_stopped():
    with pytest.raises(ScriptStopped, match="trained before the restart are frozen now"):
        after_restart(lambda model: own_loop(model, lambda federation: range(federation.steps_done, 4)), 2)
