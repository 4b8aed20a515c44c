"""What the web UI does differently for each `Family` of jobs. No other file of the UI tells them apart."""

# The families share each signature, and not all need every argument.
# ruff: noqa: ARG002

from abc import ABC, abstractmethod
from dataclasses import replace
from typing import Any

from p2pfl.core.page_roles import Person
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.jobs.kind import Family, Job, OwnJob, Values, family_of, kind_named
from p2pfl.studies import Cox, MetaAnalysis, Mixed, Regression, Scorecard, Trees
from p2pfl.web import approval, forms, outcomes, verdict
from p2pfl.web.fields import Field
from p2pfl.web.outcomes import Outcome
from p2pfl.web.verdict import PlainVerdict


class FamilyPage(ABC):
    """The parts of the screens that depend on a job's family. `me` is this member's name."""

    approver_chooses_columns = False
    offers_derived_columns = False

    @abstractmethod
    def plain_verdict(self, job: Job[Any]) -> PlainVerdict:
        """Return what an approver is told that the job reveals."""

    @abstractmethod
    def result(self, job: JobHandle, person: Person) -> Outcome:
        """Return the result of a job that is done, as far as the roles of the `person` allow."""

    @abstractmethod
    def again_fields(self, job: Job[Any], me: str) -> tuple[Field, ...]:
        """Return the fields of the form "propose again"."""

    def option_fields(self, consortium: Consortium, job: Job[Any], dataset: str) -> tuple[Field, ...]:
        """Return the fields of the form in which this member approves a job on a dataset."""
        return ()

    def early_warnings(self, job: OwnJob[Any]) -> tuple[str, ...]:
        """Return the warnings of an approval that are known without reading data or running the job's code."""
        return ()

    def can_repeat(self, job: Job[Any], me: str) -> bool:
        return True

    def can_continue(self, job: Job[Any]) -> bool:
        """Return whether another job can train on from this one's result."""
        return False

    def helps_to_score(self, job: Job[Any], me: str) -> bool:
        """Return whether another member needs this one to predict with the job's model."""
        return False

    def is_harmless(self, values: Values, harmless_keys: set[str]) -> bool:
        """Return whether somebody who is no approver may have these settings checked against the member's rows."""
        return False

    def is_harmless_again(self, job: Job[Any]) -> bool:
        """Return the same for the terms of an earlier job."""
        return False


class _TrainingPage(FamilyPage):
    def plain_verdict(self, job: Job[Any]) -> PlainVerdict:
        return verdict.training_verdict(job)

    def result(self, job: JobHandle, person: Person) -> Outcome:
        return outcomes.of_training(job, job.finished())

    def again_fields(self, job: Job[Any], me: str) -> tuple[Field, ...]:
        if job.charter.is_script:
            return forms.PARAMETERS, forms.INVITE, forms.NOTE, forms.FEWEST
        return forms.INVITE, forms.NOTE, forms.FEWEST

    def early_warnings(self, job: OwnJob[Any]) -> tuple[str, ...]:
        from p2pfl.node.jobs.training.job import warnings_without_data  # noqa: PLC0415 - kinds are loaded on demand

        return warnings_without_data(job)

    def can_continue(self, job: Job[Any]) -> bool:
        return not job.charter.is_evaluation

    def is_harmless(self, values: Values, harmless_keys: set[str]) -> bool:
        return values.keys() <= harmless_keys

    def is_harmless_again(self, job: Job[Any]) -> bool:
        # Neither could be proposed anew: the check runs a job's own code, and contributions open exact sums.
        return not verdict.has_own_code(job) and job.charter.contributions is None


class _StudyPage(FamilyPage):
    offers_derived_columns = True

    def plain_verdict(self, job: Job[Any]) -> PlainVerdict:
        fits_model = type(job.charter.study) in (Regression, Cox, Mixed, MetaAnalysis, Scorecard, Trees)
        what = verdict.A_STATISTICAL_MODEL if fits_model else verdict.TOTALS
        return verdict.plain_verdict(job, what, verdict.limits_of_noisy_study(job))

    def result(self, job: JobHandle, person: Person) -> Outcome:
        return outcomes.of_study(job.result(), with_own_warnings=person.may_approve)

    def again_fields(self, job: Job[Any], me: str) -> tuple[Field, ...]:
        return forms.INVITE, forms.NOTE, forms.FEWEST, forms.EXPOSED

    def option_fields(self, consortium: Consortium, job: Job[Any], dataset: str) -> tuple[Field, ...]:
        if job.charter.study.epsilon is not None:
            return ()
        return *approval.consents_of_study(consortium, job, dataset), forms.OWN_MIN_ROWS

    def is_harmless(self, values: Values, harmless_keys: set[str]) -> bool:
        has_noise = isinstance(values.get("epsilon"), int | float)  # It can also be "none".
        return has_noise or values.keys() <= harmless_keys  # With noise, the check reads no row.

    def is_harmless_again(self, job: Job[Any]) -> bool:
        study = job.charter.study
        # Expressions select or divide rows, as a filter does. Only the column that forms the groups is harmless.
        return study.epsilon is not None or set(study.expressions()) <= {study.by}


class _VerticalPage(FamilyPage):
    approver_chooses_columns = True

    def plain_verdict(self, job: Job[Any]) -> PlainVerdict:
        terms = job.charter.vertical
        plain = verdict.plain_verdict(job, verdict.LEARNED_IN_VERTICAL_JOB[terms.action])
        return replace(plain, sentence=verdict.VERTICAL_SENTENCE, holder=terms.holder)

    def result(self, job: JobHandle, person: Person) -> Outcome:
        return outcomes.of_vertical(job, job.finished(), with_ids=person.may_decide)

    def again_fields(self, job: Job[Any], me: str) -> tuple[Field, ...]:
        own_data = approval.vertical_fields(job, is_holder=me == job.charter.vertical.holder)
        return *own_data, forms.INVITE, forms.NOTE  # not `FEWEST`: it needs all who are invited

    def option_fields(self, consortium: Consortium, job: Job[Any], dataset: str) -> tuple[Field, ...]:
        return approval.vertical_fields(job, is_holder=consortium.name == job.charter.vertical.holder)

    def can_repeat(self, job: Job[Any], me: str) -> bool:
        return job.proposer == me  # Only the label holder proposes.

    def helps_to_score(self, job: Job[Any], me: str) -> bool:
        terms = job.charter.vertical
        return bool(terms.action == "train" and terms.holder != me)


class _SurveyPage(FamilyPage):
    def plain_verdict(self, job: Job[Any]) -> PlainVerdict:
        return replace(verdict.plain_verdict(job, verdict.ALL_VALUES), is_script=True)

    def result(self, job: JobHandle, person: Person) -> Outcome:
        return outcomes.of_survey(job.finished())

    def again_fields(self, job: Job[Any], me: str) -> tuple[Field, ...]:
        return forms.INVITE, forms.NOTE, forms.FEWEST

    def is_harmless_again(self, job: Job[Any]) -> bool:
        return True  # Its check reads no row.


_PAGES = {
    Family.TRAINING: _TrainingPage(),
    Family.STUDY: _StudyPage(),
    Family.VERTICAL: _VerticalPage(),
    Family.SURVEY: _SurveyPage(),
}


def page_of(kind: str) -> FamilyPage:
    """Return the page for a kind of job, or raise `InvalidConfig` if this release does not know the kind."""
    return _PAGES[kind_named(kind).family]


def scores_after_end(kind: str) -> bool:
    """Return whether partners go on scoring after such a job. Takes unknown kinds too, which screens must list."""
    return family_of(kind) is Family.VERTICAL
