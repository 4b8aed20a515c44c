"""Whether a member is told of its script's mistake by the end of round 2, and how many honest members are warned.

    python benchmarks/script_mistakes.py      # about three minutes

Members train in numpy and average exactly, without peers. The detectors are those of scripts and peers. Honest jobs get
the `clip_norm` of a trial on their first member's rows, where `--like` would take it. Mistaken jobs have none.
A member knows its own steps, as with torch and Keras.
All members have the same code; tests/node/jobs/test_script_checks.py covers its comparison.

The 144 honest jobs of 6 rounds combine IID data, label skew and feature shift; 100 to 30,000 rows; equal steps and
epochs; new and pretrained models; SGD and Adam; with and without batch norm.

7 of their 480 members are warned of a mistake. All read that their held-out loss has risen, which is true; five are in
jobs of whole epochs with 30,000, 100 and 100 rows. The count leaves out 12 members with an average beyond their norm
bound, which peers also report, and 67 notes that the model gained little or nothing.

Without batch norm, large inputs often leave an update's norm ordinary, and with Adam always did. In the missed jobs,
another member's loss after two rounds was at most 1.31 times that without the mistake.
"""

import argparse
import copy
import itertools
import tempfile
import time
import warnings
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import numpy as np
from harness.calibration import report
from learning.numpy_members import HIDDEN, STATISTICS, STEPS, Learner, Model, Setting, initial_model

import p2pfl
from p2pfl.core.charter import Charter
from p2pfl.core.machine import Trained
from p2pfl.core.trace import Evaluated
from p2pfl.core.vector_layout import VectorLayout
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.own_steps import OwnSteps
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.jobs.training.improvement import no_improvement, note_loss
from p2pfl.node.jobs.training.script.messages import Train, TrainAnswer
from p2pfl.node.jobs.training.script.update_fault import update_fault
from p2pfl.node.jobs.training.update_watch import UpdateWatch
from p2pfl.script.arrays.weights import ArrayWeights
from p2pfl.script.mistake_watch import MistakeWatch
from p2pfl.script.mistakes.end_check import EndCheck
from p2pfl.trial.results import CLIP_MARGIN, is_clipping_safe

SIZES = ((100, 100, 100), (1000, 300, 3000, 1000), (30_000, 100, 100))
PARAMETERS = ["first", "bias", "second"]
OF_UPDATE = ("update was", "shrank the weights", "refused the update", "this member's running statistics")
MISTAKES = {
    "inputs x 16": OF_UPDATE,
    "inputs x 255": OF_UPDATE,
    "learning rate x 100": OF_UPDATE,
    "learning rate x 1000": OF_UPDATE,
    "best checkpoint": ("local weights",),
    "replaced array": ("but not bias",),
    "pretrained body": ("frozen or constant body",),
    "break": ("left the loop",),
    "no training": ("shrinks the others' update",),
    "weight decay 0.5": OF_UPDATE,
}
"""Each with the words by which it counts as named."""
HONEST_SHARE = 1 / 50


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--every", type=int, default=1, help="take only one in so many settings")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    random = np.random.default_rng(arguments.seed)
    np.seterr(all="ignore")
    choices = itertools.product(("iid", "label skew", "feature shift"), SIZES, *[(False, True)] * 4)
    settings = [Setting(str(random.choice(["digits", "synthetic"])), *each) for each in choices][:: arguments.every]

    honest = [member for setting in settings for member in honest_job(setting, arguments.rounds, random)]
    warned = [member for member in honest if member.told]
    for member in warned:
        print(f"warned: {member.setting}: {member.told[0][:110]}")
    notes = sum(member.has_note for member in honest)
    print(f"honest members: {len(warned)} of {len(honest)} warned; {notes} read a note that the model gained little")
    only_far = sum(member.had_far_averages and not member.told for member in honest)
    print(f"another {only_far} had an average beyond their norm bound, which their peers report")
    share = len(warned) / len(honest)
    targets = {"honest members warned": {"value": share, "target": HONEST_SHARE, "met": share <= HONEST_SHARE}}
    figures = {"honest members": len(honest), "notes": notes, "ms per round of 11 million weights": milliseconds()}

    alike = [setting._replace(sizes=(600, 600, 600)) for setting in settings if setting.sizes == SIZES[0]]
    for mistake, words in MISTAKES.items():
        missed: Counter[str] = Counter()
        jobs = alike if words is OF_UPDATE else alike[::5]  # The other detectors hardly depend on the training.
        harm = 1.0
        for setting in jobs:
            learners = [Learner(setting, rows, random) for rows in setting.sizes]
            initial = initial_model(setting, random)
            mistaken, other, _ = run_job(setting, initial, copy.deepcopy(learners), rounds=2, mistake=mistake)
            if not any(word in line for word in words for line in mistaken.told):
                missed[_kind_of(setting)] += 1
                harm = max(harm, other.losses[-1] / run_job(setting, initial, learners, rounds=2)[1].losses[-1])
        named = len(jobs) - missed.total()
        print(
            f"{mistake}: named in {named} of {len(jobs)} jobs",
            *(f"missed {n} with {kind}" for kind, n in missed.items()),
            sep="; ",
        )
        if missed:
            print(f"  there, another member's loss was at most {harm:.2f} times that without the mistake")
        targets[f"named: {mistake}"] = {"value": named, "target": len(jobs), "met": not missed}
    report("script_mistakes", figures, targets)


