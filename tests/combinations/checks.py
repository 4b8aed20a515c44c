"""What it means that a job has ended right. Each check yields the faults that it finds."""

import re
from functools import cached_property

import numpy as np
import torch
from safetensors.numpy import load_file

from p2pfl.node.disk.mistakes_file import read_mistakes
from tests.combinations.job import PROPOSER, UNLUCKY, lines_of
from tests.combinations.problem import START, fedavg, metrics_of, plain

_OF_ABSENCE = r"this member missed [12] of|[12] of \d+ rounds had no average|was canceled \(site-2: absent"


def _model_in(path):
    tensors = torch.load(path) if path.suffix == ".pt" else load_file(path)
    return np.column_stack([tensors["weight"].tolist(), tensors["bias"].tolist()])


class Outcome:
    """The files of a job that has ended."""

    def __init__(self, job):
        self.job, self.row, self.names = job, job.row, list(job.folders)
        self.exports = {name: self.export(name) for name in self.names}
        self.careful = [name for name in self.names if job.saving(name) == "careful"]

    def export(self, name, *options):
        path = self.job.folders[name] / f"export{''.join(options)}.safetensors"
        ended = self.job.p2pfl("export", name, path, *options)
        assert ended.code == 0, ended.error
        return _model_in(path)

    def files(self, name):
        return {path.name: _model_in(path) for path in self.job.folders[name].glob("*.pt")}

    def shared(self, model):
        return np.array(model, np.float32)[:, : -1 if self.row.has_own_bias else None]

    @cached_property
    def _held(self):
        journals = {name: self.job.journal(name, "evaluate", "begin", "step", "end") for name in self.names}
        return {name: np.array([self.shared(line["model"]) for line in lines]) for name, lines in journals.items()}

    def is_global(self, model):
        """Return whether all members have held a model, apart from one that was away. This asks nothing of p2pfl."""
        distances = {name: abs(held - self.shared(model)).max((1, 2)).min() for name, held in self._held.items()}
        lacking = {name for name, distance in distances.items() if distance > 1e-4}
        return lacking <= ({UNLUCKY} if self.row.is_away else set())

    def has_own_momentum(self, name):
        """Return whether a member's outer optimizer has missed averages. No reference says how it is to go on."""
        return name == UNLUCKY and self.row.is_away and self.row.outer_step is not plain

    @cached_property
    def attendance(self):
        """The sites in each of the proposer's averages."""
        rounds = [line for line in self.job.trace(PROPOSER, "round") if line["steps"] and line["heard"]]
        return [sorted(self.names.index(name) for name in {PROPOSER, *line["heard"]}) for line in rounds]


def one_model(outcome):
    for name, exported in outcome.exports.items():
        if not np.array_equal(outcome.shared(exported), outcome.shared(outcome.exports[PROPOSER])):
            yield f"{name} exports another model than {PROPOSER}"
        if name in outcome.careful and not np.array_equal(outcome.files(name).get("last.pt"), exported):
            yield f"the last file of {name} is not its export"


def best_is_global(outcome):
    for name in outcome.names:
        if not outcome.is_global(outcome.export(name, "--best")):
            yield f"export --best of {name} is no global model"
    for name in outcome.careful:
        if "no-step" not in outcome.row and not outcome.is_global(outcome.files(name)["best.pt"]):
            yield f"the best file of {name} is no global model"


def step_tells_the_truth(outcome):
    for name in outcome.names:
        for line in outcome.job.journal(name, "step"):
            is_global = outcome.is_global(line["model"])
            if line["is_global"] != is_global and (line["is_global"] or not outcome.has_own_momentum(name)):
                yield f"step() of {name} returns {line['is_global']} in epoch {line['epoch']}"


def last_pass_has_the_last_number(outcome):
    row = outcome.row
    # Only a loop over `federation` with `step()` gets a last pass after an early stop, or a spent privacy budget.
    if ("while" in row or "no-step" in row) and ("patience" in row or _pays_twice(row)):
        return
    for name in outcome.names:
        last = outcome.job.journal(name, "begin")[-1]["epoch"]
        if last != (2 if "epochs" in row else 1) * row.rounds - 1:
            yield f"the last pass of {name} has the number {last}"


def _pays_twice(row):
    return "dp-sgd" in row and ("restart" in row or "reboot" in row)


