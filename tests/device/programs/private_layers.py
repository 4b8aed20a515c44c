"""DP-SGD with `attention` in bfloat16, the same in float16 with a scaler (`half`), `conv` with TF32, or `lstm`."""

import sys

import torch
from torch import nn

import p2pfl
from tests.device.chosen import DEVICE
from tests.device.programs.ending import note_weights

(kind,) = sys.argv[1:]
torch.backends.cudnn.benchmark = True
torch.set_float32_matmul_precision("high")
WIDTH, LENGTH, LAYERS = (256, 512, 3) if DEVICE.type == "cuda" else (16, 8, 1)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.words = nn.Embedding(20, WIDTH)
        if kind == "lstm":
            self.body = nn.LSTM(WIDTH, WIDTH, 2, batch_first=True, dropout=0.1)
        elif kind == "conv":
            layers = nn.Conv1d(WIDTH, WIDTH, 5), nn.GroupNorm(4, WIDTH), nn.ReLU(), nn.Conv1d(WIDTH, WIDTH, 5)
            self.body = nn.Sequential(*layers)
        else:
            layers = (nn.TransformerEncoderLayer(WIDTH, 4, WIDTH, batch_first=True) for _ in range(LAYERS))
            self.body = nn.Sequential(*layers)
        self.head = nn.Linear(WIDTH, 2)

    def forward(self, tokens):
        dtype = torch.float16 if kind == "half" else torch.bfloat16
        with torch.autocast(DEVICE.type, dtype, kind in ("attention", "half")):
            values = self.words(tokens)
            values = self.body(values.mT).mT if kind == "conv" else self.body(values)
            return self.head((values[0] if kind == "lstm" else values).mean(1)).float()


y = torch.randint(2, (300,))
x = torch.randint(10, (300, LENGTH)) + 10 * y[:, None]
model = Net().to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
scaler = torch.amp.GradScaler(DEVICE.type, enabled=kind == "half")


@torch.no_grad()
def evaluate(model):
    return {"accuracy": (model(x[:100].to(DEVICE)).argmax(1).cpu() == y[:100]).float().mean()}


federation = p2pfl.join(model=model, keep=[optimizer], evaluate=evaluate)
private = federation.private(p2pfl.partition(torch.utils.data.TensorDataset(x, y)), nn.functional.cross_entropy)
for _round in federation:
    model.train()
    for _ in private:
        scaler.step(optimizer)
note_weights(model)
