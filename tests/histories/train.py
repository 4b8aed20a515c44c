"""The script of all histories: `train.py MEMBER DATASET`. Files in its output folder tell it to go on, or to crash."""

import sys
import time

import torch
from safetensors.torch import save_file

import p2pfl
from p2pfl.node.disk.store import exclusive
from tests.histories.problem import HELD_ROUND, make_model, own_mean, trained

model = make_model()
weights = {key: parameter.detach().zero_().numpy() for key, parameter in model.named_parameters()}
has_one_epoch = sys.argv[1] in ("b", "d")  # At these members, each act falls inside an epoch.
evaluated = []


def evaluate(_):
    evaluated.append(weights["matrix"].tolist())
    return {"loss": 1.0, "examples": 100}  # A rising loss would make a member reject the last average.


federation = p2pfl.join(model=model, evaluate=evaluate, total_steps=1 if has_one_epoch else None, own_statistics=True)
output = federation.output


def crash_if_told(name):
    if (output / name).exists():
        (output / name).unlink()
        raise RuntimeError(name)


with exclusive(output, "two scripts run for one job", "alive"):
    for step in federation:
        for round in federation.epoch(range(federation.rounds)) if has_one_epoch else [step]:
            if round == HELD_ROUND:
                with exclusive(output, "", "held"):
                    while not any((output / name).exists() for name in ("go", "crash")):
                        time.sleep(0.2)
                crash_if_told("crash")
            model.norm(own_mean(*sys.argv[1:]) + torch.tensor([[-1.0], [1.0]]))
            for key, values in trained(weights, *sys.argv[1:]).items():
                weights[key][:] = values
            weights["matrix"] += 0.01 * torch.rand(3, 3).numpy()
        evaluated.clear()
        if federation.step():  # It saves only here, as the README's script does.
            assert evaluated[-1:] in ([], [weights["matrix"].tolist()]), "p2pfl has reported another model"
            if federation.is_finished:
                crash_if_told("crash-at-save")
            save_file(model.state_dict(), output / ("elsewhere.pt" if (output / "mislay").exists() else "model.pt"))
