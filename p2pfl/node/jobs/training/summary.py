"""The six lines about a training, from its terms alone."""

from p2pfl.core.charter import Charter
from p2pfl.gossip.contribution import min_survivors
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.node.jobs.kind import Job, Summary

SCRIPT = "script"
MAX_NAMED = 40
"""The most columns that are named. `p2pfl jobs JOB --json` has all terms."""


def summarize(job: Job[Charter]) -> Summary:
    """Return the six lines, for the fewest members with which the job can run."""
    charter = job.charter
    return Summary(_reads(charter), _sends(charter), _learns(charter), _noise(charter), _code(job), job.who())


def _reads(charter: Charter) -> str:
    task = charter.task
    if task.source not in BUILT_IN:
        return "whatever its code reads: your data set, and any other file that your peer may read"
    if task.source == SCRIPT:
        return "what a script of your own reads"
    if task.source != "tabular" or task.table is None:
        return f"the examples of the built-in task {task.source}"
    names = list(task.table.columns)
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return f"all rows of your table: {', '.join(names[:MAX_NAMED])}{more}, to predict {task.table.target.column}"


def _sends(charter: Charter) -> str:
    how = "under masks" if charter.averaging.masks == "on" else "WITHOUT MASKS"
    loss = "" if charter.example_budget is not None or charter.averaging.masks == "on" else ", and your mean loss"
    rows = "; no rows" if charter.task.source in BUILT_IN else "; its code can send anything else"
    model = f"a model of {charter.model.parameters} numbers"
    return f"your update of {model} {how}{loss}, in up to {charter.rounds} rounds{rows}"


def _learns(charter: Charter) -> str:
    averaging = charter.averaging
    if averaging.masks == "off":
        parts = ["the model, and your own update of each round, from which rows can be rebuilt"]
    else:
        fewest = min_survivors(charter)
        parts = [f"the model, and each round's average over {fewest} or more members"]
        parts.append(f"your own update only if {averaging.colluders + 1} or more of them cooperate")
    if charter.task.all_member_rounds:
        parts.append("each number column's mean and deviation over all members")
    if charter.training.patience is not None:
        parts.append("the held-out loss over all members")
    if averaging.weights == "samples":
        parts.append("your number of rows" if averaging.weight_classes is None else "roughly how many rows you have")
    if averaging.defense == "norm-check":
        parts.append("random projections of your update")
    return "; ".join(parts)


def _noise(charter: Charter) -> str:
    budgets = (("your data as a whole", charter.budget), ("each row", charter.example_budget))
    found = [
        f"epsilon {each.epsilon:g} at delta {each.delta:g} for {what}" for what, each in budgets if each is not None
    ]
    return "; ".join(found) or "none: a model without noise can tell whether a row was in the data"


def _code(job: Job[Charter]) -> str:
    task = job.charter.task
    start = "" if job.continues is None else f"; it begins with the model of job {job.continues[:8]}"
    if task.source == SCRIPT:
        return f"a script of your own, which calls p2pfl.join; no code of {job.proposer}{start}"
    if task.source in BUILT_IN:
        return f"only p2pfl's own, with the built-in task {task.source}{start}"
    path = job.files / task.source.rpartition(":")[0]
    warning = f"{job.proposer}'s file runs with your rights and your key"
    return f"{warning}; read it first: {path} (SHA-256 {task.sha256}){start}"
