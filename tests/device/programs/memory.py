"""Fails if the peak of GPU memory is 5 % above the script's own, or grows with the rounds.

Nearly all memory is one tensor, its gradient and its moments, so a copy of any of them would show.
"""

import torch
from torch import nn

import p2pfl
from tests.device.chosen import DEVICE
from tests.device.programs.ending import note_weights

x = torch.randint(200, (960, 4))
own_x, own_y = (each.to(DEVICE) for each in p2pfl.partition((x, x[:, 0] % 2)))
model = nn.Sequential(nn.EmbeddingBag(40_000, 512), nn.Linear(512, 2)).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)


def train():
    for rows in torch.randperm(len(own_x)).split(16):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(own_x[rows]), own_y[rows]).backward()
        optimizer.step()


@torch.no_grad()
def evaluate(model):
    return {"loss": nn.functional.cross_entropy(model(own_x), own_y)}


train()
own = torch.cuda.max_memory_allocated()
peaks = []
federation = p2pfl.join(model=model, keep=[optimizer], evaluate=evaluate, total_steps=6)
for _ in federation:
    train()
    federation.step()
    peaks.append(torch.cuda.max_memory_allocated())
print(f"alone {own / 2**20:.1f} MiB, then {[round(each / 2**20, 1) for each in peaks]}")  # noqa: T201
assert peaks[-1] <= 1.05 * own
assert peaks[-1] <= peaks[2] + 2**20
note_weights(model)
