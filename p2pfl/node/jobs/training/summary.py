"""Lists the facts that a member reads before it approves a training. They never depend on anybody's data."""

import json
from collections.abc import Iterator

from p2pfl.core.charter import Charter
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.terms.series import parameters_text
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.gossip.contribution import min_survivors
from p2pfl.gossip.halving import is_halved
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.starting_point import carried_digest
from p2pfl.node.disk.charter_file import code_files
from p2pfl.node.jobs.carried_script import script_facts
from p2pfl.node.jobs.kind import Fact, Job, Summary
from p2pfl.node.jobs.training.contributions.terms import contribution_facts
from p2pfl.node.jobs.training.footprint import footprint_text
from p2pfl.node.jobs.training.job_hints import hint_facts
from p2pfl.node.jobs.training.job_inputs import input_facts
from p2pfl.node.jobs.training.star_price import star_price
from p2pfl.node.jobs.training.summary_shared import monitor_facts, shared_facts
from p2pfl.node.jobs.training.traffic import files_text, traffic_text
from p2pfl.node.jobs.training.verdict import has_several_groups, is_unbounded, judge_training, missing_bound

_CODE_HASHES = "others learn hashes of your script and its local modules, unless you pass compare_code=False"
_PART_OF_TOTALS = "your part of each shared total, with secure aggregation"
MAX_NAMED = 40
"""The most columns that are named. `p2pfl jobs JOB --json` has all terms."""


def summarize(job: Job[Charter]) -> Summary:
    """Return the facts, joined under the keys that programs read."""
    facts = list(training_facts(job))
    return Summary(*("; ".join(fact.text for fact in facts if fact.key == key) for key in Summary._fields))


def training_facts(job: Job[Charter]) -> Iterator[Fact]:
    """Yield the facts, for the fewest members with which the job can run."""
    charter = job.charter
    yield Fact("reads", "it reads", _reads(charter))
    if charter.is_evaluation:
        yield Fact("sends", "it sends", f"{_PART_OF_TOTALS}; no update, because nothing is trained")
        yield from _traffic(job)
        yield Fact("others_learn", "others learn", "the model that is evaluated")
        if charter.evaluation_noise is not None:
            yield Fact("noise", "noise", _noise(charter, has_persons=job.person is not None))
    else:
        yield from _disclosures(job)
    yield from shared_facts(charter)
    yield from input_facts(job)
    yield from hint_facts(charter)
    yield from _code(job)
    yield from _parameters(charter)
    yield Fact("members", "who takes part", job.who())
    if not charter.is_evaluation:
        yield from _course(charter)
    yield from contribution_facts(charter)


def training_title(charter: Charter) -> str:
    """Return the title of a training whose proposer gives none."""
    if charter.is_evaluation:
        return "evaluate a model"
    table = charter.task.table
    return f"train {charter.task.source}" if table is None else f"predict {table.target.column}"


def _parameters(charter: Charter) -> Iterator[Fact]:
    if charter.parameters:
        yield Fact("code", "parameters", parameters_text(charter.parameters), is_prominent=True)
        effect = "p2pfl cannot judge what these values do in your script, or what they make it reveal"
        yield Fact("code", "their effect", effect, is_prominent=True)
    if charter.series is not None:
        place = f"job {charter.series.number} of {charter.series.size}, which run one after the other"
        yield Fact("members", "series", place, is_prominent=True)
    if charter.sums_need_all:
        yield Fact("members", "absence", "each round needs all members, so that no two sums differ by one member")


def _disclosures(job: Job[Charter]) -> Iterator[Fact]:
    charter = job.charter
    judgment = judge_training(charter)
    yield Fact("sends", "it sends", _sends(charter, judgment))
    yield from _traffic(job)
    if footprint := footprint_text(charter):
        yield Fact("sends", "resources", footprint)
    if charter.shared is not None and charter.shared.opens_totals:
        yield Fact("sends", "it also sends", _PART_OF_TOTALS)
    if (most := charter.averaging.samples_max) is not None:
        yield Fact("sends", "weight", f"your update is weighted by your number of training examples, at most {most}")
    if is_halved(charter):
        shown = (
            "in each round, all members learn whether your update suits the ranges of the last average; colluding "
            "members can aim that at one tensor"
        )
        yield Fact("others_learn", "16 bits", shown, is_prominent=True)
    if charter.shares_moments:
        shown = (
            "the sums also have the shape of Adam's second moments, which shows rough frequencies of classes and "
            "tokens; sums with and without you can show your own, and so can a sum in which only you use Adam"
        )
        yield Fact("others_learn", "Adam", shown)
    of_stars = star_price(charter)
    for label, text in (*_of_updates(charter), *of_stars.items(), *_beside_updates(charter, judgment)):
        yield Fact("others_learn", label, text, is_prominent=label in of_stars)
    yield Fact("noise", "" if charter.privacy is None else "noise", _noise(charter, has_persons=job.person is not None))


