"""The `Kind` of a survey. It is no training, so no follower, hook, policy or `--continue` takes it for one."""

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Lists
from p2pfl.core.settings import validate
from p2pfl.core.survey import MAX_BYTES, VALUES_FILE, SurveyCharter, SurveyTerms
from p2pfl.core.text import quoted
from p2pfl.core.verdict import CARRIED_SCRIPT, Judgment
from p2pfl.gossip.exact_sum.study import MAX_MEMBERS
from p2pfl.gossip.round.rules import MIN_MASKED
from p2pfl.node.disk.store import KEY_MODE, sha256_of, write_atomic
from p2pfl.node.jobs.carried_script import package_warnings
from p2pfl.node.jobs.kind import (
    Checked,
    EarlierJob,
    Fact,
    Family,
    Job,
    Kind,
    OwnJob,
    Request,
    Result,
    Runtime,
    Scope,
    Summary,
    Values,
    family_of,
)
from p2pfl.node.jobs.survey.entries import size_for
from p2pfl.node.jobs.survey.files import AGREED, OVERFLOWED, own_values, read_lists
from p2pfl.node.jobs.survey.summary import JUDGMENT, SHOWN_VALUES, list_lines, survey_facts, survey_title
from p2pfl.node.jobs.training.job_shared import exposure_warnings


class Survey(Kind[SurveyCharter]):
    """The kind of job that finds the union of the members' values. `Kind` says when each method is called."""

    family = Family.SURVEY
    charter_type = SurveyCharter
    shared_result = VALUES_FILE

    def draft(self, request: Request) -> tuple[str, Values]:
        terms = validate(SurveyTerms, dict(request.values), "the survey")
        return survey_title(terms), {"survey": terms.model_dump(mode="json")}

    def draft_again(self, request: Request, earlier: Job[SurveyCharter]) -> tuple[str, Values]:
        """Ask for the same lists; after an overflow, with the next size."""
        values = earlier.charter.survey.model_dump()
        if (earlier.folder / OVERFLOWED).exists():
            values["size"] = size_for(values["size"] + 1) or values["size"]
        title, terms = self.draft(replace(request, values={**values, **request.values}))
        return title, {**terms, "parameters": earlier.charter.parameters}

    def name_of(self, charter: SurveyCharter) -> str:  # noqa: ARG002
        return "survey"

    def judge(self, charter: SurveyCharter, min_members: int) -> Judgment:  # noqa: ARG002
        return JUDGMENT if charter.script is None else replace(JUDGMENT, reason=f"{JUDGMENT.reason} {CARRIED_SCRIPT}")

    def summary(self, job: Job[SurveyCharter]) -> Summary:
        return Summary(**{fact.key: fact.text for fact in survey_facts(job)})

    def facts(self, job: Job[SurveyCharter]) -> list[Fact]:
        return survey_facts(job)

    def scope(self, job: Job[SurveyCharter]) -> Scope:  # noqa: ARG002
        return Scope(needs_person="somebody has to run a script for it, and read the values that it would send")

    def gives_settings_to_task(self, charter: SurveyCharter) -> bool:  # noqa: ARG002
        """Return True: as in a training, the script reads the data."""
        return True

    def check_terms(self, job: OwnJob[SurveyCharter]) -> Checked:
        """Check the number of members, and compare them with those of other surveys."""
        if job.min_members < MIN_MASKED:
            raise InvalidConfig(
                f"a survey needs {MIN_MASKED} members, since one of two would learn all of the other's values; "
                "invite more, or agree on the lists and write them into the script"
            )
        if len(job.charter.members) > MAX_MEMBERS:
            raise InvalidConfig(f"a survey may have {MAX_MEMBERS} members; invite fewer with --member")
        surveys = [each for each in (*job.earlier(), *job.approved()) if family_of(each.kind) is Family.SURVEY]
        exposures = exposure_warnings(job, surveys, colluders=1, what="classes or categories")
        return Checked(
            warnings=(*package_warnings(job), *exposures, *_repetition_warnings(job.charter.survey, surveys))
        )

    def check(self, job: OwnJob[SurveyCharter]) -> Checked:
        """Check the terms. Only the script reads the data."""
        return self.check_terms(job)

    def can_finish(self, job: OwnJob[SurveyCharter], remaining: Collection[str]) -> bool:
        """Return whether all remain, or this member has the agreed total, and so can learn of an overflow itself."""
        return super().can_finish(job, remaining) or (job.folder / AGREED).exists()

    def run(self, job: OwnJob[SurveyCharter], runtime: Runtime) -> Result:
        from p2pfl.node.jobs.survey.run import surveyed  # noqa: PLC0415 - only a running job needs it

        path = job.folder / VALUES_FILE
        if not path.exists():
            write_atomic(path, surveyed(job, runtime), KEY_MODE)
        return Result(self.digest_of(path), rounds=1)

    def max_result_bytes(self, job: OwnJob[SurveyCharter]) -> int:  # noqa: ARG002
        return MAX_BYTES

    def digest_of(self, path: Path) -> str:
        return sha256_of(path, "the survey's values")

    def result(self, job: OwnJob[SurveyCharter]) -> Lists:
        """Return the union of each list, by its name."""
        return read_lists(job.folder / VALUES_FILE)

    def describe(self, job: OwnJob[SurveyCharter]) -> list[str]:
        return [
            *(f"WARNING: {warning}" for warning in result_warnings(job)),
            "the members together have:",
            *list_lines(self.result(job), SHOWN_VALUES),
            f"next: p2pfl export {quoted(job.home.path)} {VALUES_FILE} --job {job.id[:8]}",
        ]


KIND = Survey()


def _repetition_warnings(terms: SurveyTerms, surveys: list[EarlierJob]) -> tuple[str, ...]:
    """Warn if this member has given one of these lists before, or may have and no longer knows."""
    for earlier in reversed(surveys):
        given = own_values(earlier.folder)
        may_have_given = earlier.is_own and earlier.result is not None
        if may_have_given if given is None else given.keys() & set(terms.lists):
            return (
                f"job {earlier.id[:8]} has surveyed your values before; if only a few of your rows have changed since, "
                "a value that comes or goes can show those rows",
            )
    return ()


def result_warnings(job: OwnJob[SurveyCharter]) -> list[str]:
    """Warn if the union lacks own values. The job must not fail for it: that would tell a cheater whose they are."""
    union = KIND.result(job)
    own = own_values(job.folder) or {}
    if lost := sum(len(set(values) - set(union.get(name, ()))) for name, values in own.items()):
        return [f"the result lacks {lost} of this member's values, so a member has changed it; do not rely on it"]
    return []
