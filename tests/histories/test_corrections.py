"""Under `run --follow`, a member's mistake costs nobody the model that its hook deploys."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pfl.node.consortium.followed_commands import is_followed
from p2pfl.script.launch.result_file import RESULT_FILE
from tests.histories.fixtures import MARKS, python  # noqa: F401
from tests.histories.problem import MEMBERS
from tests.histories.sites import Sites, advice_in, production

pytestmark = MARKS

CLASSES = ["ants", "bees", "flies"]
LOAD = "dataset = Folders(site)\n"
LOWER = "dataset.classes = [name.lower() for name in dataset.classes]\n"
RELABEL = f"dataset = p2pfl.relabel(dataset, {CLASSES})\n"
SCRIPT = f"""
import json, os, random, signal, sys
from pathlib import Path
import torch, p2pfl

class Folders(torch.utils.data.Dataset):
    def __init__(self, site):
        self.classes = sorted(os.listdir(f"data/{{site}}"))
        files = [(file, i) for i, name in enumerate(self.classes) for file in Path("data", site, name).iterdir()]
        self.rows = [(torch.load(file), label) for file, label in sorted(files)]
    def __len__(self): return len(self.rows)
    def __getitem__(self, row): return self.rows[row]

site = sys.argv[1]
{LOAD}
rows = random.sample(range(len(dataset)), len(dataset))
held_out, training = rows[:10], rows[10:]
loader = torch.utils.data.DataLoader(torch.utils.data.Subset(dataset, training), batch_size=8, shuffle=True)
model = torch.nn.Linear(3, len(dataset.classes))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
federation = p2pfl.join(model=model, total_steps=4)
with (federation.output / "splits.jsonl").open("a") as file:
    print(json.dumps([held_out, training]), file=file)
for epoch in federation:
    if epoch == 2 and Path(f"hold-{{site}}").exists():
        Path(f"hold-{{site}}").write_text(str(os.getpid()))
        signal.pause()
    for inputs, labels in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    if federation.step():
        torch.save(model.state_dict(), federation.output / "model.pt")
"""


class Members(Sites):
    """Each follows with a script of its own."""

    def follow(self, name):
        self.stop_followers(name)
        words = ("run", f"{name}.py", "--config", name, "--follow", "--dataset", "default", "--", name)
        self._followers[name, "default"] = self.spawn(f"{name}-follower", *words)
        self.until(lambda: is_followed(self[name].file.home, "default"), f"{name} follows")

    def view(self, name, job):
        return self[name].job(job, patience=60).view()

    def agree(self, *options):
        job = re.search(r"proposed job (\w{8})", self.command("propose", "a", "--dataset=default", *options))[1]
        for name in MEMBERS[1:]:
            self.view(name, job)
            self.command("approve", name, job, "--yes")
        return job

    def correct(self, name, job, words, script):
        """Wait for the member's stop, correct its script, and take the step that `jobs` advises."""
        self.until(lambda: self.view(name, job).passed_over, f"{name} has stopped")
        said = self.command("jobs", name, job)
        assert words in " ".join(said.split())
        Path(f"{name}.py").write_text(script)
        self.command(*next(each for each in advice_in(said, name) if each[0] == "approve"))

    def deployed(self, job):
        """Return each member's file in production, once that is this job's."""

        def has_arrived(name):
            saved = Path("runs", f"{name}-{job}", RESULT_FILE)
            is_done = self.view(name, job).state == "done" and production(name).exists()
            return is_done and saved.exists() and saved.read_bytes() == production(name).read_bytes()

        self.until(lambda: all(map(has_arrived, MEMBERS)), f"all have deployed {job}")
        return [load_file(production(name)) for name in MEMBERS]

    def crash(self, name):
        """Kill a member's peer and its script, which waits in a round, and start both again."""
        hold = Path(f"hold-{name}")
        pid = int(self.until(hold.read_text, "the script waits"))
        hold.unlink()
        self.kill(name, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)
        self.follow(name)
        self.start(name)


def write_folders():
    draw = torch.Generator().manual_seed(0)
    for name in MEMBERS:
        for label, kind in enumerate(CLASSES):
            (folder := Path("data", name, kind)).mkdir(parents=True)
            for row in range(0 if (name, kind) == ("d", "bees") else 20):
                torch.save(3 * torch.eye(3)[label] + 0.3 * torch.randn(3, generator=draw), folder / f"{row}.pt")


def loss_of(weights):
    return torch.nn.functional.cross_entropy(3 * weights["weight"].T + weights["bias"], torch.arange(3)).item()


@pytest.mark.timeout(900)
def test_mistakes_are_corrected_and_no_held_out_row_is_trained_on(python, p2pfl, monkeypatch):  # noqa: F811
    monkeypatch.setattr("tests.living.PATIENCE", 180)
    write_folders()
    for name in MEMBERS:
        Path(f"{name}.py").write_text(SCRIPT)
    trial = ("run", "a.py", "--sites=a,b,c", "--run=trial", "--", "{site}")
    subprocess.run([sys.executable, "-m", "p2pfl", *trial], check=True)
    with Members(python, p2pfl) as members:
        members.start()
        for name in MEMBERS:
            members.follow(name)
        unharmed = loss_of(members.deployed(members.agree("--like=trial"))[0])
        assert unharmed < 0.3

        Path("c.py").write_text(SCRIPT.replace("lr=0.1", "lr=100"))
        job = members.agree("--like=trial")
        members.correct("c", job, "--allow long-update", SCRIPT)
        assert list(map(loss_of, members.deployed(job))) == pytest.approx([unharmed] * 4, abs=0.03)

        Path("data/b/flies").rename("data/b/Flies")
        Path("data/d/bees").rmdir()
        job = members.agree("--like=trial")
        members.correct("b", job, "--allow other-names", SCRIPT.replace(LOAD, LOAD + LOWER + RELABEL))
        members.correct("d", job, "p2pfl.relabel(dataset, classes)", SCRIPT.replace(LOAD, LOAD + RELABEL))
        assert list(map(loss_of, members.deployed(job))) == pytest.approx([unharmed] * 4, abs=0.03)

        Path("hold-b").touch()
        job = members.agree("--like=trial")
        members.crash("b")
        members.deployed(job)
        assert max(map(loss_of, members.deployed(members.agree("--continue", job)))) < unharmed

    for name in MEMBERS:
        lines = [line for file in Path("runs").glob(f"{name}-*/splits.jsonl") for line in file.read_text().splitlines()]
        held_out, trained = zip(*map(json.loads, lines), strict=True)
        assert len(lines) >= 5
        assert not set().union(*held_out) & set().union(*trained)
