"""Times each step of the main path among three real members, beside the same script without p2pfl.

    python benchmarks/waits.py [--only banks digits large] [--repeats 3] [--no-survey]

`banks` is the README's `loans.py`. `digits` is a small perceptron with AdamW at sites that lack classes, and `large` is
the same with 11 million weights. Steps that train are divided by three plain scripts at once, and all others by
`p2pfl --help`. Each step starts fresh processes, also through `p2pfl.Consortium`. All settings are the defaults.
Each script gets a third of the cores, as in a trial. The figures are medians of elapsed time, so use an idle machine.
"""

import argparse
import compileall
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import numpy as np
from harness.calibration import report
from sklearn.datasets import load_digits

import p2pfl
from p2pfl.demo.banks import BANKS, write_banks
from p2pfl.demo.consortium import serving, wait_until
from p2pfl.node.disk.store import is_held

SITES = FIRST, SECOND, THIRD = tuple(BANKS)
HELP, PLAIN = "--help", "three plain scripts"
TRAININGS = ("one plain script", "trial", "trial without baselines", "real job", "survey")
TARGETS = {"trial": 1.5, "real job": 1.3, "founding": 40, "propose": 6, "approve": 6, "export": 6, "charter show": 3}
README = (Path(__file__).resolve().parents[1] / "README.md").read_text()
DIGITS = """
import sys, numpy as np, torch, p2pfl
from torch import nn
rows = np.loadtxt(sys.argv[1], delimiter=",")
classes = p2pfl.union([int(label) for label in rows[:, 0]])
x, y = torch.tensor(rows[:, 1:] / 16).float(), torch.tensor([classes.index(label) for label in rows[:, 0]])
hidden = nn.Linear(64, WIDTH), nn.ReLU(), nn.Linear(WIDTH, WIDTH), nn.ReLU()
model = nn.Sequential(*hidden, nn.Linear(WIDTH, len(classes)))
optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
def evaluate(model):
    return {"accuracy": (model(x[:100]).argmax(1) == y[:100]).float().mean().item(), "examples": 100}
federation = p2pfl.join(model=model, keep=[optimizer], evaluate=evaluate, total_steps=EPOCHS)
for epoch in federation:
    for batch in (100 + torch.randperm(len(x) - 100)).split(32):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        optimizer.step()
    if federation.step():
        torch.save(model.state_dict(), federation.output / "model.pt")
"""
SCRIPTS = {
    "banks": README[README.index("# loans.py") :].split("```")[0],
    "digits": f"WIDTH, RATE, EPOCHS = 256, 1e-3, 30{DIGITS}",
    "large": f"WIDTH, RATE, EPOCHS = 3300, 1e-4, 4{DIGITS}",
}
WITHOUT_P2PFL = """
import pathlib, tempfile
fit = lambda transformer, rows, persons=None: transformer.fit(rows)
union = lambda values: sorted(set(values))
class join:
    def __init__(self, model, evaluate, total_steps, keep=()):
        self.step, self.steps = lambda: evaluate(model), total_steps
        self.output = pathlib.Path(tempfile.mkdtemp(dir="plain"))
    def __iter__(self):
        return iter(range(self.steps))
"""
"""Stands beside the plain script as `p2pfl.py`, so that both scripts are the same text."""

Command = Sequence[str]


def cli(words: str) -> Command:
    return [sys.executable, "-m", "p2pfl", *words.split()]


def python(code: str) -> Command:
    return [sys.executable, "-c", f"import p2pfl; {code}"]