def event_has_its_effect(outcome):
    """Only a site that was away misses rounds, and it is back in the last."""
    for name in outcome.names:
        was_away = outcome.row.is_away and name == UNLUCKY
        trained = [line for line in outcome.job.trace(name, "round") if line["steps"]]
        # With a single neighbor, it goes through the missed rounds by itself.
        rounds = {line["round"] for line in trained if line["outcome"] == "full" or not was_away}
        if (len(rounds) <= max(rounds)) != was_away:
            yield f"{name} has trained in the rounds {sorted(rounds)}"
    if "patience" in outcome.row and max(rounds) == outcome.row.rounds - 1:
        yield "the job has not stopped early"
    if len(outcome.attendance[-1]) < outcome.row.sites:
        yield f"the last average has only the sites {outcome.attendance[-1]}"


def masked(outcome):
    """Random words seldom read as floats of a weight's size: 16 in a row do so with a probability below 1e-14."""
    for name in outcome.names:
        uploads = lines_of(outcome.job.folders[name] / "uploads.jsonl")
        if not uploads:
            yield f"no upload of {name} was seen"
        for upload in uploads:
            payload = bytes.fromhex(upload["payload"])
            exponents = np.frombuffer(payload, "<u4", len(payload) // 4) >> 23 & 0xFF
            if b"\1" * 16 in ((exponents > 100) & (exponents < 133)).tobytes():
                yield f"{name} has sent a vector without masks in round {upload['round']}"


def halved(outcome):
    """Rounds have 16 bits where the manual says so, and no value is clipped."""
    row = outcome.row
    rounds = outcome.job.trace(PROPOSER, "round")
    count = sum(line["halved"] for line in rounds)
    if bool(count) != (row.is_one_group and not any(name in row for name in ("32bit", "member-dp", "file"))):
        yield f"{count} rounds had 16 bits"
    if any(line["clipped"] for line in rounds):
        yield "a value was clipped"


def warnings_are_right(outcome):
    """A script is warned if, and only if, a file has other weights than global ones, or none has the result."""
    job = outcome.job
    for name in outcome.names:
        warnings = {str(mistake) for mistake in read_mistakes(job.run_folder(name))}
        warnings |= set(re.findall(r"(?i)warning: (.*)", job.printed(name)))
        warnings |= {line["reason"] for line in job.trace(name, "finished") if line["reason"]}
        if outcome.row.is_away:
            warnings = {warning for warning in warnings if not re.search(_OF_ABSENCE, warning)}
        if name == UNLUCKY and _pays_twice(outcome.row):
            warnings = {warning for warning in warnings if "after a restart count twice" not in warning}
        files = {} if name in outcome.careful else outcome.files(name)
        wrong = [file for file, model in files.items() if not outcome.is_global(model)]
        if not wrong and not any(np.array_equal(model, outcome.exports[name]) for model in files.values()):
            wrong = list(files)
        due = {warning for warning in warnings if any(file in warning for file in wrong)}
        if wrong and not due:
            yield f"{name} is not warned of {wrong}"
        yield from (f"{name} is warned: {warning}" for warning in sorted(warnings - due))


def learns(outcome):
    before = np.mean([metrics_of(START, site)["loss"] for site in range(outcome.row.sites)])
    after = np.mean([metrics_of(model, site)["loss"] for site, model in enumerate(outcome.exports.values())])
    if after > 0.9 * before:
        yield f"the loss has gone from {before:.3f} to {after:.3f}"


def equals_fedavg(outcome):
    row = outcome.row
    if not row.is_one_group or "exact" not in row:
        return
    begun = outcome.job.journal(UNLUCKY, "begin") if outcome.has_own_momentum(UNLUCKY) else []
    history = fedavg(
        row.sites,
        outcome.attendance,
        is_weighted="weighted" in row,
        outer_step=row.outer_step,
        gain=row.gain,
        has_own_bias=row.has_own_bias,
        given_starts={(line["round"], outcome.names.index(UNLUCKY)): line["model"] for line in reversed(begun)},
    )
    expected = history[-1]
    if "last" not in row:  # An evaluation needs all members, so the trace says which have taken place.
        evaluated = [line["rounds"] for line in outcome.job.trace(PROPOSER, "shared")]
        expected = min(history[evaluated], key=_total_gap)
    error = np.abs(np.array(list(outcome.exports.values())) - expected).max()
    if not error <= row.tolerance:
        yield f"a weight differs by {error:.2g} from that of FedAvg with the sites {outcome.attendance}"


def _total_gap(models):
    return sum(metrics["gap"] * metrics["examples"] for metrics in map(metrics_of, models, range(len(models))))


CHECKS = (
    one_model,
    best_is_global,
    step_tells_the_truth,
    last_pass_has_the_last_number,
    event_has_its_effect,
    masked,
    halved,
    warnings_are_right,
    learns,
    equals_fedavg,
)
