"""From a trial, through a survey, to a model of all sites' classes: real peers, and the commands that p2pfl prints."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest

from tests.living import PATIENCE, Living, make_consortium
from tests.released.answers import output as output_of_command

CLASSES = ("cat", "dog", "fox", "猫头鹰")
SITES = {"bank-a": CLASSES[:3], "bank-b": CLASSES[:2], "bank-c": CLASSES}
SCRIPT = """
import sys
from pathlib import Path
import numpy as np, torch, p2pfl

class Folders(torch.utils.data.Dataset):  # like torchvision's ImageFolder
    def __init__(self, root):
        self.classes = sorted(path.name for path in Path(root).iterdir())
        self.class_to_idx = {name: number for number, name in enumerate(self.classes)}
        self.samples = [(path, self.class_to_idx[path.parent.name]) for path in sorted(Path(root).glob("*/*.npy"))]
        self.targets = [target for _, target in self.samples]
    def __len__(self):
        return len(self.samples)
    def __getitem__(self, index):
        path, target = self.samples[index]
        return torch.from_numpy(np.load(path)), target

train_set = Folders(sys.argv[1])
classes = p2pfl.union(train_set.classes)
train_set = p2pfl.partition(p2pfl.relabel(train_set, classes))
loader = torch.utils.data.DataLoader(train_set, batch_size=16, shuffle=True)
model = torch.nn.Linear(8, len(classes))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
federation = p2pfl.join(model=model, keep=[optimizer], total_steps=4)
for epoch in federation:
    for inputs, targets in loader:
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
    federation.step()
