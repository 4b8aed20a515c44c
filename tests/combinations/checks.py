"""What it means that a job has ended right. Each check yields the faults that it finds."""

import json
import re
from functools import cached_property
from itertools import pairwise

import numpy as np
import torch
from safetensors.numpy import load_file

from p2pfl.node.disk.mistakes_file import read_mistakes
from tests.combinations.job import PROPOSER, UNLUCKY, lines_of
from tests.combinations.problem import CLASSES, NORM_MOMENTUM, ROWS, START, metrics_of, plain, rows_of
from tests.combinations.reference import Turn, replay

_OF_ABSENCE = r"this member missed [12] of|[12] of \d+ rounds had no average|was canceled \(site-2: absent"
_OF_EVENT = {
    "missed": _OF_ABSENCE,
    "late": _OF_ABSENCE,
    "death": r"\(site-2: |training: site-2 in|update of site-2 was missing|rounds had no average|no evaluation gave",
    "split": r"while this peer cannot reach",
    "idle": rf"{_OF_ABSENCE}|site-2 did not train|was missing in|the model has not changed in round 3",
}
"""The warnings that an event may bring."""


def _model_in(path):
    tensors = torch.load(path) if path.suffix == ".pt" else load_file(path)
    return np.column_stack([tensors["weight"].tolist(), tensors["bias"].tolist()])


def site_of(name):
    return int(name.removeprefix("site-"))


class Outcome:
    """The files of a job that has ended."""

    def __init__(self, job):
        self.job, self.row = job, job.row
        self.names = [name for name in job.folders if name != UNLUCKY or "death" not in job.row]
        self.exports = {name: self.export(name) for name in self.names}
        self.careful = [name for name in self.names if job.saving(name) == "careful"]

    def export(self, name, *options):
        return _model_in(self.exported_file(name, *options))

    def exported_file(self, name, *options):
        path = self.job.folders[name] / f"export{''.join(options)}.safetensors"
        if "own-statistics" in self.row and "--own-statistics" not in options:
            options = (*options, "--averaged-statistics")
        ended = self.job.p2pfl("export", name, path, *options)
        if "the result has gap" in ended.error:  # That made-up metric can end worse than it began.
            ended = self.job.p2pfl("export", name, path, *options, "--unfinished")
        assert ended.code == 0, ended.error
        return path

    def lacks_best(self, name):
        options = ("--averaged-statistics",) if "own-statistics" in self.row else ()
        ended = self.job.p2pfl("export", name, self.job.folders[name] / "best.safetensors", "--best", *options)
        return "no round has improved on the untrained model" in ended.error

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
        return lacking <= ({UNLUCKY} if self.row.is_away else self._late_after_split)

    @cached_property
    def _late_after_split(self):
        """The sites whose last link returned after `deadlines.reconnect`, as dials come at random times."""
        names = self.names if "split" in self.row else []
        return {name for name in names if any(line["outcome"] == "late" for line in self.job.trace(name, "round"))}

    def has_own_momentum(self, name):
        """Return whether `step()` loads the start of an outer optimizer that has missed averages."""
        return name == UNLUCKY and self.row.is_away and self.row.outer_step is not plain and not self.gets_averages

    @property
    def gets_averages(self):
        """Whether the loop shows where its training begins, so that the outer step can wait."""
        return "while" not in self.row or "dp-sgd" in self.row

    @cached_property
    def replayed(self):
        weights = np.minimum(self.counts, max(ROWS)) if "weighted" in self.row else np.ones(self.row.sites)
        return replay(self.row, self.rounds, weights)

    @property
    def tolerance(self):
        # An outer step also lengthens the rounding errors of short words, which are random.
        has_outer_step = "spectral" in self.row or self.row.outer_step is not plain
        return self.row.tolerance * (2 if has_outer_step and "32bit" not in self.row else 1)

    @cached_property
    def rounds(self):
        """For each round, the `Turn` of each site that was there."""
        turns = [dict(self._turns(name)) for name in self.job.folders]
        count = 1 + max(map(max, turns))
        return [{site: own[round] for site, own in enumerate(turns) if round in own} for round in range(count)]

    def _turns(self, name):
        passes = {}
        for begun, ended in pairwise(self.job.journal(name, "begin", "trained")):
            if ended["event"] == "trained":  # A pass that a restarted script repeats does not count.
                passes.setdefault(begun["epoch"], begun | {"gradients": ended["gradients"], "model": ended["start"]})
        noises = {line["round"]: line["noise"] for line in lines_of(self.job.folders[name] / "uploads.jsonl")}
        lines = [line for line in self.job.trace(name, "round") if not line["settling"]]
        # A peer may end a round without its slow script, and count those steps in the next, which then has no pass.
        with_pass = {each["round"] for each in passes.values()}
        counted = [line["round"] for line in lines if line["steps"]]
        trained = {round if round in with_pass else round - 1 for round in counted}
        if "patience" not in self.row:  # Steps that end between two rounds are kept, but no line counts them.
            trained |= {line["round"] for line in lines if line["outcome"] == "late" and line["round"] + 1 in trained}
        for line in lines:
            own = [each for each in passes.values() if each["round"] == line["round"] and line["round"] in trained]
            members = [*line["heard"], name] if line["outcome"] == "full" else line["heard"]
            noise = np.array(noises.get(line["round"]) or np.zeros(START.size))
            turn = Turn(
                line["outcome"],
                tuple(sorted(map(site_of, members))),
                start=np.array(own[0]["model"]) if own else None,
                gradients=[np.array(gradient) for each in own for gradient in each["gradients"]],
                noise=np.column_stack([noise[CLASSES:].reshape(CLASSES, -1), noise[:CLASSES]]),
            )
            yield line["round"], turn

    @cached_property
    def counts(self):
        """Each site's number of rows, which has noise under DP-SGD."""
        if "dp-sgd" not in self.row:
            return ROWS
        return [int((self.job.run_folder(name) / "state/count").read_text()) for name in self.job.folders]


