"""A restored tensor has the memory layout and the device that it had."""

import copy

import torch

from p2pfl.learning.tensors.tensor_codec import decode, encode
from tests.lab.other_device import OtherDevice


def test_a_fused_optimizer_with_channels_last_makes_the_same_step_after_a_restart():
    torch.manual_seed(0)
    weight = torch.randn(4, 3, 2, 2).to(memory_format=torch.channels_last).requires_grad_()
    weight.grad = torch.randn_like(weight)
    optimizer = torch.optim.AdamW([weight], fused=True)
    optimizer.step()
    again = copy.deepcopy(weight)
    restarted = torch.optim.AdamW([again], fused=True)
    restarted.load_state_dict(decode(encode(optimizer.state_dict(), "the state")))
    optimizer.step()
    restarted.step()
    assert torch.equal(weight, again)


def test_views_come_back_without_gaps_or_overlaps():
    values = {"expanded": torch.arange(3).expand(2, 3), "sliced": torch.arange(12).view(3, 4)[:, ::2].T}
    restored = decode(encode(values, "the state"))
    torch.testing.assert_close(restored, values)
    assert {tensor.untyped_storage().nbytes() for tensor in restored.values()} == {48}


def test_only_tensors_of_a_device_return_to_one():
    with OtherDevice():
        state = encode({"shadow": torch.ones(2, device="meta"), "step": torch.ones(2)}, "the state")
        restored = decode(state, [torch.device("meta")])
    assert [tensor.device.type for tensor in restored.values()] == ["meta", "cpu"]
    assert decode(state)["shadow"].is_cpu
