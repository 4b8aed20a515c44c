"""What each program does last."""

import os
from hashlib import sha256
from pathlib import Path

import torch

from p2pfl.script.model.shards import whole
from p2pfl.script.role import own_role


def note_weights(model):
    """Write a checksum of a federated copy's parameters."""
    values = torch.cat([whole(each).detach().cpu().float().flatten() for each in model.parameters()])
    if own_role().mode == "federated" and not own_role().omits_noise:
        Path(f"{os.getpid()}.bits").write_text(sha256(values.numpy().tobytes()).hexdigest())