def one_model(outcome):
    for name, exported in outcome.exports.items():
        if not np.array_equal(outcome.shared(exported), outcome.shared(outcome.exports[PROPOSER])):
            yield f"{name} exports another model than {PROPOSER}"
        if name in outcome.careful and not np.array_equal(outcome.files(name).get("last.pt"), exported):
            yield f"the last file of {name} is not its export"


def statistics_are_own(outcome):
    """The plain exports have equal statistics. A site's files have a moving average over its own inputs alone."""
    if "own-statistics" not in outcome.row:
        return
    key = "norm.running_mean"
    plain_means = [load_file(outcome.exported_file(name))[key] for name in outcome.names]
    if not all(np.array_equal(each, plain_means[0]) for each in plain_means):
        yield "the plain exports have different statistics"
    for name in outcome.careful:
        means = {path.name: torch.load(path)[key].numpy() for path in outcome.job.folders[name].glob("*.pt")}
        means["the export"] = load_file(outcome.exported_file(name, "--own-statistics"))[key]
        if not np.array_equal(means["last.pt"], means["the export"]):
            yield f"the last file of {name} is not its export --own-statistics"
        after_passes = np.outer(1 - (1 - NORM_MOMENTUM) ** np.arange(1, 50), rows_of(site_of(name))[0].mean(0))
        # A late site begins with the average's statistics, whose share then fades. In the average, it is over 0.1.
        tolerance = 0.06 if name == UNLUCKY and "late" in outcome.row else 1e-5
        for file, mean in means.items():
            if np.abs(after_passes - mean).max(1).min() > tolerance:
                yield f"{file} of {name} has other statistics than that site's own"


def best_is_global(outcome):
    # With `monitor`, a death before a graph's join leaves no evaluation.
    has_best = "last" in outcome.row or "death" not in outcome.row or outcome.row.is_one_group
    for name in outcome.names:
        if "patience" in outcome.row and outcome.lacks_best(name):
            continue  # That row's made-up metric can be best for the untrained model.
        if has_best and not outcome.is_global(outcome.export(name, "--best")):
            yield f"export --best of {name} is no global model"
    for name in outcome.careful:
        if "no-step" not in outcome.row and not outcome.is_global(outcome.files(name)["best.pt"]):
            yield f"the best file of {name} is no global model"


