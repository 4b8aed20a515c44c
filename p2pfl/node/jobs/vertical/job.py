"""The kind of job `vertical`. The standing peer imports this file, so all that is large is imported when it is used."""

# ruff: noqa: PLC0415

import hashlib
import json
import math
import os
from collections.abc import Collection
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.causes import Cause, caused_by
from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.core.settings import merged, validate
from p2pfl.core.text import elapsed_text
from p2pfl.core.verdict import Judgment
from p2pfl.node.disk.home import Dataset
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.jobs.kind import Checked, Job, JobFailed, Kind, OwnJob, Request, Result, Runtime, Summary, Values
from p2pfl.node.network.transport import StreamHandler
from p2pfl.vertical import summary
from p2pfl.vertical.terms import (
    MAX_IDS,
    USUAL_STEPS,
    Choices,
    VerticalCharter,
    VerticalTerms,
    too_few_ids,
    usual_tags,
    with_picked_columns,
)
from p2pfl.vertical.verdict import judge_vertical

if TYPE_CHECKING:
    from p2pfl.node.jobs.vertical.result import VerticalResult
    from p2pfl.vertical.people import People

STEPS = "steps.json"
"""In a partner's folder of a job from the moment at which it may give scores: to whom, and how many for a person."""
STEPS_ALLOWED = "steps-allowed"
"""Beside it once an attempt has passed the check against other jobs, so that scores may have left."""
STARTS = "starts.json"
"""How often this member has begun to grow the job's joint trees."""
MAX_STARTS = 4
"""Of joint trees. They round at random, so each start shows other questions and other scores."""
FEW_COLUMNS_FOR_TREES = 2
"""Of so many columns of a partner, four scores of each person explained 98 % in `benchmarks/leaks.py`."""
VALUED = "valued"
"""In a partner's folder of a job from the moment at which it may give information values. Cleaning leaves it."""
ROOM_FOR_IDS = 1.1
"""The label holder's table may grow by this factor between the proposal and the start."""
NOTABLE_SECONDS = 60
"""An approver is told how long matching takes, if it is longer."""
TRANSFER_TAG_SECONDS = 5e-6
"""About what matching by oblivious transfers takes for each id of either side."""
PAILLIER_BITS_IN_A_SECOND = 9600
"""One encryption with a key of this size would take a second. The time grows with the cube of the size."""
Own = OwnJob[VerticalCharter]


