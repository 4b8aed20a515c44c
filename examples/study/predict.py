"""Predicts for new patients with the files that train.py has saved. It needs no p2pfl. See docs/hospitals.md."""

import sys

import joblib
import pandas as pd
import torch
from torch import nn

frame = pd.read_csv(sys.argv[1])
x = torch.tensor(joblib.load("inputs.joblib").transform(frame)).float()
model = nn.Sequential(nn.Linear(x.shape[1], 16), nn.ReLU(), nn.Linear(16, 1))
model.load_state_dict(torch.load("model.pt"))
for patient, risk in zip(frame["patient"], model(x)[:, 0].sigmoid().tolist(), strict=True):
    print(f"patient {patient}: risk {risk:.2f}")