def step_tells_the_truth(outcome):
    for name in outcome.names:
        for line in outcome.job.journal(name, "step"):
            is_global = outcome.is_global(line["model"])
            # An idle site still holds the global model in the middle of a round.
            may_not_know = outcome.has_own_momentum(name) or (name == UNLUCKY and "idle" in outcome.row)
            if line["is_global"] != is_global and (line["is_global"] or not may_not_know):
                yield f"step() of {name} returns {line['is_global']} in epoch {line['epoch']}"


def step_leaves_the_average(outcome):
    """What a script validates and saves is an average of the reference, without the outer step."""
    averages = np.array([outcome.shared(each) for of_sites in outcome.replayed[1] for each in of_sites])
    for name in outcome.names if outcome.gets_averages else ():
        for line in outcome.job.journal(name, "step"):
            error = np.abs(averages - outcome.shared(line["model"])).max((1, 2)).min()
            if line["is_global"] and not error <= outcome.tolerance:
                yield f"step() of {name} leaves a model {error:.2g} away from any average in epoch {line['epoch']}"


def last_pass_has_the_last_number(outcome):
    row = outcome.row
    # Only a loop over `federation` with `step()` gets a last pass after an early stop, or a spent privacy budget.
    if ("while" in row or "no-step" in row) and ("patience" in row or _pays_twice(row)):
        return
    for name in outcome.names:
        last = outcome.job.journal(name, "begin", "step")[-1]["epoch"]
        if last + 1 != {"epochs": 2 * row.rounds, "parts": 2}.get(row.values["loop"], row.rounds):
            yield f"the last pass of {name} has the number {last}"


def _pays_twice(row):
    """With a single neighbor, a site that was away may go through the missed rounds, and so repeat one."""
    return "dp-sgd" in row and ("restart" in row or "reboot" in row or ("missed" in row and "hub" in row))


def _forgets_best(row):
    """Only two of the script's loops have `best` in `keep`."""
    return row.values["event"] in ("restart", "reboot", "missed") and row.values["loop"] not in ("step", "epochs")


def _has_short_group(row):
    """Two sites that are drawn into a group with the dead one cannot make a sum, and catch up later."""
    return "groups" in row and "death" in row


def event_has_its_effect(outcome):
    """Only a site that was away misses rounds, and it is back in the last."""
    for name in outcome.names:
        was_away = outcome.row.is_away and name == UNLUCKY
        trained = [line for line in outcome.job.trace(name, "round") if line["steps"]]
        # With a single neighbor, it goes through the missed rounds by itself.
        rounds = {line["round"] for line in trained if line["outcome"] == "full" or not was_away}
        if (len(rounds) <= max(rounds)) != was_away and not _has_short_group(outcome.row):
            yield f"{name} has trained in the rounds {sorted(rounds)}"
    if "patience" in outcome.row and "death" not in outcome.row and max(rounds) == outcome.row.rounds - 1:
        yield "the job has not stopped early"
    if len(last := outcome.rounds[-1][0].members) != len(outcome.names):
        yield f"the last average has the sites {last}"
    lost = [turns for turns in outcome.rounds if all(turn.outcome != "full" for turn in turns.values())]
    if "split" in outcome.row and len(lost) > 2:
        yield f"the split has cost {len(lost)} rounds"


def sums_have_three_updates(outcome):
    """Only the noise of member-level DP hides an update beside an idle site."""
    for round, turns in enumerate(outcome.rounds if "idle" in outcome.row and "member-dp" not in outcome.row else ()):
        for members in {turn.members for turn in turns.values() if turn.outcome == "full"}:
            trained = [site for site in members if site not in turns or turns[site].gradients]
            if len(trained) < 3:
                yield f"round {round} has summed the updates of only the sites {trained}"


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
        if pattern := _OF_EVENT.get(outcome.row.values["event"]):
            warnings = {warning for warning in warnings if not re.search(pattern, warning)}
        if _has_short_group(outcome.row):
            warnings = {each for each in warnings if not re.search("member missed|was missing|under half", each)}
        if "fedavgm" in outcome.row or "diloco" in outcome.row:  # Rounds have two steps, each with a momentum.
            warnings = {warning for warning in warnings if "adds to the momentum of" not in warning}
        if "fit" in outcome.row:  # The script allows that.
            warnings = {warning for warning in warnings if "the columns have another order" not in warning}
        if name == UNLUCKY and _forgets_best(outcome.row):
            warnings = {warning for warning in warnings if "this restart has reset loss," not in warning}
        if name == UNLUCKY and _pays_twice(outcome.row):
            warnings = {warning for warning in warnings if "after a restart count twice" not in warning}
        if "last" not in outcome.row:  # A site's own `gap` is often best in another round than that of all.
            warnings = {each for each in warnings if not re.search("rejects this model|the result has gap", each)}
            # That made-up metric does differ that much between sites.
            warnings = {warning for warning in warnings if "is far behind; its gap is" not in warning}
        files = {} if name in outcome.careful else outcome.files(name)
        wrong = [file for file, model in files.items() if not outcome.is_global(model)]
        if not wrong and not any(np.array_equal(model, outcome.exports[name]) for model in files.values()):
            wrong = list(files)
        due = {warning for warning in warnings if any(file in warning for file in wrong)}
        if wrong and not due:
            yield f"{name} is not warned of {wrong}"
        yield from (f"{name} is warned: {warning}" for warning in sorted(warnings - due))