class VerticalKind(Kind[VerticalCharter]):
    """Counting, matching, valuing, training and transfer on different columns. See `Kind` for the methods."""

    charter_type = VerticalCharter
    options = Choices

    def draft(self, request: Request) -> tuple[str, Values]:
        """Make the proposer the label holder, and leave it room for a tenth more ids than it has."""
        from p2pfl.vertical.persons import with_person

        defaults = {"holder": request.home.config.name, "id_parts": max(1, len(request.options.id))}
        terms = validate(VerticalTerms, {"most_ids": MAX_IDS, **defaults, **request.values}, "the job")
        read_once = cache(partial(_people, request.dataset, terms, request.options, is_holder=True))
        if "most_ids" not in request.values:
            terms = terms.model_copy(update={"most_ids": _most_ids_for(len(read_once().ids))})
        tags = terms.tags or _usual_tags(request, terms, len(read_once().ids))
        # The curve is left unsaid, so that release 0.2 can read the terms.
        terms = terms.model_copy(update={"tags": None if tags == "curve" else tags})
        if terms.has_transfer_tags:
            for member in request.maybe_0_2:
                request.tell(f"{member} may run p2pfl 0.2, and must upgrade before it can approve --tags transfers")
        if terms.has_trees:
            terms = terms.model_copy(update={"needs_p2pfl_0_3": True})
            for member in request.maybe_0_2:
                request.tell(f"{member} may run p2pfl 0.2, and must upgrade before it can approve trees")
        if terms.id_parts > 1 or request.options.person:
            terms = with_person(terms, read_once(), request.options.person)
        return summary.title(terms), {"vertical": terms.model_dump(mode="json", exclude_none=True)}

    def draft_again(self, request: Request, earlier: Job[VerticalCharter]) -> tuple[str, Values]:
        """Keep all terms but the limit on ids, which follows from the table as it is now."""
        drafted_anew = {"most_ids", "needs_p2pfl_0_3"}
        before = earlier.charter.vertical.model_dump(mode="json", exclude_none=True, exclude=drafted_anew)
        return self.draft(replace(request, values=merged({"tags": "curve", **before}, request.values)))

    def charter(self, values: Values, proposer: str, conditions: Any) -> VerticalCharter:
        """Refuse terms in which the proposer gives another member the role of the label holder."""
        charter = super().charter(values, proposer, conditions)
        if charter.vertical.holder != proposer:
            raise InvalidConfig("the job's terms: only the label holder proposes a vertical job")
        return charter

    def name_of(self, charter: VerticalCharter) -> str:  # noqa: ARG002
        """Return `vertical`."""
        return "vertical"

    def judge(self, charter: VerticalCharter, min_members: int) -> Judgment:  # noqa: ARG002
        """Return the verdict."""
        return judge_vertical(charter.vertical)

    def summary(self, job: Job[VerticalCharter]) -> Summary:
        """Say what each side learns."""
        return Summary(*summary.lines(job.charter.vertical, job.min_members), job.who())

    def check(self, job: Own) -> Checked:
        """Read the table as the job will, and ask for the consent that the job needs."""
        from p2pfl.crypto.homomorphic import paillier
        from p2pfl.vertical.persons import person_notes

        terms = job.charter.vertical
        is_holder = job.member == terms.holder
        if job.min_members < len(job.charter.members):
            raise InvalidConfig(
                "a vertical job needs all who are invited; choose them with --member, without a minimum"
            )
        _verify_release(terms)
        terms.verify_partners(job.charter.names())
        if terms.scheme == "paillier":
            paillier.library()  # Raises if the extra is not installed.
        _verify_consent(job)
        people = _own_people(job)
        if is_holder and (fault := too_few_ids(terms, len(people.ids))):
            raise InvalidConfig(fault)
        notes = [f"{len(people.ids):,} ids ({people.shape})", *people.notes, *person_notes(terms, people)]
        columns = ", ".join(people.columns) or "no column of this member"
        if terms.action == "value":
            notes.append(f"{terms.holder} learns the name and the information value of: {columns}")
        elif terms.has_target:
            notes.append(f"the model may use: {columns}")
        notes += [*_notes_on_leaves(job), *_notes_on_time(job, len(people.ids))]
        warnings = [
            *_warnings_on_earlier_values(job),
            *_warnings_on_few_columns(job, len(people.columns)),
            *_warnings_on_many_people(job, len(people.ids)),
        ]
        return Checked(tuple(notes), tuple(warnings))

    def consents(self, job: Own) -> tuple[str, ...] | None:
        """Return a partner's, for trees on shares. Release 0.2 can verify the passports of other jobs, without them."""
        terms = job.charter.vertical
        if not terms.needs_p2pfl_0_3 or job.member == terms.holder:
            return None
        return tuple(sorted(set(job.options.consent)))

    def can_finish(self, job: Own, remaining: Collection[str]) -> bool:
        """Each step needs all members. Who has kept its outcome already has a result."""
        from p2pfl.node.jobs.vertical.files import kept_run

        return super().can_finish(job, remaining) or kept_run(job.folder) is not None

    def run(self, job: Own, runtime: Runtime) -> Result:
        """Run the member's script. Each attempt draws all its secrets from the operating system."""
        from p2pfl.crypto.suite import suite
        from p2pfl.gossip.vertical.machine import INCARNATION_BYTES, ScriptMachine
        from p2pfl.gossip.vertical.script import Script, computed
        from p2pfl.node.jobs.machine_job import run_machine
        from p2pfl.node.jobs.vertical import files
        from p2pfl.node.jobs.vertical.curve_workers import CurveWorkers, allowed_cores
        from p2pfl.vertical.protocol import Outcome, script
        from p2pfl.vertical.side import Side

        charter = job.charter
        terms = charter.vertical
        partners = tuple(sorted(set(charter.names()) - {terms.holder}))
        side = Side(terms, job.member, partners, suite(charter.security.suite), os.urandom, charter.hash())
        cores = allowed_cores(job.home.config.cores)
        workers = CurveWorkers(cores)
        side = replace(side, before_scores=partial(_before_scores, job), multiplier=workers)
        read_once = cache(partial(_own_people, job))

        def keep(outcome: Outcome | None) -> None:
            if outcome is None:  # An attempt begins, and only sizes have left so far.
                files.pin_rows(job.folder, read_once())
                if terms.action == "value" and not side.is_holder:
                    replace_durably(job.folder / VALUED, [])
            files.keep(job.folder, read_once(), outcome)

        def attempt() -> Script[object]:
            _verify_release(terms)  # This member may have approved before it was upgraded.
            people = yield from computed(read_once, text="reading the table")
            return (yield from script(side, people, keep))

        others = {PeerId(each.peer_id): each.name for each in charter.members if each.name != job.member}
        machine = ScriptMachine(
            charter.hash(), others, os.urandom(INCARNATION_BYTES), attempt, terms.patience, runtime.progress
        )
        try:
            with workers:
                run_machine(job, runtime, machine, threads=cores)
        except P2pflError as error:
            if error is not machine.error:  # It is not the protocol's, so another start may mend it.
                raise
            # After a crash at the very end, the others are done and gone, and what this member has kept is the result.
            had_finished = isinstance(error, Unreachable) and files.kept_run(job.folder) is not None
            if not had_finished:
                raise JobFailed(str(error)) from error
        return Result(hashlib.sha256(files.kept_run(job.folder) or b"").hexdigest())

    def answerer(self, job: Own, runtime: Runtime) -> StreamHandler:  # noqa: ARG002
        """Return a partner's side of joint scoring."""
        from p2pfl.node.jobs.vertical.answerer import Answerer
        from p2pfl.node.jobs.vertical.files import load_model
        from p2pfl.vertical.models import Part

        if not isinstance(part := load_model(job.folder), Part):
            raise InvalidConfig("this member has no part of a joint model, and answers no requests")
        return Answerer(job, part, _path_of(job.dataset))

    def result(self, job: Own) -> "VerticalResult":
        """Return the report, and what scores."""
        from p2pfl.node.jobs.vertical.result import VerticalResult

        return VerticalResult(job)

    def describe(self, job: Own) -> list[str]:
        """Return the report, and where the files are."""
        from p2pfl.node.jobs.vertical.answerer import lookups_today
        from p2pfl.node.jobs.vertical.files import MODEL

        result = self.result(job)
        terms = job.charter.vertical
        lines = result.report.lines()
        if result.common_file is not None:
            lines.append(f"the common ids: {result.common_file}")
        if terms.action == "train" and job.member != terms.holder:
            used = f"{lookups_today(job.folder):,} of {terms.lookups:,}"
            lines.append(
                f"{terms.holder} can score while this peer is up ({used} people today); `p2pfl refuse` ends that"
            )
        elif (job.folder / MODEL).exists():
            lines.append(f"to score: p2pfl predict FOLDER FILE --job {job.id[:8]}")
        return lines


