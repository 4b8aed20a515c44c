"""Which mistakes stop a script, how many honest ones are stopped or fail at the end, and who deploys a worse model.

    python benchmarks/script_mistakes.py                       # about five minutes
    python benchmarks/script_mistakes.py --histories FILE      # keeps the metrics there; if it exists, replays them

Members train in numpy and average exactly, without peers. The checks are those of scripts and peers. Each job gets the
hints and the `clip_norm` of a trial on its first member's rows, as with `--like`. A member knows its own steps, as with
torch, and evaluates on 200 rows after each round. A script that is stopped is corrected, and repeats the round.

The 144 honest jobs of 6 rounds combine IID data, label skew and feature shift; 100 to 30,000 rows; equal steps and
epochs; new and pretrained models; SGD and Adam; with and without batch norm. The 48 settings with 100 rows also overfit
for 30 rounds, with 15% wrong labels. Each mistake is made by one of three members with 600 rows each, in 48 settings:
in a new job, and in one that continues an honest one.

For the held-out check, 48 regressions and 32 classifiers of a rare outcome join them, with 100 or 1,000 held-out rows,
and half of the classifiers with class weights. Their mistakes are made by the largest member, in a new job from its
fifth round on. Each member's metrics are replayed through the check, for several ways to report them.
`same_rows.py` measures with real peers whether members end with the same weights.
"""

import argparse
import copy
import itertools
import json
import tempfile
import time
import warnings
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from harness.calibration import report
from learning.check_histories import History, outcomes
from learning.numpy_members import HIDDEN, STATISTICS, STEPS, Learner, Model, Setting, initial_model
from learning.table_members import table_histories

import p2pfl
from p2pfl.core.charter import Charter
from p2pfl.core.terms.hints import HintTerms, TrialUpdate
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.node.jobs.training.script.update_fault import update_fault
from p2pfl.node.jobs.training.update_watch import UpdateWatch
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.hints.first_update import FirstUpdate
from p2pfl.script.mistake_watch import MistakeWatch
from p2pfl.script.stops import ScriptStopped, begin_anew
from p2pfl.trial.results import CLIP_MARGIN, is_clipping_safe

SIZES = ((100, 100, 100), (1000, 300, 3000, 1000), (30_000, 100, 100))
PARAMETERS = ["first", "bias", "second"]
MISTAKES = (
    "inputs x 16",
    "inputs x 255",
    "learning rate x 10",
    "learning rate x 100",
    "learning rate x 1000",
    "weight decay 0.5",
    "shifted labels",
    "replaced array",
    "pretrained body",
    "no training",
)
FALSE_SHARE = 1 / 200
OVERFITTING_ROUNDS = 30
WRONG_LABELS = 0.15


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--every", type=int, default=1, help="take only one in so many settings")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--histories", type=Path, metavar="FILE", help="the members' metrics, as JSON")
    arguments = parser.parse_args()
    np.seterr(all="ignore")
    if arguments.histories and arguments.histories.exists():
        histories = [History(*each) for each in json.loads(arguments.histories.read_text())]
        figures, targets = {}, {}
    else:
        random = np.random.default_rng(arguments.seed)
        histories, figures, targets = run_classifiers(arguments, random)
        histories += table_histories(np.random.default_rng(arguments.seed), arguments.every)
        if arguments.histories:
            arguments.histories.write_text(json.dumps(histories))
    of_check, targets_of_check = outcomes(histories)
    report("script_mistakes", figures | of_check, targets | targets_of_check)


