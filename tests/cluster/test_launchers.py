"""The manual's recipes for launchers: one member trains through Slurm and SSH, one under torchrun, and one plainly."""

import ctypes
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
import torch

import p2pfl
from p2pfl.node.consortium.followed_commands import is_followed
from tests.cluster.slurm import ask, running_slurm
from tests.living import Living, make_consortium
from tests.network.lab import enter_namespace
from tests.sshd import running_sshd, script_link

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(1200)]

MANUAL = (Path(__file__).parents[2] / "docs/frameworks.md").read_text()
GRADIENTS = {"slurm": "1", "ranks": "1 3", "plain": "6"}
"""By member, the gradient at each rank. The mean over the members is 3."""
DISTANCE = 3 * (1 + 1.5 + 1.75)
"""How far three rounds move the weight at a rate of 1, unless a member loses its momentum or misses a round."""


def recipe(part):
    (block,) = [each for each in re.findall(r"^```\w+\n(.*?)^```", MANUAL, re.DOTALL | re.MULTILINE) if part in each]
    return block


class Sites(Living):
    """Each member works in its own directory, in which its folder is `bank-a`, as in the manual."""

    def __init__(self, path):
        super().__init__(make_consortium(path / "members", GRADIENTS))
        self.path = path
        self._followers = ExitStack()
        for name, gradients in GRADIENTS.items():
            self.configure(name, lambda values: values.pop("datasets"))
            (path / name).mkdir()
            (path / name / "bank-a").symlink_to(self.folders[name])
            (path / name / "gradients").write_text(gradients)
            shutil.copy(Path(__file__).with_name("train.py"), path / name)

    def __exit__(self, *_):
        self._followers.close()
        super().__exit__()

    def until(self, condition, what):
        def holds():
            for log in self.path.glob("*/log"):
                assert "passed over" not in log.read_text()
            return condition() or time.sleep(0.3)

        return super().until(holds, what)

    def follow(self, name, line, **variables):
        with (self.path / name / "log").open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            follower = subprocess.Popen(shlex.split(line), cwd=self.path / name, env=os.environ | variables, **streams)
        self._followers.callback(self._followers.enter_context(follower).terminate)
        self.until(lambda: is_followed(self[name].file.home, "default"), f"{name} follows")

    def agree(self, lr):
        p2pfl.save_model({"weight": torch.zeros(1, 1)}, self.path / "start.safetensors")
        (self.path / "job.toml").write_text('task = "script"\nstart = "start.safetensors"\ntraining.rounds = 3\n')
        earlier = {view.id for view in self["plain"].views()}
        ask("p2pfl", "propose", self.folders["plain"], "--like", self.path, "--param", f"lr={lr}")
        (job,) = [self["plain"].job(view.id) for view in self["plain"].views() if view.id not in earlier]
        for name in ("slurm", "ranks"):
            self.job(name, job)
            ask("p2pfl", "approve", self.folders[name], job.id, "--yes")
        return job

    def output(self, name, job):
        return self.path / name / "runs" / f"{name}-{job.id[:8]}"

    def await_epochs(self, job, epochs):
        file = self.output("slurm", job) / "epochs-0"
        self.until(lambda: file.exists() and file.read_text() == epochs, f"the epochs {epochs} have run under Slurm")

    def await_end(self, name, job):
        """Return the exit code of a member's command."""
        own = self.job(name, job)
        self.until(lambda: (run := own.view().script) and not run.is_running, f"the command of {name} has ended")
        return own.view().script.exit_code


