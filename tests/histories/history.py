"""The acts of a history, and what must hold after each.

Between two acts, the first open job on each dataset is held in a round, and the others are queued. So an act finds the
same state on every machine.
"""

import os
import random
import re
import signal
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from p2pfl import save_model
from p2pfl.node.disk.store import is_held
from p2pfl.node.upkeep.outbox_file import read_queues
from p2pfl.script.launch.result_file import RESULT_FILE
from tests.histories.problem import DATASETS, MEMBERS, Job, make_model, own_mean
from tests.histories.sites import advice_in, production
from tests.node.consortium.sharing import trial_in

ACTS = (
    "propose", "like", "continue_", "cancel", "queue", "crash", "restart", "drop", "clean", "return_", "evaluate",
    "mislay", "restore",
)  # fmt: skip
IMPATIENT = ("--set=deadlines.round=10", "--set=deadlines.reconnect=3")
PATIENT = ("--set=deadlines.round=60", "--set=deadlines.reconnect=90")
PERSONAL = ("--set=training.algorithm=partial-sharing", '--set=training.options.personal=["head"]')


def output(job, name):
    return Path("runs", f"{name}-{job.id}")


def has_model(file, job, name):
    expected = job.models()[name]
    return file.exists() and all(np.allclose(load_file(file)[key], expected[key], atol=1e-4) for key in expected)