def run_classifiers(
    arguments: argparse.Namespace, random: np.random.Generator
) -> tuple[list[History], dict[str, Any], dict[str, Any]]:
    """Return the members' histories, and the figures and the target of the stops."""
    choices = itertools.product(("iid", "label skew", "feature shift"), SIZES, *[(False, True)] * 4)
    settings = [Setting(str(random.choice(["digits", "synthetic"])), *each) for each in choices][:: arguments.every]

    jobs = [Job(setting, arguments.rounds, random) for setting in settings]
    small = [setting for setting in settings if setting.sizes == SIZES[0]]
    overfitting = [Job(setting, OVERFITTING_ROUNDS, random, WRONG_LABELS) for setting in small]
    alike = [Job(setting._replace(sizes=(600, 600, 600)), arguments.rounds, random) for setting in small]
    continued = [job.continued() for job in alike]
    groups = {"new": jobs, "overfitting": overfitting, "continued": continued}
    honest = {name: [member for job in each for member in job.run()] for name, each in groups.items()}
    members = [member for each in honest.values() for member in each]
    stopped = [member for member in members if member.stop]
    for member in stopped:
        print(f"honest: {member.setting}: {member.stop[:150]}")
    figures = {
        "honest members": len(members),
        "honest members warned": sum(member.is_warned for member in members),
        "ms per round of 11 million weights": milliseconds(),
        "jobs for each mistake": len(alike),
    }
    targets = {"false stops": _rare(stopped, members)}
    histories = [member.history(name, is_honest=True) for name, each in honest.items() for member in each]
    for name, each in (("new", alike), ("continued", continued)):
        for mistake in MISTAKES:
            ran = [job.run(mistake) for job in each]
            figures[f"stopped in {name} jobs: {mistake}"] = sum(bool(mistaken.stop) for mistaken, *_ in ran)
            histories += [member.history(name, is_honest=False) for _, *others in ran for member in others]
    return histories, figures, targets


def _rare(some: list[Member], of: list[Member]) -> dict[str, Any]:
    return {"value": len(some) / len(of), "target": FALSE_SHARE, "met": len(some) < FALSE_SHARE * len(of)}


@cache
def charter_of(rounds: int) -> Charter:
    """Return the default terms of a script's job, but for the algorithm: members take a plain mean here."""
    with tempfile.TemporaryDirectory() as folder:
        start = Path(folder, "start.safetensors")
        p2pfl.save_model({"weight": np.zeros(1)}, start)
        terms = {"training": {"rounds": rounds, "local_steps": STEPS, "algorithm": "fedavg"}}
        return draft_charter(Path(folder, "draft"), "members", "script", terms, start=start)


class Job:
    """The members' data, and the terms that a trial has given.

    Attributes:
        earlier: each member's metrics of the global models of the job that this one continues.
    """

    def __init__(self, setting: Setting, rounds: int, random: np.random.Generator, wrong_labels: float = 0) -> None:
        self.earlier: list[list[dict[str, float]]] = [[] for _ in setting.sizes]
        self.setting = setting
        self.initial = initial_model(setting, random)
        self.charter = charter_of(rounds)
        self.clip_norm = np.inf
        learners = [Learner(setting, rows, random, wrong_labels) for rows in setting.sizes]
        self._learners = learners[0].partitions(len(learners))
        copies = self.run()
        self._learners = learners
        hint = TrialUpdate.rounded(*max(each.longest for each in copies))
        self.charter = self.charter.model_copy(update={"hints": HintTerms(updates=(hint,))})
        losses = np.mean([[point["loss"] for point in each.curve] for each in copies], axis=0)
        curve = {0: {"loss": losses[0]}, rounds: {"loss": losses[-1]}}
        if not setting.epochs and is_clipping_safe(self.charter, [SimpleNamespace(drawn_steps={STEPS})], curve):
            self.clip_norm = CLIP_MARGIN * max(each.longest[0] for each in copies)

    def continued(self) -> Job:
        """Return a job that begins with this one's honest result."""
        members = self.run()
        following = copy.copy(self)
        following.initial = members[0].average
        following.earlier = [member.curve for member in members]
        return following

    def run(self, mistake: str = "") -> list[Member]:
        """Train, and return the members. The first makes the mistake. Each call draws the same batches."""
        first, *others = copy.deepcopy(self._learners)
        members = [Member(self, first, mistake), *(Member(self, each, "") for each in others)]
        average = self.initial
        for number in range(self.charter.rounds):
            for member in members:
                member.train(number, average)
            average = {name: np.mean([member.model[name] for member in members], axis=0) for name in self.initial}
            for member in members:
                member.see(number, average, len(members))
        for member, earlier in zip(members, self.earlier, strict=True):
            member.earlier = earlier
        return members