def _traffic(job: Job[Charter]) -> Iterator[Fact]:
    of_rounds = "" if job.charter.is_evaluation else traffic_text(job.charter)
    if text := "; ".join(filter(None, (of_rounds, files_text(job.charter, job.files)))):
        yield Fact("sends", "traffic", text)


def _course(charter: Charter) -> Iterator[Fact]:
    """Yield what decides the resulting model."""
    if charter.deadlines.training is None:
        late = "without deadlines.training, members that train slower than the others fall out of rounds"
        yield Fact("members", "slow members", late)
    if charter.averaging.bits != 32:
        lossy = "this job's averaging.bits can lose small updates; ask for a proposal from p2pfl 0.7.0 or later"
        yield Fact("code", "", lossy, is_prominent=True)
    yield from monitor_facts(charter)
    if is_unbounded(charter):
        yield Fact("code", "", missing_bound(charter))
        return
    if charter.training.clip_norm:
        limit = (
            "training.clip_norm stops mistakes, but not a malicious member, who can ruin the model within that bound"
        )
        yield Fact("code", "poisoning", limit)
    if uncovered := missing_bound(charter):
        yield Fact("code", "buffers", uncovered, is_prominent=True)


def _reads(charter: Charter) -> str:
    if charter.script is not None:
        return "whatever its script reads: your data, and any other file that you may read"
    if code_files(charter):
        return "whatever its code reads: your dataset, and any other file that your peer may read"
    return _task_reads(charter)


def _task_reads(charter: Charter) -> str:
    task = charter.task
    if charter.is_script:
        return "the data that the training script loads"
    if task.source != "tabular" or task.table is None:
        return f"the examples of the built-in task {task.source}"
    names = list(task.table.columns)
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return f"all rows of your table: {', '.join(names[:MAX_NAMED])}{more}, to predict {task.table.target.column}"


def _sends(charter: Charter, judgment: Judgment) -> str:
    if charter.averaging.masks == "on":
        how = "with secure aggregation"
    elif charter.example_budget is None:  # A member reports its loss only if no noise protects single rows.
        how = "WITHOUT SECURE AGGREGATION, and your mean loss"
    else:
        how = "WITHOUT SECURE AGGREGATION"
    update = f"your update of a model of {charter.model.parameters} parameters {how}, in up to {charter.rounds} rounds"
    if code_files(charter) or charter.script is not None:
        return f"{update}; its code can send anything else"
    return f"{update}; no rows" if judgment.verdict is Verdict.BOUNDED else update


