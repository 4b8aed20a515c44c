"""A script comes back on another device, or with a captured CUDA graph."""

import pytest
import torch
from torch import nn

import p2pfl
from tests.device.chosen import DEVICE, needs_cuda, with_float64
from tests.script.small_loop import own_folder  # noqa: F401
from tests.script.stand_in import Crash, StandIn

pytestmark = pytest.mark.long

CPU = torch.device("cpu")
X = torch.randn(64, 256, generator=torch.Generator().manual_seed(0))


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 2))


def restarted(script, before, after):
    """Return what the script returns without a restart, and with one at which it moves to another device."""
    whole, broken = (StandIn(new_model(), 6, lambda _, own: (0.9 * own).to(own), crash) for crash in (None, 3))
    with whole.as_peer(local_steps=4):
        expected = script(after)
    with broken.as_peer(local_steps=4):
        with pytest.raises(Crash):
            script(before)
        return expected, script(after)


@pytest.mark.parametrize("devices", [(CPU, DEVICE), (DEVICE, CPU)], ids=["to the device", "to the CPU"])
@pytest.mark.parametrize(
    "kind", ["plain", "fused", "capturable", "scaler", pytest.param("generator", marks=needs_cuda)]
)
def test_a_script_goes_on_on_the_other_kind_of_device(kind, devices):
    def script(device):
        model, x = new_model().to(device), X.to(device)
        options = {kind: device != CPU} if kind in ("fused", "capturable") else {}
        optimizer = torch.optim.AdamW(model.parameters(), 1e-3, eps=1e-3, **options)
        scaler = torch.amp.GradScaler(device.type, init_scale=4, enabled=device != CPU and kind == "scaler")
        generator = torch.Generator(device if kind == "generator" else CPU)
        seen = {name: torch.zeros(2, device=device) for name in ("in place", "replaced")}
        with p2pfl.join("bank", model, keep=[optimizer, scaler, generator, seen]) as federation:
            for _ in federation:
                optimizer.zero_grad()
                losses = model(x).square().mean(0)
                scaler.scale(losses.sum()).backward()
                scaler.step(optimizer)
                scaler.update()
                seen["in place"] += losses.detach()
                seen["replaced"] = seen["replaced"] + losses.detach()
        return model.state_dict(), seen, optimizer.state[model[0].weight]

    with with_float64():
        torch.testing.assert_close(*restarted(script, *devices), rtol=1e-3, atol=1e-5)


@needs_cuda
def test_a_graph_that_was_captured_before_the_loop_stays_valid():
    def script(device):
        model, x = new_model().to(device), X.to(device)
        optimizer = torch.optim.Adam(model.parameters(), torch.tensor(0.01, device=device), capturable=True)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

        def step():
            (model(x) - x[:, :2].square()).square().mean().backward()
            optimizer.step()

        side, graph = torch.cuda.Stream(), torch.cuda.CUDAGraph()
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            for _ in range(3):
                optimizer.zero_grad()
                step()
        torch.cuda.current_stream().wait_stream(side)
        optimizer.zero_grad()
        with torch.cuda.graph(graph):
            step()
        canaries = []
        with p2pfl.join("bank", model, keep=[optimizer, schedule]) as federation:
            for _ in federation:
                with torch.cuda.stream(side):  # Freed memory returns to the stream that had it.
                    canaries += [torch.zeros_like(each) for each in model.parameters() for _ in range(3)]
                torch.cuda.synchronize()
                for _ in range(4):
                    graph.replay()
                schedule.step()
        assert not any(each.any() for each in canaries)
        return model.state_dict(), optimizer.state[model[0].weight]

    torch.testing.assert_close(*restarted(script, DEVICE, DEVICE), rtol=0, atol=0)