def _kind_of(setting: Setting) -> str:
    optimizer = "Adam" if setting.adam else "SGD"
    layers = "batch norm" if setting.batch_norm else "no batch norm"
    return f"{optimizer}, {layers}, {'epochs' if setting.epochs else 'equal steps'}"


@cache
def charter_of(rounds: int) -> Charter:
    """Return the default terms of a script's job, but for the algorithm: members take a plain mean here."""
    with tempfile.TemporaryDirectory() as folder:
        start = Path(folder, "start.safetensors")
        p2pfl.save_model({"weight": np.zeros(1)}, start)
        terms = {"training": {"rounds": rounds, "local_steps": STEPS, "algorithm": "fedavg"}}
        return draft_charter(Path(folder, "draft"), "members", "script", terms, start=start)


def honest_job(setting: Setting, rounds: int, random: np.random.Generator) -> list["Member"]:
    """Run a trial, and then its job."""
    initial = initial_model(setting, random)
    learners = [Learner(setting, rows, random) for rows in setting.sizes]
    clip_norm = np.inf
    if not setting.epochs:
        copies = run_job(setting, initial, learners[0].partitions(len(learners)), rounds)
        losses = np.mean([each.losses for each in copies], axis=0)
        curve = {0: {"loss": losses[0]}, rounds: {"loss": losses[-1]}}
        if is_clipping_safe(charter_of(rounds), [SimpleNamespace(drawn_steps={STEPS})], curve):
            clip_norm = CLIP_MARGIN * max(each.longest for each in copies)
    return run_job(setting, initial, learners, rounds, clip_norm=clip_norm)


def run_job(
    setting: Setting, initial: Model, learners: list[Learner], rounds: int, mistake: str = "", clip_norm: float = np.inf
) -> list["Member"]:
    """Train, and return the members. The first makes the mistake."""
    members = [Member(setting, initial, each, rounds, mistake if each is learners[0] else "") for each in learners]
    average = initial
    for number in range(rounds):
        if not all(member.train(number, average, clip_norm) for member in members):
            break
        before = average
        average = {name: np.mean([member.model[name] for member in members], axis=0) for name in initial}
        for member in members:
            member.check_bound(number, before, average)
            warning = member.updates.warning_for(number, _vector(average), 1 / len(members), len(members) - 1)
            member.told += [warning] if warning else []
    else:
        for member in members:
            member.finish(initial, average)
    for member in members:
        member.script.leave(has_failed=True)
    return members