class History:
    def __init__(self, sites, seed):
        self.sites = sites
        self.draw = random.Random(seed)  # noqa: S311
        self.open, self.ended = [], []
        self._checked = set()
        self._deployed = {}
        """By member, the job whose result must be in production."""
        self._unconnected = set()
        """The held scripts whose peer has restarted. A script notices that only at the end of its round."""
        save_model(make_model(), "start.safetensors")

    def play(self, acts):
        # The first job has all that a continuation can lose.
        self._propose_anew(Job("cards", MEMBERS, 4, is_personal=True))
        self.check()
        for act in (*acts, "finish"):
            getattr(self, act)()
            self.check()

    # Acts

    def propose(self):
        self.finish()
        self._propose_anew(self._drawn_job(self.draw.choice(DATASETS)))

    def like(self):
        self.finish()
        earlier, name = self._earlier(lambda job, name: not job.continues or name in job.continues.holders)
        job = Job(
            earlier.dataset, earlier.members, earlier.rounds, earlier.is_personal, earlier.continues, earlier.start
        )
        self._agree(job, name, "--like", earlier.id, *(PATIENT if earlier.absent else ()))

    def continue_(self):
        self.finish()
        earlier, name = self._earlier(lambda *_: True)
        job = Job(earlier.dataset, self._members(name), 3, earlier.is_personal, earlier, earlier.models()[name])
        unfinished = [] if name in earlier.finishers else ["--unfinished"]
        self._agree(
            job, name, "--continue", earlier.id, *unfinished, *_options(job), *(PATIENT if earlier.absent else ())
        )

    def retry(self):
        """All cancel the running job, and a member with `federation.epoch` proposes what `jobs` advises."""
        earlier = self._running()
        self.cancel()
        self.finish()
        name = next(each for each in ("b", "d") if each in earlier.members)
        words = self._advised("propose", earlier, name)[2:]
        members = [words[place + 1] for place, word in enumerate(words) if word == "--member"]
        members = tuple(sorted({name, *members})) if members else earlier.members
        job = Job(earlier.dataset, members, earlier.rounds, earlier.is_personal, earlier, earlier.models()[name])
        self._agree(job, name, *words)

    def queue(self):
        """A second job waits for the first. A third may run beside them, on the other dataset."""
        first = self._running()
        if len(self.open) < 3:
            self._propose_anew(self._drawn_job(first.dataset if len(self.open) == 1 else self.draw.choice(DATASETS)))

    def cancel(self):
        """Members refuse the running job until too few remain, and sometimes a queued one first."""
        job = self._running()
        if self.open[-1] is not job and self.open[-1].dataset == job.dataset and self.draw.random() < 0.5:
            queued = self.open.pop()
            self.sites.command("refuse", self.draw.choice(queued.members), queued.id)
        while job.finishers:
            self.drop()

    def drop(self):
        """A member leaves the running job, which goes on if three remain."""
        job = self._running()
        name = self.draw.choice(job.finishers)
        said = self.sites.command("refuse", name, job.id)
        job.left.add(name)
        self.sites.until(lambda: name in self._view(job, name).ended, f"{name} has left {job.id}")
        self.sites.try_advice(name, said)
        if not job.finishers:
            self._await_end(job)

    def crash(self):
        """A script crashes in its round, once or until the job is passed over, and later when it saves."""
        job = self._running()
        name = self.draw.choice(job.finishers)
        folder = output(job, name)
        for _ in range(self.draw.choice([1, 3])):
            (folder / "crash").touch()
            self.sites.until(lambda: not (folder / "crash").exists(), "the script has crashed")
            self.sites.until(lambda: is_held(folder, "held") or self._view(job, name).passed_over, "it is back")
            if self._view(job, name).passed_over:
                self.sites.command(*self._advised("approve", job, name))
        (folder / "crash-at-save").touch()
        job.unsaved.add(name)

    def restart(self):
        name = self.draw.choice(self._running().members)
        self.sites.kill(name, self.draw.choice([signal.SIGKILL, signal.SIGTERM]))
        if self.draw.random() < 0.5:
            self.sites.follow(name)
        else:
            self._unconnected |= {(job.id, name) for job in self.open if is_held(output(job, name), "held")}
        self.sites.start(name)

    def return_(self):
        """A site loses power, and is back when the others have finished. Its follower starts first, or last."""
        self.finish()
        job = Job(self.draw.choice(DATASETS), MEMBERS, 4, is_personal=True)
        self._propose_anew(job, *IMPATIENT)
        self.check()
        name, *others = self.draw.sample(MEMBERS, len(MEMBERS))
        job.absent.add(name)
        self.sites.stop_followers(name)
        for pid in self.sites.children(name):
            os.kill(pid, signal.SIGKILL)
        self.sites.kill(name, signal.SIGKILL)
        self._release(job)
        self.sites.until(lambda: all(self._view(job, each).state == "done" for each in others), "the others are done")
        if is_follower_first := self.draw.random() < 0.5:
            self.sites.follow(name)
        self.sites.start(name)
        self._await_end(job)
        if not is_follower_first:
            self.sites.follow(name)
        self.sites.until(lambda: self._view(job, name).script.exit_code is not None, "its script has run again")

    def evaluate(self):
        """An evaluation job saves no model."""
        self.finish()
        trial = trial_in(Path.cwd(), shared={"metrics": {"loss": {}}})
        job = Job(self.draw.choice(DATASETS), MEMBERS, 0, is_personal=False)
        self._propose_anew(job, "--like", trial)
        self.open.remove(job)

        def have_succeeded():
            return all((run := self._view(job, name).script) and run.exit_code == 0 for name in MEMBERS)

        self.sites.until(have_succeeded, "all scripts have evaluated")

    def mislay(self):
        """A script saves under another name, so the hook can never take its notification."""
        job = self._running()
        name = self.draw.choice(job.finishers)
        (output(job, name) / "mislay").touch()
        (output(job, name) / "model.pt").unlink(missing_ok=True)
        job.mislaid.add(name)

    def restore(self):
        """A site goes back to a backup from the middle of the job before the last."""
        self.finish()
        name = self.draw.choice(MEMBERS)
        jobs = [Job("default", MEMBERS, rounds, is_personal=False) for rounds in (3, 4)]
        for job in jobs:
            self._propose_anew(job)
            self.check()
            if job is jobs[0]:
                self.sites.copy(name, "backup", "state", "not-restored")
            self.finish()
        self.sites.restore(name, "backup")
        for job in jobs:
            job.cleaned.add(name)
            job.lost.add(name)

    def clean(self):
        name = self.draw.choice(MEMBERS)
        said = self.sites.command("clean", name, "--older-than=0", "--yes")
        for job in self.ended:
            if name in job.holders and not re.search(f"{job.id}.*: stays", said):
                assert not any(each.continues is job for each in self.open if name in each.finishers)
                assert str(output(job, name)) in said
                job.cleaned.add(name)

    def finish(self):
        while self.open:
            job = self.open[0]
            self._release(job)
            self._await_end(job)
            self.check()

    # Checks

    def check(self):
        for job in self.open:
            is_first = job is next(each for each in self.open if each.dataset == job.dataset)
            for name in job.finishers:
                self._check_open(job, name, is_first)
        for job in (*self.ended, *self.open):
            for name in job.members:
                state = self._view(job, name).state
                key = (job.id, name, state, job in self.ended, name in job.cleaned)
                if key not in self._checked:
                    self._checked.add(key)
                    if not state.is_open and name not in job.lost:
                        self._check_ended(job, name)
                    said = self.sites.command("jobs", name, job.id)
                    self.sites.try_advice(name, re.sub("there, `.*?`", "", said))  # That is for another member.
        for name in MEMBERS:
            self.sites.try_advice(name, self.sites.command("status", name))
            self._check_production(name)

    def _check_production(self, name):
        if job := self._deployed.get(name):
            self.sites.until(
                lambda: has_model(production(name, "model.pt"), job, name), f"{name} has deployed {job.id}"
            )
        else:
            assert not production(name).exists()
        queues = read_queues(self.sites[name].file.folder).values()
        failing = {each.notice.about[:8] for queue in queues for each in queue if each.failures}
        assert failing <= {job.id for job in self.ended if name in job.mislaid}, f"the hook fails at {name}"

    def _check_open(self, job, name, is_first):
        def is_in_place():
            view = self._view(job, name)
            assert view.state.is_open, f"{job.id} is {view.state} at {name}: {view.problem}"
            assert not view.passed_over
            assert view.datasets[name] == job.dataset
            if not is_first:
                assert view.state != "running", f"{job.id} has begun before its turn"
                return view.state == "signing"
            has_script = (job.id, name) in self._unconnected or (view.step and not view.step.lacks_script)
            return has_script and is_held(output(job, name), "held")

        self.sites.until(is_in_place, f"{job.id} runs at {name}, or is queued")

    def _check_ended(self, job, name):
        folder = output(job, name)
        self.sites.until(lambda: not self._view(job, name).script.is_running, f"the script of {folder} has ended")
        self.sites.until(lambda: not is_held(folder, "alive"), f"the process of {folder} is gone")
        view = self._view(job, name)
        is_done = name in job.finishers
        assert (view.state == "done") == is_done, view
        assert bool(view.script_failure) == (is_done and name in job.unsaved), view
        if view.script_failure:
            assert not self.sites.spawn("by-hand", *self._advised("run", job, name), "--", name, job.dataset).wait()
            assert not self._view(job, name).script_failure
            job.unsaved.remove(name)
        files = [folder / ("elsewhere.pt" if name in job.mislaid else "model.pt")] if is_done else []
        files += [folder / RESULT_FILE] if is_done else []
        with_own_statistics = files.copy()
        if name not in job.cleaned:
            files.append(folder / f"exported-{len(self._checked)}.safetensors")
            options = ["--job", job.id] if is_done else ["--job", job.id, "--unfinished"]
            averaged = [*options, "--averaged-statistics"]
            if "--best" in self.sites.command("export", name, files[-1], *averaged):
                self.sites.command("export", name, folder / "best.safetensors", *averaged, "--best")
            with_own_statistics.append(folder / "own.safetensors")
            self.sites.command("export", name, with_own_statistics[-1], *options, "--own-statistics")
            assert load_file(files[-1])["norm.running_mean"] != own_mean(name, job.dataset)
        for file in with_own_statistics:
            assert load_file(file)["norm.running_mean"] == own_mean(name, job.dataset), file
        for file in files:
            for key, expected in job.models()[name].items():
                np.testing.assert_allclose(load_file(file)[key], expected, atol=1e-4, err_msg=f"{key} in {file}")

    # Steps

    def _view(self, job, name):
        return self.sites[name].job(job.id, patience=60).view()

    def _advised(self, command, job, name):
        return next(each for each in advice_in(self.sites.command("jobs", name, job.id), name) if each[0] == command)

    def _running(self):
        if not self.open:
            self.continue_()
            self.check()
        return self.open[0]

    def _earlier(self, fits):
        """Return one of the last jobs, and a member that still has its files."""
        pairs = [(job, name) for job in self.ended for name in job.holders]
        return self.draw.choice([pair for pair in pairs if fits(*pair)][-6:])

    def _members(self, proposer=None):
        left_out = self.draw.choice([*MEMBERS, *[None] * 4])
        return tuple(name for name in MEMBERS if name != left_out or name == proposer)

    def _drawn_job(self, dataset):
        return Job(dataset, self._members(), self.draw.choice([3, 4]), is_personal=self.draw.random() < 0.6)

    def _propose_anew(self, job, *more):
        options = ["--start=start.safetensors", f"--dataset={job.dataset}", *(PERSONAL if job.is_personal else ())]
        self._agree(job, self.draw.choice(job.members), *options, *more, *_options(job))

    def _agree(self, job, proposer, *options):
        job.take_heads()
        said = self.sites.command("propose", proposer, *options)
        job.id = re.search(r"proposed job (\w{8})", said)[1]
        self.sites.try_advice(proposer, said)
        for name in job.members:
            if name != proposer:
                self._view(job, name)
                self.sites.try_advice(name, self.sites.command("approve", name, job.id, "--yes"))
        self.open.append(job)

    def _release(self, job):
        for name in job.finishers:
            (output(job, name) / "go").touch()

    def _await_end(self, job):
        def has_ended():
            return all(len(self._view(job, name).ended) == len(job.members) for name in job.members)

        self.sites.until(has_ended, f"{job.id} has ended")
        self.open.remove(job)
        self.ended.append(job)
        self._deployed |= dict.fromkeys({*job.finishers} - job.unsaved - job.mislaid, job)


def _options(job):
    members = [] if job.members == MEMBERS else [f"--member={name}" for name in job.members]
    return [f"--rounds={job.rounds}", *members]
