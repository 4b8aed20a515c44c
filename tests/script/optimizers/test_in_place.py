"""A restart copies into the tensors that the script has, and leaves it the choice of how its optimizer computes."""

import gc

import pytest
import torch
from torch.amp import GradScaler
from torch.optim.lr_scheduler import ExponentialLR

import p2pfl
from p2pfl.learning.steps.kept_state import load_into
from p2pfl.learning.tensors.tensor_codec import decode, encode
from p2pfl.script.torch_weights import TorchWeights
from tests.script.small_loop import INPUTS, network, own_folder, peer_of, train  # noqa: F401
from tests.script.stand_in import Crash


def restarted(script, before=(), after=()):
    """Return what the script returns in an unbroken run with `after`, and in one that changes to it at a restart."""
    with peer_of(4).as_peer():
        unbroken = script(*after)
    with peer_of(4, crash_before=2).as_peer():
        gc.collect()
        with pytest.raises(Crash):
            script(*before)
        gc.collect()
        return unbroken, script(*after)


class Wrapper:
    """Shares the groups and the state of an optimizer, as Lookahead does."""

    def __init__(self, inner):
        self.inner, self.param_groups, self.state = inner, inner.param_groups, inner.state
        self.state_dict, self.zero_grad = inner.state_dict, inner.zero_grad

    def step(self):
        self.inner.step()

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state


def parts_of(optimizer):
    containers = [optimizer.param_groups, optimizer.state, *optimizer.param_groups, *optimizer.state.values()]
    return containers + [value for each in containers[2:] for value in each.values() if torch.is_tensor(value)]


@pytest.mark.parametrize("wrap", [lambda each: each, Wrapper], ids=["bare", "wrapped"])
def test_the_rate_groups_and_moments_stay_the_scripts_objects(wrap):
    def script():
        model, rate = network(), torch.tensor(0.1)
        adam = torch.optim.Adam([{"params": [model.weight]}, {"params": [model.bias]}], lr=rate)
        optimizer = wrap(adam)
        train(model, optimizer)  # as the warm-up before a CUDA graph is captured
        parts = parts_of(adam)
        for _ in p2pfl.join("bank", model, keep=[optimizer]):
            rate.mul_(0.5)
            train(model, optimizer)
        assert list(map(id, parts_of(adam))) == list(map(id, parts_of(optimizer))) == list(map(id, parts))
        return rate, model.weight, adam.state[model.weight]

    torch.testing.assert_close(*restarted(script), rtol=0, atol=0)


@pytest.mark.parametrize(("before", "after"), [(float, torch.tensor), (torch.tensor, float)])
def test_a_scheduled_rate_is_a_tensor_or_a_number_as_the_new_script_has_it(before, after):
    def script(kind):
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), kind(0.1), foreach=kind is float)
        schedule = ExponentialLR(optimizer, 0.5)
        for _ in p2pfl.join("bank", model):
            train(model, optimizer)
            schedule.step()
        rates = [optimizer.param_groups[0]["lr"], *schedule.base_lrs]
        assert [type(each) for each in rates] == [type(kind(0.1))] * 2
        return rates, model.weight

    torch.testing.assert_close(*restarted(script, [before], [after]))


def test_a_corrected_rate_reaches_a_tensor_that_two_groups_share_once():
    def script(first):
        model, rate = network(), torch.tensor(first)
        optimizer = torch.optim.SGD([{"params": [model.weight]}, {"params": [model.bias]}], lr=rate)
        for _ in p2pfl.join("bank", model):
            train(model, optimizer)
        return rate

    with pytest.warns(p2pfl.ScriptWarning, match="learning rate is 0.01"):
        torch.testing.assert_close(*restarted(script, [0.1], [0.01]))


@pytest.mark.parametrize("before", [(), ("fused", "scaled"), ("foreach", "scaled")])
@pytest.mark.parametrize("after", [(), ("fused", "scaled"), ("foreach", "scaled")])
def test_the_kernel_and_the_scaler_are_the_new_scripts_choice(before, after):
    def script(*options):
        model = network()
        kernel = {name: name in options for name in ("fused", "foreach")}
        optimizer = torch.optim.AdamW(model.parameters(), 0.1, **kernel)
        scaler = GradScaler("cpu", init_scale=4, enabled="scaled" in options)
        for _ in p2pfl.join("bank", model, keep=[optimizer, scaler]):
            optimizer.zero_grad()
            scaler.scale(model(INPUTS).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
        assert kernel.items() <= optimizer.param_groups[0].items()
        return model.weight

    torch.testing.assert_close(*restarted(script, before, after))


def test_a_scaler_outside_keep_has_its_scale_after_a_restart():
    def script():
        model = network()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scaler = GradScaler("cpu", init_scale=4, growth_interval=1)
        for _ in p2pfl.join("bank", model):
            optimizer.zero_grad()
            scaler.scale(model(INPUTS).square().mean()).backward()
            scaler.step(optimizer)
            scaler.update()
        return scaler.get_scale()

    gc.collect()
    assert restarted(script) == (64, 64)


def test_a_dicts_tensor_is_filled_unless_the_script_had_replaced_it():
    def script():
        model, zero, total = network(), torch.zeros(2), torch.zeros(2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        state = {"sums": {"total": total}, "count": zero}
        for _ in p2pfl.join("bank", model, keep=[state]):
            train(model, optimizer)
            total += 1
            state["count"] = state["count"] + 1
        assert state["sums"]["total"] is total
        return total.tolist(), state["count"].tolist(), zero.tolist()

    assert restarted(script)[1] == ([4, 4], [4, 4], [0, 0])


def test_a_dict_that_shares_the_models_memory_does_not_bring_local_weights_back():
    model = network()
    weights = TorchWeights(model, [model.state_dict()])
    stored = b"".join(weights.kept_state())
    torch.nn.init.ones_(model.weight)
    weights.restore(stored)
    assert (model.weight == 1).all()


def test_a_dict_of_format_1_comes_back():
    model, state = network(), {"total": torch.ones(2)}
    kept = decode(b"".join(TorchWeights(model, [state]).kept_state()))
    del kept["lasting"], kept["devices"]
    state = {"total": torch.zeros(2)}
    TorchWeights(model, [state]).restore(encode(kept | {"format": 1}, ""))
    assert state["total"].tolist() == [1, 1]


def test_a_generator_of_another_device_repeats_no_draws():
    def draws(state):
        generator = torch.Generator().manual_seed(0)
        if state is not None:
            load_into(generator, torch.full((16,), state, dtype=torch.uint8))  # as large as CUDA's
        return float(torch.rand((), generator=generator))

    assert len({draws(None), draws(1), draws(2)}) == 3
