"""What each version of a built-in task computes. Members whose tasks differ in this cannot train together.

`python tests/released/task_versions.py` prints it for the newest versions of the p2pfl that is first on the path.
Rows and models are drawn with `RandomState`, whose numbers are frozen for all versions of numpy (NEP 19).
"""

import json
import struct
import sys
import tarfile
import tomllib
import zlib
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch

from p2pfl.core.charter import TableTerms
from p2pfl.learning.task import load_task, read_data

STORED = Path(__file__).parent / "1a3f03c" / "stored.tar.gz"
SHARE = {"peers": 3, "index": 1}


def stored_table(folder):
    with tarfile.open(STORED) as stored:
        (folder / "rows.csv").write_bytes(stored.extractfile("finished/bank-a.csv").read())
        charter = tomllib.load(stored.extractfile("finished/bank-a/charter-1/charter.toml"))
    return {"path": str(folder / "rows.csv")}, charter["task"]["table"]


def stored_table_with_a_numeric_target(folder):
    settings, table = stored_table(folder)
    months = table["columns"].pop("months")
    table["columns"]["default"] = {"kind": "category", "values": table["target"]["classes"]}
    return settings, table | {"target": {"column": "months", "low": months["low"], "high": months["high"]}}


def cifar10(folder):
    random = np.random.RandomState(0)
    for name in (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"):
        records = np.c_[random.randint(10, size=6), random.randint(256, size=(6, 3072))]
        (folder / f"{name}.bin").write_bytes(records.astype(np.uint8).tobytes())
    return {"path": str(folder), **SHARE}, None


def mnist(folder):
    random = np.random.RandomState(0)
    for part, count in (("train", 30), ("t10k", 6)):
        for kind, high, shape in (("images-idx3", 256, (count, 28, 28)), ("labels-idx1", 10, (count,))):
            head = struct.pack(f">{1 + len(shape)}I", 0x800 + len(shape), *shape)
            (folder / f"{part}-{kind}-ubyte").write_bytes(
                head + random.randint(high, size=shape).astype("u1").tobytes()
            )
    return {"path": str(folder), **SHARE}, None


def leaf(folder, examples):
    for part in ("train", "test"):
        users = {user: dict(zip("xy", examples(), strict=True)) for user in "ab"}
        (folder / part).mkdir()
        content = {"users": list(users), "num_samples": [3, 3], "user_data": users}
        (folder / part / "all.json").write_text(json.dumps(content))
    return {"path": str(folder)}, None


def femnist(folder):
    random = np.random.RandomState(0)
    return leaf(folder, lambda: (random.random_sample((3, 784)).tolist(), random.randint(62, size=3).tolist()))


def shakespeare(folder):
    return leaf(folder, lambda: (["To be, or ", "not; é to\n", "[be]? 42 !"], ["n", "b", "#"]))


SAMPLES = {
    "digits": [lambda folder: (SHARE, None)],
    "breast-cancer": [lambda folder: (SHARE, None)],
    "quadratics": [lambda folder: ({"noise": 0.1}, None)],
    "synthetic": [lambda folder: ({}, None)],
    "tabular": [stored_table, stored_table_with_a_numeric_target],
    "credit": [lambda folder: ({"banks": 3, "rows": 50}, None)],
    "cifar10": [cifar10],
    "cifar10-resnet": [cifar10],
    "mnist": [mnist],
    "femnist": [femnist],
    "shakespeare": [shakespeare],
}
"""For each task, functions that write data into a folder, and return the settings of `[data]` and `task.table`."""


def behavior(name, version, sample):
    """Return a task's version, and what it makes of sample data."""
    with TemporaryDirectory() as folder:
        settings, table = sample(Path(folder))
        terms = None if table is None else TableTerms.model_validate_json(json.dumps(table))
        loaded = load_task(name, Path(folder), version, terms)
        task, data = loaded.task, read_data(loaded.task, settings)
    model = task.model().eval()
    with torch.no_grad():
        for key, parameter in model.named_parameters():
            drawn = np.random.RandomState(zlib.crc32(key.encode())).uniform(-2, 2, parameter.shape)
            parameter.copy_(torch.from_numpy(drawn / np.sqrt(parameter[0].numel())))
        task.measure(model, data.train)
        outputs = model(data.test.inputs)
    optimizer = task.optimizer(model.parameters())
    return loaded.sha256, {
        "classes": "|".join(task.classes),
        "tensors": " ".join(f"{key}{list(tensor.shape)}" for key, tensor in model.state_dict().items()),
        "train inputs": sketch(data.train.inputs),
        "train targets": sketch(data.train.targets),
        "test inputs": sketch(data.test.inputs),
        "test targets": sketch(data.test.targets),
        "outputs": sketch(outputs),
        "loss": float(task.loss(outputs, data.test.targets)),
        "metrics": task.metrics(outputs, data.test.targets),
        "optimizer": f"{type(optimizer).__name__} {optimizer.defaults['lr']}",
    }


def sketch(tensor):
    """Return a tensor's type and shape, and a sum that depends on each value and its place."""
    values = tensor.double().numpy().ravel()
    weights = np.random.RandomState(0).uniform(-1, 1, len(values))
    return {"form": f"{tensor.dtype}{list(tensor.shape)}", "sum": float(values @ weights)}


if __name__ == "__main__":
    found = {}
    for task_name, samples in SAMPLES.items():
        for each in samples:
            sha256, facts = behavior(task_name, None, each)
            found.setdefault(task_name, {}).setdefault(sha256, []).append(facts)
    sys.stdout.write(json.dumps(found, indent=1) + "\n")