class Member:
    """A script and its peer's checks. `told` has the warnings and errors, and `longest` the norm of its updates."""

    def __init__(self, setting: Setting, initial: Model, learner: Learner, rounds: int, mistake: str) -> None:
        self.setting = setting
        self.told: list[str] = []
        self.has_note = False
        self.had_far_averages = False
        self.longest = 0.0
        self._learner = learner
        self._mistake = mistake
        self._charter = charter_of(rounds)
        what, _, factor = mistake.partition(" x ")
        learner.inputs *= int(factor) if what == "inputs" else 1
        learner.rate *= int(factor) if what == "learning rate" else 1
        learner.decay = 0.5 if mistake == "weight decay 0.5" else 0.0
        self.losses = [learner.loss(initial)]

        self.model = copy.deepcopy(initial) | {"body": np.full(4, mistake == "pretrained body", np.float32)}
        self._weights = ArrayWeights(self.model, ())
        terms = SimpleNamespace(
            charter=self._charter, shapes=self._weights.shapes(), buffers=STATISTICS, constants=["body"]
        )
        self.script = MistakeWatch(self._weights, terms, {name: name for name in self.model}, is_first_rank=True)
        self._end_check = self.script.end_check = EndCheck(self._weights, PARAMETERS, checks_files=False)
        size = len(_vector(initial))
        statistics = np.arange(size - 2 * HIDDEN if setting.batch_norm else size, size)
        parameters = sum(initial[name].size for name in PARAMETERS)
        self._steps = OwnSteps(NormBound.by_own_steps(self._charter, parameters), _vector(initial))
        self.updates = UpdateWatch(VectorLayout(size, exempt=statistics, variances=statistics[HIDDEN:]))

    def train(self, number: int, average: Model, clip_norm: float) -> bool:
        """Make a round; return whether the script goes on."""
        request = Train(number, _tensors(average | {"body": np.zeros(4, np.float32)}))
        with self._listening():
            self._weights.write(request.tensors)
            self.script.note_request(request, is_global=True)
            if self._mistake == "break":
                self.script.leave(has_failed=False)
                return False
            if self._mistake == "replaced array":
                self._learner.train(self.model | {"bias": self.model["bias"].copy()})
            elif self._mistake != "no training":
                self._learner.train(self.model)
            self._checkpoint = copy.deepcopy(self.model)
            answer = TrainAnswer(None, self._weights.read(list(average)))
            self.script.note_trained(request, answer)
        if fault := update_fault(request, answer, self._charter, PARAMETERS):
            self.told.append(fault)
            return False
        norm = _distance(average, self.model)
        self.longest = max(self.longest, norm)
        if norm > clip_norm:
            self.told.append(f"clipped by the factor {norm / clip_norm:.2f}")
            for name in PARAMETERS:
                self.model[name] += (clip_norm / norm - 1) * (self.model[name] - average[name])
        more_steps = self._learner.steps if self.setting.epochs else 1
        self.updates.note_update(number, _vector(average), _vector(self.model), more_steps)
        return True

    def check_bound(self, number: int, before: Model, average: Model) -> None:
        """Compare an average with the norm bound that a peer derives from its own updates."""
        self._steps.note(Trained(number, _vector(self.model), None, STEPS), _vector(before))
        if (bound := self._steps.bound) is not None:
            radii_away = _distance(before, average) / bound.radius(1)
            self._steps.note_average(radii_away)
            self.had_far_averages |= radii_away > 1

    def finish(self, initial: Model, last: Model) -> None:
        """End the loop and the job."""
        with self._listening():
            self._weights.write(_tensors(last))
            self.script.end_loop(SimpleNamespace(initial_model=lambda: _tensors(initial)), _tensors(last))
            if self._mistake == "best checkpoint":
                self.model.update(self._checkpoint)
            self.script.leave(has_failed=False)
            self._end_check.run()
        self.losses.append(self._learner.loss(last))
        if self._mistake:
            return
        with tempfile.TemporaryDirectory() as run:
            for rounds, loss in zip((0, self._charter.rounds), self.losses, strict=True):
                note_loss(Path(run), self._charter, Evaluated(rounds, {"loss": loss}))
            remark = no_improvement(Path(run), had_far_averages=self.had_far_averages)
        if remark is not None and remark.is_warning:
            self.told.append(remark.text)
        self.has_note = remark is not None and not remark.is_warning

    @contextmanager
    def _listening(self) -> Iterator[None]:
        with warnings.catch_warnings(record=True, action="always") as caught:
            yield
        self.told += [str(each.message) for each in caught]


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
