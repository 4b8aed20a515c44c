"""A vertical job in a consortium: members have different columns about the same people, and use them together.

The job's *action* is to `count` or `match` the common people, to measure the `value` of columns for a prediction, to
`train` a joint model, or to `transfer` one. The proposer is the *label holder*, which has the column to predict; the
others are *partners*. The protocol is written as a generator, a *script*. After an interruption, it begins again with a
new *attempt*. A member whose attempt gets to the end stores its `Outcome`, such as its part of the model.

`p2pfl serve` imports this file and must stay small, so all that is large is imported when it is used.
"""

# ruff: noqa: PLC0415

import hashlib
import os
from collections.abc import Collection
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.core.errors import InvalidConfig, P2pflError, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.core.settings import merged, without_none
from p2pfl.core.verdict import Judgment
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.jobs.kind import (
    Checked,
    Family,
    Job,
    JobFailed,
    Kind,
    OwnJob,
    Request,
    Result,
    Runtime,
    Summary,
    Values,
)
from p2pfl.node.network.transport import StreamHandler
from p2pfl.vertical import summary
from p2pfl.vertical.job.approval_notes import VALUED, notes_and_warnings
from p2pfl.vertical.job.drafting import draft_vertical
from p2pfl.vertical.job.own_table import own_people, table_path
from p2pfl.vertical.job.score_limits import before_scores, verify_consent
from p2pfl.vertical.terms import Choices, VerticalCharter, VerticalTerms, too_few_ids
from p2pfl.vertical.verdict import judge_vertical

if TYPE_CHECKING:
    from p2pfl.models.model import Model
    from p2pfl.vertical.job.result import VerticalResult
    from p2pfl.vertical.protocol import Outcome
    from p2pfl.vertical.rows.people import People


