"""Writes the six lines that a member reads before it approves a training. They never depend on anybody's data."""

from p2pfl.core.charter import Charter
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.verdict import Judgment, Verdict
from p2pfl.gossip.contribution import min_survivors
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.starting_point import carried_digest
from p2pfl.node.jobs.kind import Job, Summary
from p2pfl.node.jobs.training.star_price import star_price
from p2pfl.node.jobs.training.summary_shared import monitor_clauses, shared_lists, shared_risks
from p2pfl.node.jobs.training.verdict import has_several_groups, is_unbounded, judge_training, missing_bound

SCRIPT = "script"
"""The built-in task under which each member trains with a script of its own."""
_CODE_HASHES = "hashes of your script and its local modules, unless it gives compare_code=False"
MAX_NAMED = 40
"""The most columns that are named. `p2pfl jobs JOB --json` has all terms."""


def summarize(job: Job[Charter]) -> Summary:
    """Return the six lines, for the fewest members with which the job can run."""
    charter = job.charter
    if charter.is_evaluation:
        return _of_evaluation(job)
    judgment = judge_training(charter)
    sends = _sends(charter, judgment)
    if (most := charter.averaging.samples_max) is not None:
        sends += f"; your update is weighted by your number of training examples, at most {most}"
    if charter.shared is not None and charter.shared.opens_totals:
        sends += "; your part of each shared total, with secure aggregation"
    learns = _learns(charter, judgment)
    code = "; ".join(
        filter(None, (_code(job), *monitor_clauses(charter), _limit_of_clipping(charter), missing_bound(charter)))
    )
    noise = "; ".join([_noise(charter, has_persons=job.person is not None), *shared_risks(charter)])
    return Summary(_reads(charter), sends, learns, noise, code, _members(job))


def _of_evaluation(job: Job[Charter]) -> Summary:
    charter = job.charter
    sends = "your part of each shared total, with secure aggregation; no update, because nothing is trained"
    learns = "; ".join(["the model that is evaluated", _CODE_HASHES, *shared_lists(charter)])
    return Summary(_reads(charter), sends, learns, "; ".join(shared_risks(charter)), _code(job), job.who())


def _limit_of_clipping(charter: Charter) -> str:
    if not charter.training.clip_norm or is_unbounded(charter):
        return ""
    return "training.clip_norm stops mistakes, but not a malicious member, who can ruin the model within that bound"


def _members(job: Job[Charter]) -> str:
    if job.charter.deadlines.training is None:
        return f"{job.who()}; without deadlines.training, members that train slower than the others fall out of rounds"
    return job.who()


def _reads(charter: Charter) -> str:
    task = charter.task
    if task.source not in BUILT_IN:  # The source is FILE.py:CLASS, the proposer's code.
        return "whatever its code reads: your dataset, and any other file that your peer may read"
    if task.source == SCRIPT:
        return "what a script of your own reads"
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
    if charter.task.source not in BUILT_IN:
        return f"{update}; its code can send anything else"
    return f"{update}; no rows" if judgment.verdict is Verdict.BOUNDED else update


def _learns(charter: Charter, judgment: Judgment) -> str:
    averaging = charter.averaging
    parts = _of_updates(charter)
    if averaging.masks == "on" and averaging.weights == "samples" and averaging.alpha_min < AveragingTerms().alpha_min:
        parts.append("but each of them nearly your own update, if you have most of the examples")
    if judgment.verdict is not Verdict.BOUNDED:
        parts.append("some rows, which they can reconstruct from that, above all if they are malicious")
    whom = "each group" if has_several_groups(charter) else "all members"
    if charter.task.all_member_rounds:  # Before training, one sum finds the means and deviations that scale columns.
        parts.append(f"each number column's mean and deviation over {whom}")
    if of_script := what_script_losses_show(charter):
        parts.extend(of_script)
    elif charter.training.loss_patience is not None:  # Early stopping needs the loss.
        parts.append(f"the held-out loss over {whom}")
    if averaging.weights == "samples":  # Members are weighted by their rows, exactly or in a few classes of size.
        parts.append("your number of rows" if averaging.weight_classes is None else "roughly how many rows you have")
    if averaging.defense == "norm-check":
        parts.append("random projections of your update")
    if charter.task.source == SCRIPT:
        parts.append(_CODE_HASHES)
    parts += shared_lists(charter)
    if judgment.weaker:
        parts.append(f"WEAKER settings: {', '.join(each.setting for each in judgment.weaker)}")
    return "; ".join(parts)


def what_script_losses_show(charter: Charter) -> list[str]:
    """Return what the others learn from early stopping among scripts; nothing for any other training."""
    if charter.task.source != SCRIPT or charter.training.loss_patience is None:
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


def _of_updates(charter: Charter) -> list[str]:
    """Return what the others learn of the members' updates."""
    averaging = charter.averaging
    fewest = min_survivors(charter)  # the fewest members that an average may have
    if averaging.masks == "off":
        return ["the model, and your own update of each round"]
    averages = f"the model, and each round's average over {fewest} or more members"
    own_update = f"your own update only if {averaging.colluders + 1} or more of them collude"
    is_divided = has_several_groups(charter)
    if is_divided and averaging.regroup == "never":  # A group that stays the same in all rounds is a cohort.
        cohort = f"the model, and each round's average over your cohort of {fewest} or more"
        return [cohort, f"{own_update}, or if members of your cohort are absent"]
    # Averages over different sets of members can be compared, which isolates one member's part over time.
    has_overlapping_sums = is_divided or averaging.topology != "groups"
    if has_overlapping_sums:
        return [averages, "over many rounds, an estimate of your own update", *star_price(charter)]
    return [averages, own_update]


def _noise(charter: Charter, *, has_persons: bool) -> str:
    """Return the budgets of differential privacy that the training keeps."""
    unit = "each person" if has_persons else "each row"
    budgets = {"your data as a whole": charter.budget, unit: charter.example_budget}
    bounds = []
    for protected, budget in budgets.items():
        if budget is not None:
            bounds.append(f"epsilon {budget.epsilon:g} at delta {budget.delta:g} for {protected}")
    return "; ".join(bounds) or "none: nothing bounds what the averages show of one row"


def _code(job: Job[Charter]) -> str:
    task = job.charter.task
    about_model = "" if job.continues is None else f"; it begins with the model of job {job.continues[:8]}"
    if task.source == SCRIPT:
        return f"a script of your own, which calls p2pfl.join; no code of {job.proposer}{about_model}"
    if task.source in BUILT_IN:
        return f"only p2pfl's own, with the built-in task {task.source}{about_model}"
    path = job.files / task.source.rpartition(":")[0]
    warning = f"{job.proposer}'s file runs with your rights and your key"
    # The file of a pretrained model can contain further files, such as its configuration.
    if configuration := carried_digest(job.files / job.charter.model.file):
        about_model += f"; the initial model brings files that configure it (SHA-256 {configuration})"
    return f"{warning}; read it first: {path} (SHA-256 {task.sha256}){about_model}"
