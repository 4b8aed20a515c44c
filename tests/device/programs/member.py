"""`member.py NUMBER PLACE [killed]`: a real member with data of its own, on the `cpu` or on the `device`."""

import os
import signal
import sys

import torch
from torch import nn

import p2pfl
from tests.device.chosen import DEVICE, with_float64

number, place, *is_killed = sys.argv[1:]
on_device = place == "device"
device = DEVICE if on_device else torch.device("cpu")
torch.manual_seed(int(number))
x = (torch.randn(640, 8) + int(number) / 4).to(device)
y = x[:, :2].argmax(1)
model = nn.Linear(8, 2).to(device)
rate = torch.tensor(0.1, device=device)
optimizer = torch.optim.AdamW(model.parameters(), rate, fused=on_device, foreach=False)
scaler = torch.amp.GradScaler(device.type, init_scale=256, enabled=on_device)


@torch.no_grad()
def evaluate(model):
    return {"accuracy": (model(x[512:]).argmax(1) == y[512:]).float().mean(), "examples": 128}


with with_float64(), p2pfl.join(model=model, keep=[optimizer, scaler], evaluate=evaluate, total_steps=5) as federation:
    for epoch in federation:
        rate.fill_(0.1 * 0.8**epoch)
        for inputs, targets in zip(x[:512].split(64), y[:512].split(64), strict=True):
            optimizer.zero_grad()
            with torch.autocast(device.type, torch.float16, on_device):
                loss = nn.functional.cross_entropy(model(inputs), targets)
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        if epoch == 2 and is_killed:
            os.kill(os.getpid(), signal.SIGKILL)
        federation.step()
assert optimizer.param_groups[0]["lr"] is rate
assert optimizer.state[model.weight]["step"] == 40
assert evaluate(model)["accuracy"] > 0.9
torch.save(model.state_dict(), "trained.pt")
