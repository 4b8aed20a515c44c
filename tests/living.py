"""A living consortium: four banks whose `p2pfl serve` are real processes. All tests of real jobs share one.

    from tests.living import living  # the fixture

    def test_a_job(living):
        living.add_dataset("bank-a", "visits", path)
        job = living["bank-a"].propose({...}, dataset="visits", members=["bank-b"])
        living.approve(job, dataset="visits")
        living.finish(job).result()

Each bank has the data set `loans`. Give your own data sets names of their own, and leave no job open: each takes one of
a member's four places. A test that kills a peer starts it again.
"""

import csv
import os
import random
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import tomlkit

from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.config import PeerConfig
from p2pfl.crypto.charter.signing import sign_charter
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.home import create_home

BANKS = ("bank-a", "bank-b", "bank-c", "bank-d")
PATIENCE = 600
"""Seconds after which a test that waits for something fails. It says nothing about how long that should take."""
_WITHOUT_COMPARISONS = """
from p2pfl.cli import main
from p2pfl.node.consortium import scheduler
scheduler.note_due = lambda job: None
main()
"""


def write_loans(path, seed, rows=200):
    draw = random.Random(seed)  # noqa: S311
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["age", "income", "debt", "region", "default"])
        for _ in range(rows):
            age, income, debt = draw.randint(20, 70), draw.randint(20, 90) * 1000, round(draw.uniform(0.1, 0.9), 2)
            fails = debt - income / 150_000 + draw.gauss(0, 0.1) > 0.2
            writer.writerow([age, income, debt, draw.choice(["north", "south"]), "yes" if fails else "no"])


def free_ports(count):
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


def make_consortium(path, names=BANKS, charter=None, settings=None):
    """Write the members' folders with a signed charter, by default one without a task; return the folders by name.

    `settings` has further keys of peer.toml, by member.
    """
    charter, homes = charter or ConsortiumCharter(name="banks"), {}
    for seed, (name, port) in enumerate(zip(names, free_ports(len(names)), strict=True)):
        address = (f"/ip4/127.0.0.1/tcp/{port}",)
        datasets = {"loans": {"path": "loans.csv"}}
        values = {"listen": address, "announce": address, "datasets": datasets, **(settings or {}).get(name, {})}
        config = PeerConfig(name=name, proxy="none", **values)
        homes[name] = create_home(path / name, config)[0]
        write_loans(path / name / "loans.csv", seed)
    charter = charter.model_copy(update={"members": tuple(home.member(charter) for home in homes.values())})
    for name, home in homes.items():
        signer = home.signer(charter.security.suite)
        charter = sign_charter(charter, name, signer.identity, signer.sm2_key)
    for home in homes.values():
        save_charter(home.charter_path, charter)
    return {name: home.path for name, home in homes.items()}


class Living:
    """Members' folders and their standing peers. `living[name]` is that member's `p2pfl.Consortium`."""

    def __init__(self, folders, environments=None, *, compares=False):
        """`environments` has, by member, the environment of a peer that is to run other code than this one.

        Unless it `compares`, a peer of this code makes no comparison after a table's training: that loads torch again.
        """
        self._compares = compares
        self.folders, self.processes, self._clients = dict(folders), {}, {}
        self._environments = environments or {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            process.kill()  # their jobs end with them
        for process in self.processes.values():
            process.wait()

    def __getitem__(self, name):
        if name not in self._clients:
            self._clients[name] = Consortium(self.folders[name])
        return self._clients[name]

    def start(self, *names):
        """Start these members' peers, or all, and wait until all that run are linked."""
        self.launch(*names)
        up = set(self.processes)
        self.until(lambda: all(up - {name} <= set(self[name].peer.linked) for name in up), "all peers are linked")
        return self

    def launch(self, *names):
        """Start them without waiting."""
        for name in names or self.folders:
            with (self.folders[name].parent / f"{name}.log").open("a") as log:
                environment = self._environments.get(name)
                program = ("-m", "p2pfl") if self._compares or environment else ("-c", _WITHOUT_COMPARISONS)
                command = [sys.executable, *program, "serve", str(self.folders[name])]
                self.processes[name] = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
                )

    def kill(self, name, how=signal.SIGKILL):
        """End a member's peer, and return its exit code."""
        process = self.processes.pop(name)
        process.send_signal(how)
        return process.wait(PATIENCE)

    def children(self, name):
        """Return the ids of the processes that a member's peer has started."""
        tasks = Path(f"/proc/{self.processes[name].pid}/task").glob("*/children")
        return [int(pid) for task in tasks for pid in task.read_text().split()]

    def log(self, name):
        return (self.folders[name].parent / f"{name}.log").read_text()

    def until(self, condition, what="the condition holds"):
        """Wait until `condition()` gives something, and return that."""
        deadline = time.monotonic() + PATIENCE
        while not (found := condition()):
            ended = [name for name, process in self.processes.items() if process.poll() is not None]
            if ended or time.monotonic() > deadline:
                logs = "\n".join(f"--- {name}\n{self.log(name)[-3000:]}" for name in ended or self.processes)
                pytest.fail(f"waited in vain until {what}; peers that ended: {ended}\n{logs}")
            time.sleep(0.05)
        return found

    def configure(self, name, change):
        """Let `change` edit a member's peer.toml as a dict. Its peer takes new data sets and policies as it runs."""
        path = self.folders[name] / "peer.toml"
        values = tomlkit.parse(path.read_text()).unwrap()
        change(values)
        path.with_suffix(".new").write_text(tomlkit.dumps(values))
        path.with_suffix(".new").replace(path)

    def add_dataset(self, name, dataset, path, **keys):
        self.configure(name, lambda values: values["datasets"].update({dataset: {"path": os.fspath(path), **keys}}))

    def job(self, name, job):
        """Return a job as a member sees it, once its proposal has arrived there."""
        self.until(lambda: self[name].file.ledger.job(job.id), f"{name} has the proposal")
        return self[name].job(job.id)

    def approve(self, job, *names, dataset="loans", **options):
        """Let these members approve, or all whom the job waits for."""
        for name in names or job.waits_for:
            arrived = self.job(name, job)
            proposal = self[name].file.ledger.job(job.id).proposal
            folder = self.folders[name] / "jobs" / job.id / "files"
            self.until(lambda: all((folder / file).exists() for file in proposal.files), "the files are there")  # noqa: B023
            arrived.approve(dataset, **options)
        return job

    def finish(self, job):
        """Wait until a job has ended at its proposer, and at all its members whose peers run; return it."""
        self.until(lambda: not job.state.is_open, "the job has ended")
        for name in set(job.members) & set(self.processes):
            self.until(lambda: not self.job(name, job).state.is_open, f"the job has ended at {name}")  # noqa: B023
        return job


_SHARED = pytest.StashKey[Living]()


@pytest.fixture(scope="session")
def living(tmp_path_factory, pytestconfig):
    # pytest makes a fixture anew for each file that imports it, so the one consortium is kept here.
    if _SHARED not in pytestconfig.stash:
        consortium = pytestconfig.stash[_SHARED] = Living(make_consortium(tmp_path_factory.mktemp("living")))
        pytestconfig.add_cleanup(consortium.__exit__)
        consortium.start()
    return pytestconfig.stash[_SHARED]