def _most_ids_for(ids: int) -> int:
    """Return the limit to propose for a table of so many ids.

    All members of the consortium see it in the ledger, so it is rounded up to two digits, and tells no exact number.
    """
    room = math.ceil(ROOM_FOR_IDS * ids)
    unit: int = 10 ** max(len(str(room)) - 2, 0)
    return min(math.ceil(room / unit) * unit, MAX_IDS)


def _usual_tags(request: Request, terms: VerticalTerms, ids: int) -> str:
    """Return the kind of tags for a proposer with so many ids that names none."""
    tags = usual_tags(terms, ids)
    if tags == "transfers" and request.maybe_0_2:
        request.tell(
            f"{request.maybe_0_2[0]} may run p2pfl 0.2, so ids are matched on the curve; if all members have a later "
            "release, --tags transfers is faster"
        )
        return "curve"
    return tags


def _notes_on_time(job: Own, ids: int) -> list[str]:
    """Return lines on the slow parts of a job, for a member with so many ids."""
    from p2pfl.crypto.curves import curve_of

    terms = job.charter.vertical
    notes = []
    seconds_for_an_id = (
        TRANSFER_TAG_SECONDS if terms.has_transfer_tags else curve_of(job.charter.security.suite).seconds
    )
    matching_seconds = (ids + terms.most_ids) * seconds_for_an_id
    if matching_seconds > NOTABLE_SECONDS:
        notes.append(f"matching takes about {elapsed_text(matching_seconds)} of processor time")
    if terms.scheme == "paillier" and job.member == terms.holder:
        products = terms.steps if terms.action == "train" else 1
        seconds = ids * products * (terms.key_bits / PAILLIER_BITS_IN_A_SECOND) ** 3
        notes.append(f"Paillier's scheme takes about {elapsed_text(seconds)} if all people are common")
    return notes


