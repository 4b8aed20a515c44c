"""A loop with the usual ways to make a GPU fast.

`amp`: float16 with a scaler, and workers that pin their batches. `compiled`: `torch.compile` with CUDA graphs.
`graph`: the whole step is captured in the second round. `default`: the device is torch's default.
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl
from tests.device.chosen import DEVICE, with_float64
from tests.device.programs.ending import note_weights


def main(kind):
    is_cuda = DEVICE.type == "cuda"
    if kind == "default":
        torch.set_default_device(DEVICE)
    y = torch.randint(4, (960,))
    x = torch.randn(960, 4, 8, 8) + nn.functional.one_hot(y)[:, :, None, None]
    options = {"num_workers": 2, "pin_memory": is_cuda, "persistent_workers": True} if kind == "amp" else {}
    generator = torch.Generator(DEVICE if kind == "default" and is_cuda else "cpu")
    shuffles = is_cuda or kind != "default"  # The simulated device has no generators.
    rows = p2pfl.partition(TensorDataset(x, y))
    loader = DataLoader(rows, 32, shuffles, drop_last=True, generator=generator if shuffles else None, **options)
    layers = nn.Conv2d(4, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Dropout(0.1), nn.Flatten(), nn.Linear(576, 4)
    model = nn.Sequential(*layers).to(DEVICE, memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-3, fused=True, capturable=kind == "graph")
    scaler = torch.amp.GradScaler(DEVICE.type, enabled=kind == "amp")
    model = torch.compile(model, mode="reduce-overhead") if kind == "compiled" else model
    inputs, labels, graph = x[:32].to(DEVICE, copy=True), y[:32].to(DEVICE, copy=True), None

    def step():
        with torch.autocast(DEVICE.type, torch.float16, kind == "amp"):
            loss = nn.functional.cross_entropy(model(inputs), labels)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()

    @torch.no_grad()
    def evaluate(model):
        return {"accuracy": (model(x.to(DEVICE)).argmax(1) == y.to(DEVICE)).float().mean()}

    federation = p2pfl.join(model=model, keep=[optimizer, scaler, generator], evaluate=evaluate, total_steps=6)
    for epoch in federation:
        model.train()
        for batch in loader:
            inputs.copy_(batch[0], non_blocking=True)
            labels.copy_(batch[1], non_blocking=True)
            if kind == "graph" and epoch and graph is None:  # The first round was the warm-up.
                optimizer.zero_grad()
                with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
                    step()
            if graph is None:
                optimizer.zero_grad()
                step()
            else:
                graph.replay()
        if federation.step():
            torch.save(model.state_dict(), federation.output / "model.pt")
    note_weights(model)


if __name__ == "__main__":
    with with_float64():
        main(*sys.argv[1:])
