"""A vertical job in a consortium: members have different columns about the same people, and use them together.

They count or match their common people, value columns, or train a joint model. The proposer is the *label holder*,
which has the column to predict; the others are *partners*. The protocol is written as a generator, a *script*. After an
interruption, it begins again with a new *attempt*.

`p2pfl serve` imports this file and must stay small, so all that is large is imported when it is used.
"""

# ruff: noqa: PLC0415

import hashlib
import os
from collections.abc import Collection
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from p2pfl.core.errors import InvalidConfig, P2pflError, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.core.settings import merged
from p2pfl.core.verdict import Judgment
from p2pfl.node.disk.store import replace_durably
from p2pfl.node.jobs.kind import JobFailed, Kind
from p2pfl.node.jobs.kind_inputs import Job, OwnJob, Request, Runtime, Values
from p2pfl.node.jobs.kind_outputs import Checked, Result, Summary
from p2pfl.node.jobs.vertical.approval_notes import VALUED, notes_and_warnings
from p2pfl.node.jobs.vertical.drafting import draft_vertical
from p2pfl.node.jobs.vertical.own_table import own_people, table_path
from p2pfl.node.jobs.vertical.score_limits import before_scores, verify_consent
from p2pfl.node.network.transport import StreamHandler
from p2pfl.vertical import summary
from p2pfl.vertical.terms import Choices, VerticalCharter, VerticalTerms, too_few_ids
from p2pfl.vertical.verdict import judge_vertical

if TYPE_CHECKING:
    from p2pfl.node.jobs.vertical.result import VerticalResult


class VerticalKind(Kind[VerticalCharter]):
    """Counting, matching, valuing, training and transfer on different columns. See `Kind` for the methods."""

    charter_type = VerticalCharter
    options = Choices

    def draft(self, request: Request) -> tuple[str, Values]:
        """Make the proposer the label holder, and leave it room for a tenth more ids than it has."""
        return draft_vertical(request)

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

    def check(self, job: OwnJob[VerticalCharter]) -> Checked:
        """Read the table as the job will, and ask for the consent that the job needs."""
        from p2pfl.crypto.homomorphic import paillier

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
        verify_consent(job)
        people = own_people(job)
        if is_holder and (fault := too_few_ids(terms, len(people.ids))):
            raise InvalidConfig(fault)
        return notes_and_warnings(job, people)

    def consents(self, job: OwnJob[VerticalCharter]) -> tuple[str, ...] | None:
        """Return a partner's consents to trees. Other jobs record none, so that 0.2 can verify their passports."""
        terms = job.charter.vertical
        if not terms.needs_p2pfl_0_3 or job.member == terms.holder:
            return None
        return tuple(sorted(set(job.options.consent)))

    def can_finish(self, job: OwnJob[VerticalCharter], remaining: Collection[str]) -> bool:
        """Each step needs all members. Who has kept its outcome already has a result."""
        from p2pfl.node.jobs.vertical.files import kept_run

        return super().can_finish(job, remaining) or kept_run(job.folder) is not None

    def run(self, job: OwnJob[VerticalCharter], runtime: Runtime) -> Result:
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
        side = replace(side, before_scores=partial(before_scores, job), multiplier=workers)
        read_once = cache(partial(own_people, job))

        def keep(outcome: Outcome | None) -> None:
            if outcome is None:  # An attempt begins, and only sizes have left so far.
                files.pin_rows(job.folder, read_once())
                if terms.action == "value" and not side.is_holder:
                    replace_durably(job.folder / VALUED, [])
                files.remove_outcome(job.folder)
            else:
                files.store_outcome(job.folder, read_once(), outcome)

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

    def answerer(self, job: OwnJob[VerticalCharter], runtime: Runtime) -> StreamHandler:  # noqa: ARG002
        """Return a partner's side of joint scoring."""
        from p2pfl.node.jobs.vertical.answerer import Answerer
        from p2pfl.node.jobs.vertical.files import load_model
        from p2pfl.vertical.models import Part

        if not isinstance(part := load_model(job.folder), Part):
            raise InvalidConfig("this member has no part of a joint model, and answers no requests")
        return Answerer(job, part, table_path(job.dataset))

    def result(self, job: OwnJob[VerticalCharter]) -> "VerticalResult":
        """Return the report, and what scores."""
        from p2pfl.node.jobs.vertical.result import VerticalResult

        return VerticalResult(job)

    def describe(self, job: OwnJob[VerticalCharter]) -> list[str]:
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


def _verify_release(terms: VerticalTerms) -> None:
    """Refuse trees that were proposed with release 0.2, which grows them without secret shares."""
    if terms.has_trees_of_0_2:
        raise InvalidConfig(
            f"{terms.holder} proposed these trees with p2pfl 0.2, which shows nearly the whole order of each partner's "
            "column; all members must upgrade, and then the job must be proposed anew"
        )


KIND = VerticalKind()
