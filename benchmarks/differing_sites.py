"""Measures trials of three sites whose classes, codes or words differ, with no list in the script.

    python benchmarks/differing_sites.py [--only folders codes text] [--epochs 20] [--seed 0]

Each site's accuracy on its own test rows is compared with training on the pooled rows, and with a trial whose script
has a list written by hand. Its baseline in the trial is compared with the same script without p2pfl; "chance" is 1.96
standard errors of the difference of two accuracies. `folders` has scikit-learn's digits, of which each site lacks some.
The diagnosis codes and the notes are synthetic: about half of a site's codes and telling words are its own.
"""

import argparse
import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from harness.calibration import report
from sklearn.datasets import load_digits
from sklearn.feature_extraction.text import CountVectorizer, HashingVectorizer, TfidfTransformer, TfidfVectorizer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from torch import nn

import p2pfl

SITES = ("north", "south", "east")
MOST_POINTS = 3
DIGITS = ("zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine")
DIGITS_AT = {"north": (0, 1, 2, 3, 4, 5, 6, 7), "south": (0, 1, 2, 3, 4, 5, 8), "east": (2, 3, 4, 5, 6, 7, 9)}
TRAINING_ROWS = {"north": 2500, "south": 1500, "east": 600}
TEST_ROWS = 2000
CODES = [f"D{number:03}" for number in range(160)]
WORDS = [f"w{number}" for number in range(2000)]
RATES = {"folders": 0.3, "codes": 2.0, "text": 16.0}
Rows = tuple[torch.Tensor, torch.Tensor]


class Folders(torch.utils.data.Dataset[Any]):
    """Numbers its own classes by their sorted names, as torchvision's `ImageFolder` does."""

    def __init__(self, rows: pd.DataFrame) -> None:
        self.classes = sorted(set(rows["name"]))
        self.targets = [self.classes.index(name) for name in rows["name"]]
        self.images = torch.tensor(np.stack(list(rows["image"]))).float()

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return self.images[index], self.targets[index]


