"""Each copy is an NCCL group of one rank: `ddp`, `fsdp` in bfloat16, or `offload`, with the weights on the CPU."""

import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, OffloadPolicy, fully_shard

import p2pfl
from tests.device.chosen import DEVICE
from tests.device.programs.ending import note_weights

(kind,) = sys.argv[1:]
torch.cuda.set_device(0)
dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
y = torch.randint(4, (960,))
x = torch.randn(960, 16) + 4 * nn.functional.one_hot(y, 16)
own_x, own_y = (each.to(DEVICE) for each in p2pfl.partition((x, y)))
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4)).to(DEVICE)
if kind == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
else:
    offload = CPUOffloadPolicy() if kind == "offload" else OffloadPolicy()
    for part in (model[0], model):
        fully_shard(part, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32), offload_policy=offload)
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)


@torch.no_grad()
def evaluate(model):
    return {"accuracy": (model(x.to(DEVICE)).argmax(1).cpu() == y).float().mean()}


federation = p2pfl.join(model=model, keep=[optimizer], evaluate=evaluate, total_steps=4)
for _ in federation:
    for rows in torch.randperm(len(own_x)).split(32):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(own_x[rows]).float(), own_y[rows]).backward()
        optimizer.step()
    if federation.step():
        p2pfl.save_model(model, federation.output / "model.safetensors")
note_weights(model)
dist.destroy_process_group()
