"""Tasks in other processes than the first: workers that read examples, and files that a notebook's task becomes."""

import subprocess
import sys

import pytest

from p2pfl.learning.task import load_task, read_data

WORKERS = """
import torch
from torch.utils.data import DataLoader, Dataset
import p2pfl


class Scans(Dataset):
    def __len__(self):
        return 12

    def __getitem__(self, place):
        return torch.full((4,), float(place)), place % 2


class Spawned(p2pfl.Task):
    def model(self):
        return torch.nn.Linear(4, 2)

    def data(self, settings):
        loader = DataLoader(Scans(), batch_size=4, num_workers=1, multiprocessing_context=settings["context"])
        inputs, targets = (torch.cat(part) for part in zip(*loader))
        return p2pfl.Data(p2pfl.Examples(inputs[:9], targets[:9]), p2pfl.Examples(inputs[9:], targets[9:]))
"""


@pytest.mark.long
@pytest.mark.parametrize("context", ["spawn", "forkserver"])
def test_examples_are_read_by_workers_that_begin_anew(tmp_path, context):
    (tmp_path / "my scans.py").write_text(WORKERS)
    data = read_data(load_task("my scans.py:Spawned", tmp_path).task, {"context": context})
    assert data.train.inputs[:, 0].tolist() == list(range(9))


NOTEBOOK = """
import linecache, sys
from pathlib import Path

cells = Path(sys.argv[1]).read_text().split("# %%")
for number, cell in enumerate(cells):  # as IPython runs them
    name = f"<ipython-input-{number}>"
    linecache.cache[name] = (len(cell), None, cell.splitlines(keepends=True), name)
    exec(compile(cell, name, "exec"), globals())
"""
CELLS = '''
from dataclasses import dataclass
from numpy.typing import NDArray
import sklearn.datasets
import torch
from torch import nn
import p2pfl
import p2pfl.lab

WIDTH, NAMES = 16, ["a", "b"]
rows = torch.zeros(3)
# %%
@dataclass
class Size:
    side: int = 8

def scaled(pixels):
    """Return values from 0 to 1."""
    return torch.tensor(pixels / 16, dtype=torch.float32)
# %%
class Mine(p2pfl.Task):
    def model(self):
        return nn.Sequential(nn.Linear(Size().side ** 2, WIDTH), nn.ReLU(), nn.Linear(WIDTH, 10))

    def data(self, settings):
        found = sklearn.datasets.load_digits()
        examples = p2pfl.Examples(scaled(found.data), torch.tensor(found.target))
        return p2pfl.Data(examples, examples)

class Halves(p2pfl.lab.Partition):
    def divide(self, data, peers, random) -> list[NDArray]:
        return [random.permutation(len(data.train))[:9]] * peers

class Other(Mine):
    def metrics(self, outputs, targets):
        return {"rows": len(rows)}
# %%
'''


LAST = """
run = p2pfl.simulate(p2pfl.Scenario(peers=3, data={"task": Mine, "partition": Halves}, training={"rounds": 2}))
print(run.scenario.data.task, len(run.frame))
p2pfl.save_task(Other)
"""


@pytest.mark.long
def test_a_class_from_a_notebook_runs_in_the_lab_and_is_a_file_for_peers(tmp_path):
    (tmp_path / "cells.py").write_text(CELLS + LAST)
    command = [sys.executable, "-c", NOTEBOOK, "cells.py"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.stdout == "notebook-tasks/Mine.py:Mine 3\n"
    refused = "Other uses rows, a Tensor of the notebook, which a task file cannot have; make it in"
    assert refused in ended.stderr.splitlines()[-1]
    loaded = load_task("notebook-tasks/Mine.py:Mine", tmp_path)
    assert len(read_data(loaded.task, {}).train) == 1797
    assert sorted(path.name for path in (tmp_path / "notebook-tasks").glob("*.py")) == ["Halves.py", "Mine.py"]


def test_a_users_file_is_not_overwritten(tmp_path, monkeypatch):
    import p2pfl
    from p2pfl.core.errors import InvalidConfig

    class Own(p2pfl.Task):
        pass

    monkeypatch.setattr(Own, "__module__", "__main__")
    (tmp_path / "Own.py").write_text("mine")
    with pytest.raises(InvalidConfig, match=r"Own\.py: is not from a notebook|the source of Own is not known"):
        p2pfl.save_task(Own, tmp_path)
    assert (tmp_path / "Own.py").read_text() == "mine"