def rows_of(task: str, site: str, seed: int) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return a site's training and test rows."""
    number = SITES.index(site)
    common = np.random.default_rng(seed)
    random = np.random.default_rng([seed, number + 1])
    size = TRAINING_ROWS[site] + TEST_ROWS
    if task == "folders":
        images, digits = load_digits(return_X_y=True)
        holders = [[each for each in SITES if digit in DIGITS_AT[each]] for digit in digits]
        is_own = [common.choice(each) == site for each in holders]
        rows = pd.DataFrame({"image": list(images / 16), "name": np.array(DIGITS)[digits]})[is_own]
        rows = rows.sample(frac=1, random_state=seed)
        return rows[: len(rows) // 2], rows[len(rows) // 2 :]
    if task == "codes":
        own = random.integers(100 + 20 * number, 120 + 20 * number, size)
        codes = np.where(random.random(size) < 0.5, own, random.integers(0, 100, size))
        risks = 1 / (1 + np.exp(-common.normal(0, 2, len(CODES))[codes]))
        rows = pd.DataFrame({"code": np.array(CODES)[codes], "label": random.random(size) < risks})
    else:
        leanings = common.normal(0, 1, len(WORDS)) * (np.arange(len(WORDS)) >= 200)  # The first words fill notes.
        own = random.integers(1100 + 300 * number, 1400 + 300 * number, (size, 5))
        words = np.hstack([random.integers(0, 200, (size, 20)), random.integers(200, 500, (size, 5)), own])
        notes = [" ".join(each) for each in np.array(WORDS)[words]]
        rows = pd.DataFrame({"note": notes, "label": leanings[words].sum(1) + random.normal(0, 0.5, size) > 0})
    return rows[:-TEST_ROWS], rows[-TEST_ROWS:]


def prepared(task: str, how: str, train: pd.DataFrame, tests: Sequence[pd.DataFrame]) -> tuple[list[Rows], int]:
    """Return the inputs and labels of all these rows, and the number of classes.

    `how` is "union" or "written" in a trial, and "alone" or "pooled" without p2pfl.
    """
    tables = [train, *tests]
    if task == "folders":
        datasets = [Folders(each) for each in tables]
        classes = sorted(DIGITS) if how == "written" else datasets[0].classes
        if how == "union":
            classes = p2pfl.union(classes)
        if how != "alone":
            datasets = [p2pfl.relabel(each, classes) for each in datasets]
        batches = [next(iter(torch.utils.data.DataLoader(each, len(each)))) for each in datasets]
        return [(images, labels) for images, labels in batches], len(classes)
    columns: list[Any] = [each[["code"]] if task == "codes" else each["note"] for each in tables]
    if task == "codes":
        inputs = OneHotEncoder(categories=[CODES] if how == "written" else "auto", handle_unknown="ignore")
    elif how == "written":
        columns = [CountVectorizer(vocabulary=WORDS).transform(each) for each in columns]
        inputs = TfidfTransformer()
    elif how == "pooled":
        inputs = TfidfVectorizer()
    else:
        inputs = make_pipeline(HashingVectorizer(n_features=2**14, alternate_sign=False), TfidfTransformer())
    inputs = p2pfl.fit(inputs, columns[0]) if how in ("union", "written") else inputs.fit(columns[0])
    matrices = [inputs.transform(each).astype(np.float32) for each in columns]
    return [(x, torch.tensor(each["label"].to_numpy()).long()) for x, each in zip(matrices, tables, strict=True)], 2


def outputs_of(model: nn.Module, inputs: Any, rows: torch.Tensor) -> torch.Tensor:
    batch = inputs[rows] if isinstance(inputs, torch.Tensor) else torch.from_numpy(inputs[rows.numpy()].toarray())
    return model(batch)


def accuracy_of(model: nn.Module, inputs: Any, labels: torch.Tensor) -> float:
    with torch.no_grad():
        guesses = [outputs_of(model, inputs, rows).argmax(1) for rows in torch.arange(len(labels)).split(256)]
    return float((torch.cat(guesses) == labels).float().mean())


def train(task: str, how: str, sites: Sequence[str], epochs: int, seed: int) -> list[float]:
    """Train on these sites' rows, and return the accuracy at each."""
    splits = [rows_of(task, site, seed) for site in sites]
    ((x, y), *tests), classes = prepared(task, how, pd.concat(each for each, _ in splits), [each for _, each in splits])
    model: nn.Module = nn.Linear(x.shape[1], classes)
    if task == "folders":
        model = nn.Sequential(nn.Linear(x.shape[1], 64), nn.ReLU(), nn.Linear(64, classes))
    optimizer = torch.optim.SGD(model.parameters(), lr=RATES[task])
    loop: Any = range(epochs)
    if how in ("union", "written"):
        loop = p2pfl.join(
            model=model,
            evaluate=lambda model: {"accuracy": accuracy_of(model, *tests[0]), "examples": len(tests[0][1])},
            total_steps=epochs,
        )
    for epoch in loop:
        optimizer.param_groups[0]["lr"] = RATES[task] * (1 - epoch / epochs)
        for rows in torch.randperm(len(y)).tensor_split(len(y) // 32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(outputs_of(model, x, rows), y[rows]).backward()
            optimizer.step()
        if how in ("union", "written"):
            loop.step()
    return [accuracy_of(model, *each) for each in tests]


def trial(task: str, how: str, epochs: int, seed: int) -> dict[str, Any]:
    """Return each site's rows of a trial."""
    own = ["--only", task, "--how", how, "--epochs", str(epochs), "--seed", str(seed), "--site", "{site}"]
    command = [sys.executable, "-m", "p2pfl", "run", __file__, "--sites", ",".join(SITES), "--run", "trial"]
    if how == "written":  # The list is public, but a site may have few rows of one of its codes.
        command += ["--allow", "rare-category"]
    command += ["--", *own]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(command, cwd=folder, check=True, stdout=subprocess.DEVNULL)
        return dict(json.loads(Path(folder, "trial", "comparison.json").read_text())["sites"])


def measure(task: str, epochs: int, seed: int) -> dict[str, dict[str, float]]:
    """Return each site's accuracies in percent."""
    union, written = (trial(task, how, epochs, seed) for how in ("union", "written"))
    torch.manual_seed(seed)
    pooled = train(task, "pooled", SITES, epochs, seed)
    figures = {}
    for site, of_pooled in zip(SITES, pooled, strict=True):
        (plain,) = train(task, "alone", [site], epochs, seed)
        shares = {
            "union": union[site]["federated"]["accuracy"]["last"],
            "written": written[site]["federated"]["accuracy"]["last"],
            "pooled": of_pooled,
            "baseline": union[site]["local-only"]["accuracy"]["last"],
            "no p2pfl": plain,
            "chance": 1.96 * math.sqrt(2 * plain * (1 - plain) / len(rows_of(task, site, seed)[1])),
        }
        figures[site] = {name: round(100 * share, 1) for name, share in shares.items()}
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=RATES, default=list(RATES))
    parser.add_argument("--epochs", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--site", help=argparse.SUPPRESS)
    parser.add_argument("--how", help=argparse.SUPPRESS)
    given = parser.parse_args()
    torch.set_num_threads(1)
    if given.site:
        train(given.only[0], given.how, [given.site], given.epochs, given.seed)
        return
    figures = {}
    targets = {}
    for task in given.only:
        figures[task] = measure(task, given.epochs, given.seed)
        print(pd.DataFrame(figures[task]).T.rename_axis(columns=task).to_string(), flush=True)
        for site, row in figures[task].items():
            behind = round(row["pooled"] - row["union"], 1)
            most = max(MOST_POINTS, round(row["pooled"] - row["written"], 1))
            targets[f"{task}_{site}_behind_pooled"] = {"value": behind, "target": most, "met": behind <= most}
            off = round(abs(row["baseline"] - row["no p2pfl"]), 1)
            targets[f"{task}_{site}_baseline"] = {"value": off, "target": row["chance"], "met": off <= row["chance"]}
    report("differing_sites", figures, targets)


if __name__ == "__main__":
    main()