class Member:
    """A script and its peer's checks.

    Attributes:
        stop: the error that has stopped its script; empty if none has.
        curve, earlier: its metrics of this job's global models from the initial one on, and of an earlier job's.
        longest: the norm and the steps of its longest update.
    """

    def __init__(self, job: Job, learner: Learner, mistake: str) -> None:
        self.setting = job.setting
        self.stop = ""
        self.is_warned = False
        self.longest = (0.0, 0)
        self._job = job
        self._right_learner = learner
        self._start_script(mistake)
        self.average = job.initial
        self.curve = [self._learner.metrics(self.average)]
        self.earlier: list[dict[str, float]] = []
        size = len(_vector(job.initial))
        statistics = np.arange(size - 2 * HIDDEN if job.setting.batch_norm else size, size)
        self._updates = UpdateWatch(VectorLayout(size, exempt=statistics, variances=statistics[HIDDEN:]))

    def _start_script(self, mistake: str) -> None:
        begin_anew("")
        self._mistake = mistake
        self._learner = learner = copy.deepcopy(self._right_learner)
        what, _, factor = mistake.partition(" x ")
        learner.inputs *= int(factor) if what == "inputs" else 1
        learner.rate *= int(factor) if what == "learning rate" else 1
        learner.decay = 0.5 if mistake == "weight decay 0.5" else 0.0
        if mistake == "shifted labels":
            learner.shift_labels()
        self.model = copy.deepcopy(self._job.initial) | {"body": np.full(4, mistake == "pretrained body", np.float32)}
        self._weights = ArrayWeights(self.model, ())
        self._terms: Any = SimpleNamespace(
            charter=self._job.charter, shapes=self._weights.shapes(), buffers=STATISTICS, constants=["body"]
        )
        self._watch = MistakeWatch(self._weights, self._terms, {name: name for name in self.model}, is_first_rank=True)
        self._first_update = FirstUpdate(SimpleNamespace())

    def train(self, number: int, average: Model) -> None:
        """Make a round. After a stop, the corrected script makes it again; an honest one is let through."""
        if error := self._round(number, average):
            self.stop = self.stop or error
            self._start_script("")
            self._round(number, average)
            begin_anew("")
        norm = _distance(average, self.model)
        self.longest = max(self.longest, (norm, self._learner.steps))
        if norm > self._job.clip_norm:
            for name in PARAMETERS:
                self.model[name] += (self._job.clip_norm / norm - 1) * (self.model[name] - average[name])
        more_steps = self._learner.steps if self.setting.epochs else 1
        self._updates.note_update(number, _vector(average), _vector(self.model), more_steps)

    def _round(self, number: int, average: Model) -> str | None:
        """Train, and return why the update is not sent."""
        request = Train(number, _tensors(average | {"body": np.zeros(4, np.float32)}))
        self._weights.write(request.tensors)
        with warnings.catch_warnings(record=True, action="always") as caught:
            try:
                self._watch.note_request(request, is_global=True)
                if self._mistake == "replaced array":
                    self._learner.train(self.model | {"bias": self.model["bias"].copy()})
                elif self._mistake != "no training":
                    self._learner.train(self.model)
                answer = TrainAnswer(None, self._weights.read(list(average)), steps=self._learner.steps)
                self._watch.note_trained(request, answer)
                self._first_update.check(self._terms, request, answer)
            except ScriptStopped as error:
                return str(error)
        self.is_warned |= bool(caught)
        return update_fault(request, answer, self._job.charter, PARAMETERS)

    def see(self, number: int, average: Model, members: int) -> None:
        self.is_warned |= bool(self._updates.warning_for(number, _vector(average), 1 / members, members - 1))
        self.average = average
        self.curve.append(self._learner.metrics(self.average))

    def history(self, group: str, *, is_honest: bool) -> History:
        return History("classes", group, is_honest, self.earlier, self.curve)


def milliseconds() -> float:
    """Return the CPU time of a peer's checks in a round of 11 million weights."""
    start, sent, average = np.random.default_rng(0).random((3, 11_000_000), np.float32)
    before, after = (_tensors({str(i): part for i, part in enumerate(np.split(each, 50))}) for each in (start, sent))
    watch = UpdateWatch(VectorLayout(len(start)))
    charter = charter_of(2)
    began = time.process_time()
    update_fault(Train(0, before), TrainAnswer(None, after), charter, list(before))
    watch.note_update(0, start, sent, more_steps=1)
    watch.warning_for(0, average, 1 / 3, 2)
    return round(1000 * (time.process_time() - began), 1)


def _tensors(model: Model) -> dict[str, RawTensor]:
    return {name: RawTensor.of(values) for name, values in model.items()}


def _vector(model: Model) -> np.ndarray:
    return np.concatenate([model[name].ravel() for name in (*PARAMETERS, *STATISTICS) if name in model])


def _distance(one: Model, other: Model) -> float:
    return float(np.sqrt(sum(np.square(one[name] - other[name]).sum() for name in PARAMETERS)))


if __name__ == "__main__":
    main()