torch.save({"classes": classes, **model.state_dict()}, federation.output / "model.pt")
"""
RECOGNIZE = """
import json, sys, torch
saved = torch.load("model.pt")
scores = 4 * torch.eye(4, 8) @ saved["weight"].T + saved["bias"]
assert "p2pfl" not in sys.modules
print(json.dumps([saved["classes"][number] for number in scores.argmax(1)]))
"""


def write_site(folder, classes, seed):
    draw = np.random.default_rng(seed)
    (folder / "train.py").write_text(SCRIPT)
    for name in classes:
        (folder / "images" / name).mkdir(parents=True)
        for number in range(40):
            image = 4 * np.eye(8)[CLASSES.index(name)] + draw.normal(0, 0.5, 8)
            np.save(folder / "images" / name / f"{number}.npy", image.astype(np.float32))


def printed_command(output, pattern):
    """Return the last command that has this pattern, with only its placeholders filled in."""
    command = re.findall(rf"(p2pfl {pattern}.*)$", output, re.MULTILINE)[-1]
    command = re.sub(r"(THEIR-)?FOLDER", ".", command)
    return command.replace("SCRIPT", "train.py") + " -- images" if "SCRIPT" in command else command


CODES = """
import os, sys, numpy as np, torch, p2pfl
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
p2pfl.union(np.repeat([f"{sys.argv[1]} {number}" for number in range(256)], 5))
p2pfl.join(model=torch.nn.Linear(1, 1))
sys.exit("the script has gone on")
"""


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore:.*has surveyed your values before")
def test_after_an_overflow_the_printed_proposal_succeeds_with_ranks_and_a_remote_script(tmp_path):
    homes = make_consortium(tmp_path, tuple(SITES))
    (tmp_path / "codes.py").write_text(CODES)

    def ended_scripts(job):
        living.approve(job)
        link = shlex.join([sys.executable, "-m", "p2pfl", "script-link", str(homes["bank-c"]), job.id])
        starts = {
            "bank-a": (["-m", "p2pfl", "run", "--config", "bank-a", "--yes"], {}),
            "bank-b": (
                ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"],
                {"P2PFL_FOLDER": "bank-b"},
            ),
            "bank-c": ([], {"P2PFL_VIA": link}),
        }
        with ExitStack() as cleanup:
            scripts = []
            for name, (words, variables) in starts.items():
                environment = os.environ | variables | ({"P2PFL_YES": "1"} if variables else {})
                command = [sys.executable, *words, "codes.py", name]
                script = subprocess.Popen(command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True)
                scripts.append(cleanup.enter_context(script))
                cleanup.callback(script.terminate)
            return [(script.communicate(timeout=PATIENCE)[1], script.returncode) for script in scripts]

    with Living(homes) as living:
        small = living.start()["bank-a"].propose({"kind": "survey", "lists": ["union"], "size": 256})
        for output, code in ended_scripts(small):
            assert code, output
            assert "have it proposed again with --set size=1024" in output
        assert not list(tmp_path.glob("*/jobs/*/values.json"))
        living.finish(small)
        shown = output_of_command("jobs", str(homes["bank-a"]), small.id)
        output_of_command(*shlex.split(printed_command(shown, "propose"))[1:])
        (large,) = (job for job in living["bank-a"].jobs() if job.id != small.id)
        for output, code in ended_scripts(large):
            assert code == 0, output
            assert output.count("this job is a survey") == 1
        assert len(living.finish(large).result()["union"]) == 3 * 256


@pytest.mark.long
@pytest.mark.timeout(900)
def test_every_members_file_recognizes_the_classes_of_all_sites(tmp_path):
    homes = make_consortium(tmp_path, tuple(SITES))
    for seed, (name, classes) in enumerate(SITES.items()):
        write_site(homes[name], classes, seed)

    with Living(homes) as living, ExitStack() as cleanup:

        def start(name, command, stdin=subprocess.DEVNULL):
            words = [sys.executable, "-m", *shlex.split(command)]
            pipes = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            process = cleanup.enter_context(subprocess.Popen(words, cwd=homes[name], text=True, **pipes))
            cleanup.callback(process.kill)
            return process

        def output_of(process, code=0):
            output = process.communicate(timeout=PATIENCE)[0]
            print(f"$ {shlex.join(process.args[2:])}\n{output}")  # noqa: T201 - shown if the test fails
            assert process.returncode == code
            return output

        def run(name, command):
            return output_of(start(name, command))

        def propose(command):
            """Return the job, and each member's command for its script."""
            outputs = {"bank-a": run("bank-a", command)}
            for name in ("bank-b", "bank-c"):
                outputs[name] = run(name, printed_command(outputs["bank-a"], "approve") + " --yes")
            job = living["bank-a"].job(re.search(r"proposed job (\w+)", outputs["bank-a"])[1])
            return job, {name: printed_command(output, "run SCRIPT") for name, output in outputs.items()}

        def at_terminal(name, command):
            keyboard, terminal = os.openpty()
            cleanup.callback(os.close, keyboard)
            cleanup.callback(os.close, terminal)
            os.write(keyboard, b"y\n")
            return start(name, command, terminal)

        trial = run("bank-a", "p2pfl run train.py --peers 3 -- images")
        living.start()
        survey, commands = propose(printed_command(trial, "propose FOLDER --like \\S+ --survey"))
        assert b"cat" not in b"".join(path.read_bytes() for path in survey.terms().files.iterdir())

        killed = at_terminal("bank-c", commands["bank-c"])
        assert any("your peer has the values" in line for line in killed.stdout)
        killed.kill()
        living.kill("bank-c")
        living.start("bank-c")
        scripts = {name: at_terminal(name, command) for name, command in commands.items()}
        outputs = {name: output_of(script) for name, script in scripts.items()}
        assert "2 values: 'cat', 'dog'\nSend them?" in outputs["bank-b"]
        assert [living.finish(survey).result()[name] for name in survey.result()] == [list(CLASSES)]
        assert not any((home / "model.pt").exists() for home in homes.values())

        exported = run("bank-a", printed_command(outputs["bank-a"], "export"))
        second_trial = run("bank-a", printed_command(exported, "run train.py"))
        training, commands = propose(printed_command(second_trial, "propose"))
        for script in [start(name, command) for name, command in commands.items()]:
            output_of(script)
        assert living.finish(training).state == "done"

    for home in homes.values():
        recognized = subprocess.run([sys.executable, "-c", RECOGNIZE], cwd=home, check=True, stdout=subprocess.PIPE)
        assert json.loads(recognized.stdout) == list(CLASSES)
