"""The script of all rows: `train.py SITE LOOP SAVING ROUNDS OPTIMIZER`. Its journal has each model that it has held."""

import json
import math
import sys
import time
from pathlib import Path

import torch
from safetensors.numpy import load_file
from torch.nn.functional import cross_entropy

import p2pfl
from tests.combinations.problem import ADAM, MOMENTUM, RATE, frame_of, make_imputer, make_model, metrics_of, rows_of

p2pfl.allow("worse-result")  # The metric `gap` is made to get worse, so that patience ends the job.
site, loop, saving = int(sys.argv[1]), sys.argv[2], sys.argv[3]
inputs, labels = map(torch.from_numpy, rows_of(site))
if Path("../inputs.json").exists():
    frame = frame_of(site)
    p2pfl.allow("input-order")  # It uses only the returned array, which has the job's order.
    inputs = torch.tensor(p2pfl.fit(make_imputer(), frame).transform(frame))
start = load_file("../start.safetensors")
is_large, has_norm = "base" in start, "norm.running_mean" in start
model = make_model(has_base=is_large, has_norm=has_norm)
if sys.argv[5] == "adam":
    optimizer = torch.optim.Adam(model.parameters(), **ADAM)
else:
    optimizer = torch.optim.SGD(model.parameters(), RATE, MOMENTUM)
epochs_per_round = 2 if loop == "epochs" else 1
epochs = 2 if loop == "parts" else int(sys.argv[4]) * epochs_per_round
idle_rounds = Path("idle-rounds").read_text().split() if Path("idle-rounds").exists() else []
best = {"loss": math.inf}


def weights():
    return torch.column_stack([model.weight, model.bias]).detach().numpy()


def note(event, **values):
    with Path("journal.jsonl").open("a") as journal:
        journal.write(json.dumps({"event": event, "model": weights().tolist(), **values}) + "\n")


def evaluate(_):
    note("evaluate")
    return metrics_of(weights(), site)


def train(epoch):
    round = epoch // epochs_per_round
    note("begin", epoch=epoch, round=round)
    while Path(f"../hold-{round}").exists():  # The test keeps the job in this round while its event takes place.
        time.sleep(0.1)
    gradients, start = [], weights().tolist()
    steps = range(2 // epochs_per_round) if private is None else private
    for _ in steps:
        if not gradients:  # In a `while` loop, it is `private` that adds the outer step.
            start = weights().tolist()
        if str(round) in idle_rounds:  # Under DP-SGD, a round that does not draw its steps is refused.
            continue
        if private is None:
            optimizer.zero_grad()
            cross_entropy(model(inputs), labels).backward()
        if has_norm:
            model.norm(inputs)
        gradients.append(torch.column_stack([model.weight.grad, model.bias.grad]).tolist())
        optimizer.step()
    note("trained", gradients=gradients, start=start)


def step_and_save(epoch):
    is_global = federation.step()
    note("step", epoch=epoch, is_global=is_global)
    if not is_global and saving != "unguarded":
        return
    loss = metrics_of(weights(), site)["loss"]
    if loss < best["loss"] and saving != "by-number":
        best["loss"] = loss
        torch.save(model.state_dict(), "best.pt")
    is_last = epoch == epochs - 1 if saving == "by-number" else federation.is_finished
    if is_last or not Path("last.pt").exists():
        torch.save(model.state_dict(), "last.pt")


federation = p2pfl.join(
    model=model,
    # With `best`, which changes after step(), a restarted script repeats a pass. The other loops test the plain way.
    keep=[
        optimizer,
        best if loop in ("step", "epochs") else None,
        {"ballast": torch.zeros(300_000)} if is_large else None,
    ],
    evaluate=evaluate,
    examples=len(labels),
    total_steps=None if loop == "no-step" else epochs,
    own_statistics=has_norm or None,
)
private = None
if federation.noise is not None and federation.noise.examples is not None:
    private = federation.private(torch.utils.data.TensorDataset(inputs, labels), loss=cross_entropy)

if loop == "while":
    while not federation.is_finished:
        epoch = federation.steps_done
        train(epoch)
        step_and_save(epoch)
elif loop == "no-step":
    for epoch in federation:
        train(epoch)
        torch.save(model.state_dict(), "best.pt" if saving == "unguarded" else "last.pt")
    if saving != "by-number":
        torch.save(model.state_dict(), "last.pt")
elif loop == "parts":  # Each batch is the number of its round. The events fall inside the first epoch.
    parts = federation.rounds // epochs
    for epoch in federation:
        for round in federation.epoch(range(epoch * parts, (epoch + 1) * parts)):
            train(round)
        step_and_save(epoch)
else:
    for epoch in federation:
        train(epoch)
        step_and_save(epoch)
note("end")