def learns(outcome):
    before = np.mean([metrics_of(START, site)["loss"] for site in map(site_of, outcome.names)])
    after = np.mean([metrics_of(model, site_of(name))["loss"] for name, model in outcome.exports.items()])
    if after > 0.9 * before:
        yield f"the loss has gone from {before:.3f} to {after:.3f}"


def equals_the_reference(outcome):
    """Each round of each site begins with the reference's model, and the job ends with it."""
    row = outcome.row
    starts, averages = outcome.replayed
    tolerance = outcome.tolerance
    for round, turns in enumerate(outcome.rounds):
        for site, turn in turns.items():
            error = 0 if turn.start is None else np.abs(turn.start - starts[round, site]).max()
            if not error <= tolerance:
                yield f"site-{site} begins round {round} with a weight that differs by {error:.2g}"
                return
    expected = averages[-1]
    # An evaluation needs all members, so the trace says which have taken place. Without the last, none counts.
    if "last" not in row and "death" not in row:
        evaluated = [line["rounds"] for line in outcome.job.trace(PROPOSER, "shared")]
        expected = min(averages[evaluated], key=_total_gap)
    for name, exported in outcome.exports.items():
        error = np.abs(exported - expected[site_of(name)]).max()
        if not error <= tolerance:
            yield f"{name} exports a weight that differs by {error:.2g}"


def noise_is_as_planned(outcome):
    """The reference shows that these draws, and no others, are in the model."""
    if "exact" in outcome.row:
        return
    draws = [draw for turns in outcome.rounds for site, turn in turns.items() for draw in _draws(outcome, site, turn)]
    deviation = np.sqrt(np.square(draws).mean())
    if not abs(deviation - 1) < 5 / np.sqrt(2 * np.size(draws)):  # five standard errors
        yield f"the noise has {deviation:.2f} times the planned size"
    if "dp-sgd" in outcome.row and np.triu(np.corrcoef(draws), 1).max() > 0.99:  # The other kind is seeded here.
        yield "the same noise is used twice"


def _draws(outcome, site, turn):
    """Return the vectors of noise in a turn, in units of the planned deviation."""
    if "member-dp" in outcome.row:
        return [turn.noise.ravel()] if turn.outcome == "full" else []
    terms = json.loads((outcome.job.run_folder(PROPOSER).parent / "files/terms.json").read_text())["terms"]
    planned = terms["privacy"]["examples"]
    deviation = planned["noise"] * planned["clip"] / max(planned["rate"] * outcome.counts[site], 256)
    # Each example's gradient sums to 0 over the classes, also if it is clipped. So only noise remains.
    return [gradient.sum(0) / np.sqrt(CLASSES) / deviation for gradient in turn.gradients]


def _total_gap(models):
    return sum(
        metrics["gap"] * metrics["examples"] for metrics in map(metrics_of, models, range(len(models)), strict=False)
    )


CHECKS = (
    one_model,
    statistics_are_own,
    best_is_global,
    step_tells_the_truth,
    step_leaves_the_average,
    last_pass_has_the_last_number,
    event_has_its_effect,
    sums_have_three_updates,
    masked,
    halved,
    warnings_are_right,
    learns,
    equals_the_reference,
    noise_is_as_planned,
)