class VerticalKind(Kind[VerticalCharter]):
    """How a vertical job is proposed, checked, run and shown. `Kind` says who calls each method."""

    family = Family.VERTICAL
    charter_type = VerticalCharter
    options = Choices

    def draft(self, request: Request) -> tuple[str, Values]:
        """Return a title and terms, in which the proposer is the label holder and may bring 10 % more ids than now."""
        return draft_vertical(request)

    def draft_again(self, request: Request, earlier: Job[VerticalCharter]) -> tuple[str, Values]:
        """Keep all terms but the limit on ids, which follows from the table as it is now."""
        drafted_anew = {"most_ids", "needs_p2pfl_0_3"}
        before = earlier.charter.vertical.model_dump(mode="json", exclude_none=True, exclude=drafted_anew)
        before = {"tags": "curve", **before}  # Terms that name no method for matching ids have used this one.
        return self.draft(replace(request, values=without_none(merged(before, request.values))))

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
        """Return how much the job can reveal about one person."""
        return judge_vertical(charter.vertical)

    def summary(self, job: Job[VerticalCharter]) -> Summary:
        """Say what each side learns."""
        return Summary(*summary.lines(job.charter.vertical, job.min_members), job.who())

    def check(self, job: OwnJob[VerticalCharter]) -> Checked:
        """Read the table as the job will, and ask for the consent that the job needs."""
        from p2pfl.tables.read_options import options_of
        from p2pfl.tables.stops import verify_settled
        from p2pfl.vertical.crypto.homomorphic import paillier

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
        if terms.has_transfer_tags and not is_holder and "transfers" not in job.options.consent:
            raise InvalidConfig(
                f"with --tags transfers, {terms.holder} can test any number of guessed ids if it cheats; ask for a "
                "job without that option, or add --consent transfers",
                settings=("consent",),
            )
        verify_consent(job)
        people = own_people(job)
        verify_settled(table_path(job.dataset), people.stops, options_of(job.dataset.data))
        if is_holder and (fault := too_few_ids(terms, len(people.ids))):
            raise InvalidConfig(fault, settings=("id",))
        return notes_and_warnings(job, people)

    def consents(self, job: OwnJob[VerticalCharter]) -> tuple[str, ...] | None:
        """Return a partner's `--consent` options, for its record of the job; None for the label holder."""
        if job.member == job.charter.vertical.holder:
            return None
        return tuple(sorted(set(job.options.consent)))

    def can_finish(self, job: OwnJob[VerticalCharter], remaining: Collection[str]) -> bool:
        """Return whether all members remain, as each step needs, or this member has stored its outcome already."""
        from p2pfl.vertical.job.files import kept_run

        return super().can_finish(job, remaining) or kept_run(job.folder) is not None

    def run(self, job: OwnJob[VerticalCharter], runtime: Runtime) -> Result:
        """Run the member's script. Each attempt draws all its secrets from the operating system."""
        from p2pfl.crypto.suite import suite
        from p2pfl.mpc.runtime.machine import INCARNATION_BYTES, ScriptMachine
        from p2pfl.mpc.runtime.script import Script, computed
        from p2pfl.node.jobs.machine_job import run_machine
        from p2pfl.vertical.job import files
        from p2pfl.vertical.job.curve_workers import CurveWorkers, allowed_cores
        from p2pfl.vertical.protocol import script
        from p2pfl.vertical.side import Side

        charter = job.charter
        terms = charter.vertical
        partners = tuple(sorted(set(charter.names()) - {terms.holder}))
        cipher_suite = suite(charter.security.suite)
        cores = allowed_cores(job.home.config.cores)
        workers = CurveWorkers(cores)
        side = Side(
            terms,
            job.member,
            partners,
            cipher_suite,
            os.urandom,
            charter.hash(),
            before_scores=partial(before_scores, job),  # raises if this member would reveal more than it has approved
            multiplier=workers,  # multiplies points of the elliptic curve, on several cores
        )
        read_people = cache(partial(own_people, job))  # All attempts share one reading of the table.

        def keep(outcome: "Outcome | None") -> None:
            """Update the folder. The script passes None when an attempt begins, and the outcome when it ends."""
            if outcome is None:
                _begin_attempt(job, read_people())
            else:
                files.store_outcome(job.folder, read_people(), outcome)

        def attempt() -> Script[object]:
            _verify_release(terms)  # This member may have approved before it was upgraded.
            people = yield from computed(read_people, text="reading the table")  # in another thread
            return (yield from script(side, people, keep))

        others = {PeerId(each.peer_id): each.name for each in charter.members if each.name != job.member}
        incarnation = os.urandom(INCARNATION_BYTES)  # lets the others notice that this process is a new one
        machine = ScriptMachine(charter.hash(), others, incarnation, attempt, terms.patience, runtime.progress)
        try:
            with workers:
                run_machine(job, runtime, machine, threads=cores)
        except P2pflError as error:
            if error is not machine.error:  # The protocol itself has not failed, so a restart may help.
                raise
            # If this member crashed after storing its outcome, the others are done and gone. That outcome then counts.
            had_finished = isinstance(error, Unreachable) and files.kept_run(job.folder) is not None
            if not had_finished:
                raise JobFailed(str(error)) from error
        attempt_id = files.kept_run(job.folder) or b""  # of the attempt whose outcome is stored
        return Result(hashlib.sha256(attempt_id).hexdigest())

    def answerer(self, job: OwnJob[VerticalCharter], runtime: Runtime) -> StreamHandler:  # noqa: ARG002
        """Return the handler with which a partner answers the label holder's requests for scores."""
        from p2pfl.vertical.job.answerer import Answerer
        from p2pfl.vertical.job.files import load_model
        from p2pfl.vertical.models import Part

        if not isinstance(part := load_model(job.folder), Part):
            raise InvalidConfig("this member has no part of a joint model, and answers no requests")
        return Answerer(job, part, table_path(job.dataset))

    def result(self, job: OwnJob[VerticalCharter]) -> "VerticalResult":
        """Return the object through which a notebook reads the report, and predicts with the model."""
        from p2pfl.vertical.job.result import VerticalResult

        return VerticalResult(job)

    def open_model(self, source: OwnJob[VerticalCharter] | Path) -> "Model":
        """Return this member's side of a job's model. A saved part alone cannot predict."""
        from p2pfl.vertical.job.model import VerticalModel

        if isinstance(source, Path):
            raise InvalidConfig(f"{source}: a vertical model needs the partners' peers; name its job")
        return VerticalModel(source)

    def describe(self, job: OwnJob[VerticalCharter]) -> list[str]:
        """Return the report, and where the files are."""
        from p2pfl.vertical.job.answerer import lookups_today
        from p2pfl.vertical.job.files import MODEL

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


def _begin_attempt(job: OwnJob[VerticalCharter], people: "People") -> None:
    """Prepare the job's folder for an attempt, before this member sends anything but the size of its table."""
    from p2pfl.vertical.job import files

    terms = job.charter.vertical
    files.pin_rows(job.folder, people)  # Raises if an earlier attempt had other rows.
    if terms.action == "value" and job.member != terms.holder:
        # An empty marker file. Later approvals warn that the label holder has measured these columns before.
        replace_durably(job.folder / VALUED, [])
    files.remove_outcome(job.folder)


def _verify_release(terms: VerticalTerms) -> None:
    """Refuse trees that were proposed with release 0.2, which grows them without secret shares."""
    if terms.has_trees_of_0_2:
        raise InvalidConfig(
            f"{terms.holder} proposed these trees with p2pfl 0.2, which shows nearly the whole order of each partner's "
            "column; all members must upgrade, and then the job must be proposed anew"
        )


KIND = VerticalKind()
