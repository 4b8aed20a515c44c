"""Limits how many scores for each person a partner gives in vertical trainings, over all jobs on one data set.

In such a training, the *label holder* has the column to predict, and each *partner* has further columns about the same
people. Each step of a scorecard gives the label holder one *score* for each person, computed from the partner's
columns. Every score shows more of these columns, so beyond `USUAL_STEPS` the partner must consent.

`kind.py` calls `verify_consent` before an approval. The protocol calls `before_scores` before the first score leaves.
The counts are files in the jobs' folders, so they outlast a restart.
"""

import json
from pathlib import Path

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.node.disk.store import has_record, replace_durably
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.vertical.terms import USUAL_STEPS, VerticalCharter

STEPS = "steps.json"
"""The file in which a partner notes, before it gives scores, who gets them and how many for each person."""
STEPS_ALLOWED = "steps-allowed"
"""This file exists once an attempt has passed the check against other jobs, so that scores may have left."""
STARTS = "starts.json"
"""The file that counts how often this member has begun to grow the job's joint trees."""
MAX_STARTS = 4
"""The most starts of joint trees. They round at random, so each start shows other questions and other scores."""


def counted_scores(job: OwnJob[VerticalCharter]) -> int:
    """Return how many scores for each person this member gives in a job, of those that `USUAL_STEPS` limits."""
    terms = job.charter.vertical
    if terms.action != "train" or job.member == terms.holder:
        return 0
    if not terms.has_trees:
        return terms.steps
    if "trees" in job.options.consent:
        # The label holder may then see in which leaf each person is. That shows more than scores, so none is counted.
        return 0
    return 1  # The leaves stay secret, and all trees together give one score.


def verify_consent(job: OwnJob[VerticalCharter]) -> None:
    """Check that a partner has consented to more scores than a usual scorecard gives, if it would give them."""
    terms = job.charter.vertical
    scores = counted_scores(job)
    if not scores or "more-steps" in job.options.consent:
        return
    # All jobs on this data set count. Otherwise the label holder would get further scores by proposing again.
    earlier = [each for each in job.earlier() if each.datasets.get(job.member) == job.dataset.name]
    for each in earlier:
        if each.kind == job.kind and each.is_forgotten and terms.holder in each.datasets:
            raise InvalidConfig(
                f"the record of job {each.id[:8]} is missing, so nobody can tell how many scores {terms.holder} has "
                "for each person already; restore its folder from a backup, or add --consent more-steps"
            )
    files = [each.folder / STEPS for each in earlier]
    given = sum(json.loads(file.read_bytes()).get(terms.holder, 0) for file in files if has_record(file))
    if given + scores > USUAL_STEPS:
        raise InvalidConfig(
            f"{terms.holder} would have {given + scores} scores for each person ({given} from earlier jobs), and "
            f"each beyond {USUAL_STEPS} shows more of your columns; to allow that, add --consent more-steps"
        )


def before_scores(job: OwnJob[VerticalCharter]) -> None:
    """Count on the disk what an attempt is about to show, and raise if that is too much."""
    if job.charter.vertical.has_trees:
        _count_start(job.folder / STARTS)
    if counted_scores(job):
        _count_steps(job)


def _count_start(file: Path) -> None:
    starts = json.loads(file.read_bytes()) if has_record(file) else 0
    if starts >= MAX_STARTS:
        raise RoundFailed(f"the trees have started {MAX_STARTS} times, and each start shows more; propose the job anew")
    replace_durably(file, [json.dumps(starts + 1).encode()])


def _count_steps(job: OwnJob[VerticalCharter]) -> None:
    """Note this job's scores before the first leaves, and then check. So two jobs at once cannot both pass."""
    terms = job.charter.vertical
    if (job.folder / STEPS_ALLOWED).exists():  # A second attempt has the same rows, and does not count again.
        return
    replace_durably(job.folder / STEPS, [json.dumps({terms.holder: counted_scores(job)}).encode()])
    try:
        verify_consent(job)
    except InvalidConfig:
        (job.folder / STEPS).unlink()
        raise
    replace_durably(job.folder / STEPS_ALLOWED, [])