@pytest.fixture
def cluster(tmp_path_factory, monkeypatch):
    """Move the test into a network with nothing but loopback, start Slurm there, and yield an SSH server."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("slurmctld", "slurmd", "munged", "sshd", "ip"))):
        pytest.skip("needs root and Slurm: apt-get install slurm-wlm munge openssh-server iproute2")
    if subprocess.call([shutil.which("unshare"), "--net", "true"]):
        pytest.skip("the system allows no network namespace")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with Path("/proc/thread-self/ns/net").open() as original, ExitStack() as stack:
        enter_namespace()
        stack.callback(ctypes.CDLL(None).setns, original.fileno(), 0)
        ask("ip", "link", "set", "lo", "up")
        ask("ip", "address", "add", "127.0.0.2/8", "dev", "lo")  # AI_ADDRCONFIG does not count 127.0.0.1.
        stack.enter_context(running_slurm(tmp_path_factory.mktemp("slurm")))
        yield stack.enter_context(running_sshd(tmp_path_factory.mktemp("sshd")))


def queue(field="%i"):
    return ask("squeue", "--noheader", f"--format={field}")


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGKILL"])
def test_srun_and_its_job_end_with_the_follower(cluster, name):
    program = """if True:
        import os, signal
        from p2pfl.script.launch.child_process import call
        for number in (signal.SIGINT, signal.SIGQUIT):  # A shell ignores them for tests in its background.
            signal.signal(number, signal.SIG_DFL)
        call(["srun", "sh", "-c", "echo runs; exec sleep 300"], dict(os.environ), lambda: False, ends_with_caller=True)
    """
    follower = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    try:
        assert follower.stdout.readline() == b"runs\n"
        follower.send_signal(signal.Signals[name])
        follower.communicate(timeout=25)  # srun has the same pipe.
    finally:
        follower.kill()
    assert queue("%T") != "RUNNING"


@pytest.mark.parametrize(
    ("launcher", "interruption"), [("bash submit.sh", "scontrol requeue"), ("srun", "scancel")], ids=["batch", "srun"]
)
def test_approved_jobs_run_on_the_cluster_and_canceled_ones_leave_it(cluster, tmp_path, launcher, interruption):
    with Sites(tmp_path) as sites:
        shared = tmp_path / "slurm"
        (shared / "train.sbatch").write_text(recipe("#SBATCH"))
        (shared / "submit.sh").write_text(recipe("sbatch --wait"))
        options = re.search(r'/srv/bank-a (.*)"', recipe("restrict,"))[1].split()
        via = cluster.via(script_link(sites.folders["slurm"], *options))
        sites.start()
        sites.follow("slurm", recipe(f'--command "{launcher}'), P2PFL_VIA=via)
        sites.follow("ranks", recipe('--command "torchrun'))
        sites.follow("plain", "p2pfl run train.py --config bank-a --follow -- --save {job.output}/model.pt")

        (shared / "hold").touch()
        first = sites.agree(0.01)
        sites.await_epochs(first, "01")
        second = sites.agree(0.02)
        ask(*interruption.split(), queue())
        sites.await_epochs(first, "011")
        (shared / "hold").unlink()
        for job, lr in ((first, 0.01), (second, 0.02)):
            assert [sites.await_end(name, job) for name in GRADIENTS] == [0, 0, 0]
            (weight,) = {torch.load(sites.output(name, job) / "model.pt")["weight"].item() for name in GRADIENTS}
            assert weight == pytest.approx(-lr * DISTANCE, abs=1e-4)

        def cancel(job):
            ask("p2pfl", "refuse", sites.folders["plain"], job.id)
            for name in GRADIENTS:
                sites.await_end(name, job)
            sites.until(lambda: not queue(), "Slurm's queue is empty")

        (shared / "hold").touch()
        running = sites.agree(0.03)
        sites.await_epochs(running, "01")
        of_orphan = os.environ | {"P2PFL_VIA": via, "P2PFL_JOB": second.id}
        orphan = subprocess.run(
            [sys.executable, "train.py"], cwd=shared, env=of_orphan, capture_output=True, check=False
        )
        assert b"is not running job" in orphan.stderr
        cancel(running)

        ask("scontrol", "update", "PartitionName=all", "State=DOWN")
        pending = sites.agree(0.04)
        sites.until(lambda: queue("%T") == "PENDING", "the job waits in Slurm's queue")
        cancel(pending)