def _path_of(dataset: Dataset) -> Path:
    if not isinstance(path := dataset.data.get("path"), str | Path):
        raise InvalidConfig(f"the data set {dataset.name} has no path; name its table in peer.toml")
    return Path(path)


@caused_by(Cause.TABLE)
def _people(dataset: Dataset, terms: VerticalTerms, choices: Choices, *, is_holder: bool) -> "People":
    from p2pfl.tables.read_options import options_of
    from p2pfl.vertical.people import read_people

    return read_people(_path_of(dataset), terms, choices, is_holder=is_holder, options=options_of(dataset.data))


def _verify_release(terms: VerticalTerms) -> None:
    """Refuse trees that their label holder would grow without shares."""
    if terms.has_trees_of_0_2:
        raise InvalidConfig(
            f"{terms.holder} proposed these trees with p2pfl 0.2, which shows nearly the whole order of each partner's "
            "column; all members must upgrade, and then the job must be proposed anew"
        )


def _notes_on_leaves(job: Own) -> list[str]:
    """Return what a partner's choice means for the leaves of trees."""
    terms = job.charter.vertical
    if not terms.has_trees or job.member == terms.holder:
        return []
    if "trees" in job.options.consent:
        return [f"with --consent trees, {terms.holder} may get your answers for everybody who is held out or scored"]
    return [f"without --consent trees, the leaves stay shared, and {terms.holder} gets only scores"]


def _own_people(job: Own) -> "People":
    terms = job.charter.vertical
    choices = with_picked_columns(job.options, terms, job.member)
    return _people(job.dataset, terms, choices, is_holder=job.member == terms.holder)


def _warnings_on_earlier_values(job: Own) -> list[str]:
    """Return a warning for a partner whose data set has served the label holder's information values before."""
    terms = job.charter.vertical
    if terms.action != "value" or job.member == terms.holder:
        return []
    for each in job.earlier():
        has_same_data = each.datasets.get(job.member) == job.dataset.name
        if has_same_data and terms.holder in each.datasets and (each.folder / VALUED).exists():
            return [
                f"job {each.id[:8]} has valued this data set already; if {terms.holder} has changed one id or label "
                "since, the new values can show that person, so ask why it needs them"
            ]
    return []


