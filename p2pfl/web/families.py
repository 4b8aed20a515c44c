"""What the web UI does differently for each `Family` of jobs. No other file of the UI tells them apart."""

# The families share each signature, and not all need every argument.
# ruff: noqa: ARG002

from abc import ABC, abstractmethod
from dataclasses import replace
from typing import Any

from p2pfl.core.page_roles import Person
from p2pfl.core.settings import merged, without_none
from p2pfl.core.terms.series import parameters_text
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.jobs.kind import Family, Job, OwnJob, Values, family_of, kind_named
from p2pfl.node.jobs.survey.summary import survey_title
from p2pfl.node.jobs.training.summary import training_title
from p2pfl.studies import Cox, MetaAnalysis, Mixed, Regression, Scorecard, Trees
from p2pfl.studies.catalog import study_of
from p2pfl.studies.job.draft import study_title
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.vertical.summary import title as vertical_title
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

    def continue_fields(self, job: Job[Any]) -> tuple[Field, ...]:
        """Return the fields of the form "continue training"."""
        return ()

    def settings(self, job: Job[Any]) -> Values:
        """Return the keys of a job's file that give these terms, as far as forms have fields for them."""
        return {}

    def main_keys(self, job: Job[Any]) -> set[str]:
        """Return the dotted keys of the terms that the page shows without a click."""
        return {"survey.lists", "parameters"}

    def summed_up(self, job: Job[Any]) -> dict[Field, Any]:
        """Return the values of fields that stand for several terms, or for the lack of some."""
        return {}

    def own_title(self, job: Job[Any]) -> str:
        """Return the title that the job gets if its proposer gives none."""
        return ""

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

    def is_harmless_change(self, job: Job[Any], changes: Values, harmless_keys: set[str]) -> bool:
        """Return the same for those terms with some other settings."""
        return self.is_harmless_again(job) and changes.keys() <= harmless_keys

    def verify_settings(self, values: Values, fewest_members: int) -> None:
        """Raise `InvalidConfig` for the faults of a job's settings that are found without opening a table."""
        return


class _TrainingPage(FamilyPage):
    def plain_verdict(self, job: Job[Any]) -> PlainVerdict:
        return verdict.training_verdict(job)

    def result(self, job: JobHandle, person: Person) -> Outcome:
        return outcomes.of_training(job, job.finished())

    def again_fields(self, job: Job[Any], me: str) -> tuple[Field, ...]:
        charter = job.charter
        fields = []
        if charter.task.table is not None and charter.model.seed is not None:  # Other inputs need another model.
            fields.append(replace(forms.KEPT_INPUTS, names=tuple(charter.task.table.columns)))
        if charter.contributions is not None:
            fields += [replace(field, is_rare=False) for field in forms.CONTRIBUTIONS]
        if not charter.is_evaluation:
            fields.append(replace(forms.ROUNDS, is_required=True, is_rare=False))
        return *fields, *self._changeable(job)

    def continue_fields(self, job: Job[Any]) -> tuple[Field, ...]:
        return forms.MORE_ROUNDS, *self._changeable(job)

    def _changeable(self, job: Job[Any]) -> tuple[Field, ...]:
        charter = job.charter
        fields = []
        can_get_noise = charter.privacy is None and charter.task.is_tabular_3 and not charter.task.all_member_rounds
        if not charter.is_evaluation and (charter.hides_examples or can_get_noise):
            fields.append(forms.EPSILON_AGAIN)
        if charter.is_script:
            fields.append(replace(forms.PARAMETERS, is_required=bool(charter.parameters)))
        return *fields, *forms.COMMON, forms.FEWEST

    def settings(self, job: Job[Any]) -> Values:
        charter = job.charter
        settings = {
            "columns": charter.task.table and list(charter.task.table.columns),
            "epsilon": charter.privacy.examples.epsilon if charter.hides_examples else "none",
            "contributions": charter.contributions and charter.contributions.model_dump(),
            "training": {"rounds": charter.training.rounds},
            "parameters": parameters_text(charter.parameters or {}),
        }
        return without_none(settings)

    def main_keys(self, job: Job[Any]) -> set[str]:
        of_table = {"task.table.target.column", forms.COLUMNS.key}
        of_noise = {forms.EPSILON.key, "privacy.examples.epsilon", "privacy.epsilon"}
        of_fees = {"contributions.fees", *(field.key for field in forms.CONTRIBUTIONS)}
        return {*of_table, *of_noise, *of_fees, forms.ROUNDS.key}  # The verdict has the parameters.

    def summed_up(self, job: Job[Any]) -> dict[Field, Any]:
        charter = job.charter
        return {
            forms.KEPT_INPUTS: charter.task.table and list(charter.task.table.columns),
            forms.CONTRIBUTIONS[0]: True if charter.contributions else None,
        }

    def own_title(self, job: Job[Any]) -> str:
        return training_title(job.charter)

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
        fields = forms.FORMS[job.kind].fields
        values = forms.values_for(self.settings(job))
        if "formula" in values:
            fields = (forms.FORMULA, *(field for field in fields if field.key not in forms.IN_FORMULA))
        # A command may have done without a field, as an evaluation of a model does without a column of scores.
        return *(replace(each, is_required=each.is_required and each.key in values) for each in fields), *forms.COMMON

    def settings(self, job: Job[Any]) -> Values:
        study = job.charter.study
        # No family is the default in a form.
        return {**study.model_dump(mode="json", exclude_defaults=True), **study.model_dump(include={"family"})}

    def main_keys(self, job: Job[Any]) -> set[str]:
        return {"derived", *(f"study.{key}" for key in self.settings(job))}

    def own_title(self, job: Job[Any]) -> str:
        return study_title(job.charter.study)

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

    def is_harmless_change(self, job: Job[Any], changes: Values, harmless_keys: set[str]) -> bool:
        # A setting that stays, such as the value of the event, can aim at single rows of another column.
        values = without_none(merged(self.settings(job), changes))
        if not self.is_harmless(values, harmless_keys):
            return False
        is_typed_formula = "formula" in forms.values_for(values)  # It can cut a column anywhere.
        return "epsilon" in values or not is_typed_formula

    def verify_settings(self, values: Values, fewest_members: int) -> None:
        study = study_of(dict(values))
        study.verify_members(fewest_members)
        if study.epsilon is not None:
            noisy_of(study)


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
        offered = forms.FORMS[job.kind].fields
        terms = (field for field in offered if field.key != "action" and not field.key.startswith("options."))
        return *own_data, *terms, *forms.COMMON  # not `FEWEST`: it needs all who are invited

    def settings(self, job: Job[Any]) -> Values:
        settings: Values = job.charter.vertical.model_dump(mode="json", exclude_defaults=True)
        return settings

    def main_keys(self, job: Job[Any]) -> set[str]:
        return {f"vertical.{key}" for key in self.settings(job)}

    def own_title(self, job: Job[Any]) -> str:
        return vertical_title(job.charter.vertical)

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
        return *forms.COMMON, forms.FEWEST

    def is_harmless_again(self, job: Job[Any]) -> bool:
        return True  # Its check reads no row.

    def own_title(self, job: Job[Any]) -> str:
        return survey_title(job.charter.survey)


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