def _beside_updates(charter: Charter, judgment: Judgment) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each further thing that the others learn."""
    averaging = charter.averaging
    if averaging.masks == "on" and averaging.weights == "samples" and averaging.alpha_min < AveragingTerms().alpha_min:
        yield "", "but each of them nearly your own update, if you have most of the examples"
    if judgment.verdict is not Verdict.BOUNDED:
        yield "", "some rows, which they can reconstruct from that, above all if they are malicious"
    whom = "each group" if has_several_groups(charter) else "all members"
    if charter.task.all_member_rounds:  # Before training, one sum finds the means and deviations that scale columns.
        yield "scaling", f"others learn each number column's mean and deviation over {whom}"
    if of_script := what_script_losses_show(charter):
        mean, *own = of_script
        yield "mean loss", f"others learn {mean}"
        yield "your loss", "; ".join(own)
    elif charter.training.loss_patience is not None:  # Early stopping needs the loss.
        yield "mean loss", f"others learn the held-out loss over {whom}"
    if averaging.weights == "samples":  # Members are weighted by their rows, exactly or in a few classes of size.
        size = "your number of rows" if averaging.weight_classes is None else "roughly how many rows you have"
        is_in_verdict = any(each.setting == "averaging.weight_classes" for each in judgment.weaker)
        yield "" if is_in_verdict else "your size", f"others learn {size}"
    if averaging.defense == "norm-check":
        yield "norm check", "others learn random projections of your update"
    if judgment.weaker:
        yield "", f"WEAKER settings: {', '.join(each.setting for each in judgment.weaker)}"


def what_script_losses_show(charter: Charter) -> list[str]:
    """Return what the others learn from early stopping among scripts; nothing for any other training."""
    if not charter.is_script or charter.training.loss_patience is None:
        return []
    is_divided = has_several_groups(charter) or charter.averaging.combine_groups
    whom = "all members and over each group" if is_divided else "all members"
    if charter.averaging.masks == "on":
        own = "colluders can subtract their losses from it, and a round that you miss hints at yours"
    else:
        own = "without secure aggregation, your own validation loss"
    return [
        f"each round's mean validation loss over {whom}",
        own,
        "noise that your script adds does not cover that loss",
    ]


def _of_updates(charter: Charter) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each thing that the others learn of the members' updates."""
    averaging = charter.averaging
    fewest = min_survivors(charter)  # the fewest members that an average may have
    if averaging.masks == "off":
        yield "others learn", "the model, and your own update of each round"
        return
    own_update = (
        f"from this job alone, others learn your own update only if {averaging.colluders + 1} or more of them collude"
    )
    is_divided = has_several_groups(charter)
    if is_divided and averaging.regroup == "never":  # A group that stays the same in all rounds is a cohort.
        yield "others learn", f"the model, and each round's average over your cohort of {fewest} or more"
        yield "collusion", f"{own_update}, or if members of your cohort are absent"
        return
    yield "others learn", f"the model, and each round's average over {fewest} or more members"
    # Averages over different sets of members can be compared, which isolates one member's part over time.
    if "leak" in star_price(charter):  # That clause says so, and more.
        return
    if is_divided or averaging.is_graph:
        yield "your update", "over many rounds, others get an estimate of your own update"
    else:
        yield "collusion", own_update


def _noise(charter: Charter, *, has_persons: bool) -> str:
    """Return the budgets of differential privacy that the training keeps."""
    unit = "each person" if has_persons else "each row"
    budgets = {"your data as a whole": charter.budget, unit: charter.example_budget}
    bounds = []
    for protected, budget in budgets.items():
        if budget is not None:
            bounds.append(f"epsilon {budget.epsilon:g} at delta {budget.delta:g} for {protected}")
    return "; ".join(bounds) or "none: nothing bounds what the averages show of one row"


def _code(job: Job[Charter]) -> Iterator[Fact]:
    task = job.charter.task
    has_own_algorithm = job.charter.training.traits.is_own
    if job.charter.is_script:
        own = "your own script, which calls p2pfl.join"
        if not has_own_algorithm:
            own += f"; you run no code from {job.proposer}"
        yield from script_facts(job) if job.charter.script else [Fact("code", "code", own, is_prominent=True)]
        yield Fact("others_learn", "code check", _CODE_HASHES)
    elif task.source in BUILT_IN and has_own_algorithm:
        yield Fact("reads", "it trains on", _task_reads(job.charter))
    elif task.source in BUILT_IN:
        yield Fact("code", "code", f"only p2pfl's own, with the built-in task {task.source}")
    else:
        path = job.files / task.source.rpartition(":")[0]
        yield Fact("code", "code", f"{job.proposer}'s file runs with your rights and your key")
        yield Fact("code", "its file", f"read it first: {path} (SHA-256 {task.sha256})")
        # The file of a pretrained model can contain further files, such as its configuration.
        if digest := carried_digest(job.files / job.charter.model.file):
            yield Fact("code", "model files", f"the initial model brings files that configure it (SHA-256 {digest})")
    if base := job.charter.model.base:
        own = f"your script loads the frozen base itself (SHA-256 {base})"
        check = "before you approve, compare yours with p2pfl run SCRIPT --config FOLDER --alone"
        yield Fact("code", "base", f"{own}; {check}", is_prominent=True)
    yield from _algorithm(job)
    if job.continues is not None:
        yield Fact("code", "initial model", f"it begins with the model of job {job.continues[:8]}")


def _algorithm(job: Job[Charter]) -> Iterator[Fact]:
    training = job.charter.training
    for name, sha256 in training.files.items():
        runs = f"{job.proposer}'s file runs with your rights and your key"
        yield Fact("code", "algorithm", f"{training.algorithm} sees your unmasked model; {runs}", is_prominent=True)
        yield Fact("code", "its file", f"read it first: {job.files / name} (SHA-256 {sha256})")
    if not training.files and training.rounds:
        name = "fedavg" if training.traits.is_fedavg else training.algorithm
        yield Fact("code", "algorithm", name, is_prominent=job.charter.is_script)
    if training.options:
        yield Fact("code", "its options", json.dumps(training.options))