def _warnings_on_few_columns(job: Own, columns: int) -> list[str]:
    """Return a warning for a partner that brings so few columns that its scores give them away."""
    terms = job.charter.vertical
    if not _counted_scores(job):
        return []
    if terms.has_trees and columns <= FEW_COLUMNS_FOR_TREES:
        return [
            f"with so few columns, scores of trees show {terms.holder} nearly each person's range; bring more columns"
        ]
    # Each score is a linear equation about a person's columns. Half as many as columns leave little unknown.
    if not terms.has_trees and 2 * terms.steps > columns:
        return [
            f"{terms.steps} scores for each person show {terms.holder} nearly everything about {columns} columns; "
            "bring more columns, or ask for fewer --steps"
        ]
    return []


def _warnings_on_many_people(job: Own, people: int) -> list[str]:
    """Return a warning for a partner whose table for scoring could become too large. Nobody else hears of it.

    It is no refusal, because trees often stop early, and ask the label holder many of their questions.
    """
    from p2pfl.vertical.scoring import answers_fit_into_table

    terms = job.charter.vertical
    if not terms.has_trees or job.member == terms.holder:
        return []
    partners = len(job.charter.members) - 1
    has_open_leaves = "trees" in job.options.consent and partners == 1  # Any other partner may keep them shared.
    most_trees = terms.trees_of_a_turn(partners)
    fitting_trees = sum(
        answers_fit_into_table(people, trees * terms.depth, has_open_leaves=has_open_leaves)
        for trees in range(1, most_trees + 1)
    )
    if fitting_trees == most_trees:
        return []
    return [
        f"{people:,} people may be too many to score with these trees; bring fewer, or ask {terms.holder} for a job "
        f"with --trees {fitting_trees * partners}"
    ]


def _counted_scores(job: Own) -> int:
    """Return how many scores for each person this member gives in a job, of those that `USUAL_STEPS` limits."""
    terms = job.charter.vertical
    if terms.action != "train" or job.member == terms.holder:
        return 0
    if not terms.has_trees:
        return terms.steps
    # Open leaves show more than any number of scores, and have a consent of their own.
    return 0 if "trees" in job.options.consent else 1


def _verify_consent(job: Own) -> None:
    """Check that a partner has consented to more scores than a usual scorecard gives, if it would give them."""
    terms = job.charter.vertical
    scores = _counted_scores(job)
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
    given = sum(json.loads(file.read_bytes()).get(terms.holder, 0) for file in files if file.exists())
    if given + scores > USUAL_STEPS:
        raise InvalidConfig(
            f"{terms.holder} would have {given + scores} scores for each person ({given} from earlier jobs), and "
            f"each beyond {USUAL_STEPS} shows more of your columns; to allow that, add --consent more-steps"
        )


def _before_scores(job: Own) -> None:
    """Count on the disk what an attempt is about to show, and raise if that is too much."""
    if job.charter.vertical.has_trees:
        _count_start(job.folder / STARTS)
    if _counted_scores(job):
        _count_steps(job)


def _count_start(file: Path) -> None:
    starts = json.loads(file.read_bytes()) if file.exists() else 0
    if starts >= MAX_STARTS:
        raise RoundFailed(f"the trees have started {MAX_STARTS} times, and each start shows more; propose the job anew")
    replace_durably(file, [json.dumps(starts + 1).encode()])


def _count_steps(job: Own) -> None:
    """Note this job's scores before the first leaves, and then check. So two jobs at once cannot both pass."""
    terms = job.charter.vertical
    if (job.folder / STEPS_ALLOWED).exists():  # A second attempt has the same rows, and does not count again.
        return
    replace_durably(job.folder / STEPS, [json.dumps({terms.holder: _counted_scores(job)}).encode()])
    try:
        _verify_consent(job)
    except InvalidConfig:
        (job.folder / STEPS).unlink()
        raise
    replace_durably(job.folder / STEPS_ALLOWED, [])


KIND = VerticalKind()