def write_digits(folder: Path) -> None:
    """Give each site a third of scikit-learn's digits, without two of the classes."""
    images, labels = load_digits(return_X_y=True)
    for place, site in enumerate(SITES):
        rows = np.column_stack([labels, images])[place::3]
        np.savetxt(folder / f"{site}.csv", rows[rows[:, 0] // 2 != place], "%d", ",")


def address_options() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return "--listen {0}:{1} --announce {0}:{1}".format(*free.getsockname())


class Members:
    """Three members in one folder. `seconds` has the times of their steps."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self.peers: list[subprocess.Popen[bytes]] = []

    @contextmanager
    def timed(self, step: str) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.seconds[step].append(time.perf_counter() - began)

    @contextmanager
    def running(self, command: Command) -> Iterator[subprocess.Popen[bytes]]:
        """Start a command, answer its question with yes, and wait for it at the end. Exit if it fails."""
        with tempfile.TemporaryFile() as log:
            process = subprocess.Popen(command, cwd=self.folder, stdin=subprocess.PIPE, stdout=log, stderr=log)
            try:
                os.write(process.stdin.fileno(), b"yes\n")
                yield process
                process.communicate()
            finally:
                process.kill()
            if process.returncode:
                log.seek(0)
                sys.exit(f"{' '.join(command)} has failed:\n{log.read().decode()}")

    def run(self, *commands: Command) -> None:
        """Run commands side by side."""
        with ExitStack() as stack:
            for command in commands:
                stack.enter_context(self.running(command))

    def step(self, name: str, *commands: Command) -> None:
        with self.timed(name):
            self.run(*commands)

    def until(self, condition: Callable[[], object]) -> None:
        wait_until(self.folder, self.peers, condition)

    def __getitem__(self, site: str) -> p2pfl.Consortium:
        return p2pfl.Consortium(self.folder / site)

    def found(self) -> None:
        invitation = self.folder / FIRST / "charter-1/invitation"
        with self.timed("founding"):
            with self.running(cli(f"invite {FIRST} --member {SECOND} --member {THIRD} {address_options()}")) as inviter:
                wait_until(self.folder, [inviter], invitation.exists)
                self.run(*(cli(f"join {invitation} --name {site} {address_options()}") for site in SITES[1:]))
            self.run(*(cli(f"sign {site}") for site in SITES))

    @contextmanager
    def serve(self) -> Iterator[None]:
        with ExitStack() as stack:
            with self.timed("serve, until all are linked"):
                self.peers = [stack.enter_context(serving(self.folder / FIRST, "--page"))]
                self.peers += [stack.enter_context(serving(self.folder / site)) for site in SITES[1:]]
                self.until(lambda: all(len(self[site].peer.linked) == 2 for site in SITES))
            yield

    def propose(self, name: str, command: Command) -> str:
        """Return the job's ID, once all members know it."""
        earlier = {job.id for job in self[FIRST].jobs()}
        self.step(name, command)
        (job,) = {job.id for job in self[FIRST].jobs()} - earlier
        for site in SITES[1:]:
            self[site].job(job, patience=60)
        return job

    def run_job(self, name: str, job: str) -> None:
        """Have the others approve a job, and time its scripts from when the peers listen for them."""
        self.step("approve", cli(f"approve {SECOND} {job} --yes"))
        self.step("approve in Python", python(f"p2pfl.Consortium('{THIRD}').job('{job}').approve()"))
        self.until(lambda: all(getattr(self[site].job(job).step, "lacks_script", False) for site in SITES))
        if name != "survey":
            self.until(lambda: all(any(self.folder.glob(f"{site}/jobs/{job}/run/*.sock")) for site in SITES))
        self.step(name, *(cli(f"run train.py --config {site} --job {job} --yes -- {site}.csv") for site in SITES))
        for site in SITES:
            self[site].job(job).wait(120)

    def open_page(self, job: str) -> None:
        self.until(lambda: is_held(self.folder / FIRST / "page"))
        printed = subprocess.run(cli(f"page {FIRST}"), cwd=self.folder, capture_output=True, text=True, check=True)
        browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        with browser.open(re.search(r"http://\S+", printed.stdout)[0]) as home:
            address = urljoin(home.url, f"jobs/{job}")
        with self.timed("the job's page"), browser.open(address) as page:
            page.read()

    def try_script(self, trial: str) -> None:
        plain = [[sys.executable, "plain/train.py", f"{site}.csv"] for site in SITES]
        self.step("one plain script", plain[0])
        self.step(PLAIN, *plain)
        for step, options in (("trial", trial), ("trial without baselines", f"{trial}-short --no-baselines")):
            self.step(step, cli(f"run train.py --sites {','.join(SITES)} --run {options} -- {{site}}.csv"))

    def train(self, trial: str) -> None:
        self.step(HELP, cli(HELP))
        self.step("charter show", cli(f"charter show {FIRST}/charter-1"))
        job = self.propose("propose", cli(f"propose {FIRST} --like {trial}"))
        self.run_job("real job", job)
        self.step(HELP, cli(HELP))
        self.step("export", cli(f"export {FIRST} {job}.safetensors --job {job}"))
        self.step(
            "export in Python", python(f"p2pfl.export(p2pfl.Consortium('{FIRST}').job('{job}'), '{job}-2.safetensors')")
        )
        self.open_page(job)
        again = self.propose("propose in Python", python(f"p2pfl.Consortium('{FIRST}').propose(like='{trial}')"))
        self[FIRST].job(again).withdraw()
        self.step(HELP, cli(HELP))


def measure(name: str, repeats: int, has_survey: bool) -> dict[str, float]:
    """Return the median seconds of each step. Members found their consortium once."""
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        (write_banks if name == "banks" else write_digits)(folder)
        (folder / "plain").mkdir()
        (folder / "plain/p2pfl.py").write_text(WITHOUT_P2PFL)
        for script in ("train.py", "plain/train.py"):
            (folder / script).write_text(SCRIPTS[name])
        members = Members(folder)
        for repeat in range(repeats):
            members.try_script(f"trial-{repeat}")
        members.found()
        with members.serve():
            if has_survey:
                survey = members.propose("propose a survey", cli(f"propose {FIRST} --like trial-0 --survey"))
                members.run_job("survey", survey)
            for repeat in range(repeats):
                members.train(f"trial-{repeat}")
    return {step: statistics.median(times) for step, times in members.seconds.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=SCRIPTS, default=list(SCRIPTS))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--survey", action=argparse.BooleanOptionalAction, default=True)
    given = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = str(max(1, (os.cpu_count() or 1) // len(SITES)))
    compileall.compile_dir(Path(p2pfl.__file__).parent, quiet=1)  # As pip does. Else each run may compile again.
    figures, targets = {}, {}
    for name in given.only:
        figures[name] = seconds = measure(name, given.repeats, given.survey)
        print(f"\n{name}")
        for step, own in seconds.items():
            reference = PLAIN if step in (*TRAININGS, PLAIN) else HELP
            ratio = round(own / seconds[reference], 2)
            print(f"  {step:<28}{own:7.2f} s {ratio:7.2f} times {reference}", flush=True)
            if name == "banks" and step in TARGETS:
                targets[step] = {"value": ratio, "target": TARGETS[step], "met": ratio <= TARGETS[step]}
    report("waits", figures, targets)


if __name__ == "__main__":
    main()
