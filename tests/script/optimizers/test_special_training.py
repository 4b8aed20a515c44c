"""Schedule-free optimizers and MADGRAD from their own packages, and quantization-aware training."""

import copy
from contextlib import nullcontext

import madgrad
import pytest
import schedulefree
import torch
from safetensors.torch import load_file
from torch import nn
from torch.ao import quantization

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.script.frameworks import weights_of
from p2pfl.script.optimizers.held_weights import set_train_mode, train_mode_of
from p2pfl.script.stops import ScriptStopped
from tests.script.small_loop import INPUTS, network, own_folder, peer_of, train  # noqa: F401
from tests.script.stand_in import Crash, StandIn

SCHEDULE_FREE = pytest.mark.parametrize(
    "make",
    [
        lambda weights: schedulefree.AdamWScheduleFree(weights, 0.02),
        lambda weights: schedulefree.SGDScheduleFree(weights, 0.02),
        lambda weights: schedulefree.ScheduleFreeWrapper(torch.optim.SGD(weights, 0.02)),
    ],
    ids=["AdamW", "SGD", "wrapper"],
)


@SCHEDULE_FREE
@pytest.mark.parametrize("mode", [False, True])
def test_an_evaluation_leaves_the_mode_and_the_weights_as_it_found_them(make, mode):
    optimizer = make((model := network()).parameters())
    optimizer.train()
    for _ in range(3):
        train(model, optimizer)
    set_train_mode(optimizer, mode)
    before = model.weight.clone()
    weights_of(model, [optimizer]).metrics(lambda _: optimizer.eval() if mode else optimizer.train())
    assert train_mode_of(optimizer) is mode
    torch.testing.assert_close(model.weight, before)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning", "ignore:.*many workers")
def test_lightning_validates_the_global_model_with_a_schedule_free_optimizer():
    import lightning

    validated = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = network()
            self.optimizer = schedulefree.AdamWScheduleFree(self.parameters(), 0.05)

        def configure_optimizers(self):
            return self.optimizer

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def validation_step(self, _):
            validated.append(self.layer.weight - peer.tensors["layer.weight"])

        def on_validation_model_eval(self):
            self.optimizer.eval()

        def on_validation_model_train(self):
            self.optimizer.train()

        def on_train_epoch_end(self):  # Checkpoints are written next.
            self.validation_step(None)

        def on_train_epoch_start(self):
            self.optimizer.train()

    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    loader = torch.utils.data.DataLoader(INPUTS)
    with StandIn(model := Module(), 3, lambda _, trained: trained + 0.001).as_peer() as peer:
        trainer = lightning.Trainer(max_epochs=3, callbacks=[p2pfl.LightningCallback("bank")], **options)
        trainer.fit(model, loader, loader)
    assert torch.stack(validated).abs().max() < 1e-5
    torch.testing.assert_close(dict(model.state_dict()), peer.tensors)


def verify_restart(script):
    with peer_of(4).as_peer():
        expected = script()
    with peer_of(4, crash_before=2).as_peer():
        with pytest.raises(Crash):
            script()
        torch.testing.assert_close(script(), expected)


@SCHEDULE_FREE
def test_a_schedule_free_optimizer_that_joins_in_train_mode_goes_on_after_a_restart(make):
    def script():
        optimizer = make((model := network()).parameters())
        optimizer.train()
        with p2pfl.join("bank", model, keep=[optimizer]) as federation:
            for _ in federation:
                optimizer.train()
                for _ in range(3):
                    train(model, optimizer)
                optimizer.eval()
        return model.weight

    verify_restart(script)


def taught_by_others(make, inputs=(1.0, 0, 0), *, anew=False):
    """Return the change of the weights. By default, only the averages change the last two columns."""
    optimizer = make((model := network()).parameters())
    with p2pfl.join("bank", model, keep=[optimizer]) as federation:
        for _ in federation:
            optimizer = make(model.parameters()) if anew else optimizer
            for _ in range(10):
                optimizer.zero_grad()
                model(torch.tensor(inputs)).square().mean().backward()
                optimizer.step()
    return model.weight - network().weight


def test_madgrad_keeps_each_average_also_across_a_restart():
    with peer_of(4).as_peer():
        torch.testing.assert_close(taught_by_others(madgrad.MADGRAD)[:, 1:], torch.full((2, 2), 4.0))
    verify_restart(lambda: taught_by_others(madgrad.MADGRAD))


class Pulling(torch.optim.Optimizer):
    """Approaches weights of its own, which are not in its `state`."""

    def __init__(self, weights, pull=0.1):
        super().__init__(weights, {"pull": pull})
        self.targets = [each.detach().clone() for each in self.param_groups[0]["params"]]

    @torch.no_grad()
    def step(self):
        for weight, target in zip(self.param_groups[0]["params"], self.targets, strict=True):
            weight.sub_(0.05 * weight.grad).lerp_(target.sub_(0.05 * weight.grad), self.defaults["pull"])


def test_an_optimizer_that_takes_the_average_back_is_named_and_the_advice_works():
    with peer_of(4).as_peer(), pytest.raises(ScriptStopped, match="in round 2 the optimizer Pulling has taken"):
        taught_by_others(Pulling)
    with peer_of(4).as_peer():
        torch.testing.assert_close(taught_by_others(Pulling, anew=True)[:, 1:], torch.full((2, 2), 4.0))


def test_an_optimizer_is_not_blamed_if_the_gradients_lead_back():
    with peer_of(2).as_peer():
        assert taught_by_others(lambda weights: Pulling(weights, 0), (1.0, 1, 1)).mean() < 1.5


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:Please use quant_min")
@pytest.mark.parametrize("version", [0, 1], ids=["plain observers", "fused observers"])
@pytest.mark.parametrize("has_ranges", [False, True])
@pytest.mark.allow("local-ranges")
def test_quantization_aware_training_goes_as_without_p2pfl(version, has_ranges):
    torch.manual_seed(0)
    layers = [nn.Unflatten(1, (3, 1, 1)), nn.Conv2d(3, 3, 1), nn.BatchNorm2d(3), nn.Flatten(), network()]
    nn.init.normal_(layers[2].weight)
    alone = quantization.fuse_modules_qat(nn.Sequential(*layers), ["1", "2"])
    alone.qconfig = quantization.get_default_qat_qconfig("x86", version)
    quantization.prepare_qat(alone, inplace=True)
    if has_ranges:
        alone(INPUTS)
    p2pfl.save_model(copy.deepcopy(alone), "start.safetensors")
    peer = StandIn(model := copy.deepcopy(alone), 2)
    peer.tensors = load_file("start.safetensors")
    with peer.as_peer(), nullcontext() if has_ranges else pytest.warns(p2pfl.ScriptWarning, match="no ranges"):
        for _ in p2pfl.join("bank", model):
            for each in (model, alone):
                train(each, torch.optim.SGD(each.parameters(), 0.01))
    torch.testing.assert_close(model.state_dict(), alone.state_dict())


def test_another_buffer_that_the_first_pass_resizes_is_named():
    (model := network()).register_buffer("seen", torch.ones(1))
    with peer_of(2, model).as_peer():
        p2pfl.save_model(model, "start.safetensors")
        federation = p2pfl.join("bank", model, total_steps=2)
        model.seen.resize_(INPUTS.shape).copy_(INPUTS)
        with pytest.raises(InvalidConfig, match=r"seen has changed its shape.*call the model once"):
            federation.step()
