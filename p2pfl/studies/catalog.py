"""The kinds of study by name, and `StudyCharter`, the terms that members sign before they run a study together.

A *study* is a statistical analysis of all members' rows, such as a regression. Most are computed from sums over the
members. Some run *on shares*: as a secure multi-party computation, in which not even those sums are seen.

The proposer writes the charter, and may be dishonest. So its validators refuse terms that would do more than the
summary tells those who approve it.
"""

import math
from typing import Annotated, Any, Literal, Self

from pydantic import Field, field_serializer, field_validator, model_validator

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.privacy import rho_for
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.studies.column_names import MAX_COLUMNS, MAX_LEVELS, Name, Names
from p2pfl.studies.kinds.balance import Balance
from p2pfl.studies.kinds.compare import Compare
from p2pfl.studies.kinds.correlation import Correlation
from p2pfl.studies.kinds.cox import Cox
from p2pfl.studies.kinds.crosstab import Crosstab
from p2pfl.studies.kinds.describe import Describe
from p2pfl.studies.kinds.evaluate import Evaluate
from p2pfl.studies.kinds.iv import InformationValue
from p2pfl.studies.kinds.meta import MetaAnalysis
from p2pfl.studies.kinds.mixed import Mixed
from p2pfl.studies.kinds.regression import Regression
from p2pfl.studies.kinds.scorecard import Scorecard
from p2pfl.studies.kinds.survival import Survival
from p2pfl.studies.kinds.trees import Trees
from p2pfl.studies.noisy.catalog import noisy_of
from p2pfl.studies.rows import NUMBER, OTHER, category
from p2pfl.studies.scales import Scale
from p2pfl.studies.study import Study
from p2pfl.tables.expressions import MAX_DERIVED, declarations_for

_ALL = (
    Describe, Crosstab, Compare, Balance, Correlation, Regression, Mixed, MetaAnalysis, Survival, Cox, InformationValue,
    Scorecard, Evaluate, Trees,
)  # fmt: skip
STUDIES: dict[str, type[Study]] = {each.kind: each for each in _ALL}


def study_of(values: Any) -> Study:
    """Return the study whose terms these are. The key `kind` names it.

    Raises:
        InvalidConfig: the terms are not valid.
    """
    if not isinstance(values, dict) or not isinstance(values.get("kind"), str) or values["kind"] not in STUDIES:
        raise InvalidConfig(f"a study needs a kind: one of {', '.join(STUDIES)}")
    return STUDIES[values["kind"]](**{str(key): value for key, value in values.items() if key != "kind"})


class StudyCharter(BaseCharter):
    """A study among members.

    Attributes:
        columns: what each column holds at every member.
        exposed: the members that accept a risk: if an earlier study had other members, the difference between the two
            can reveal their own sums. None before the start, when the approvals are not known yet.
        derived: the expression of each column that the proposer computes from other columns. The other members do not
            run these, but only compare them with their own.
        propensity_columns: those that the study's propensity model reads, beside `columns`.
        scales: what the proposer's numbers are like, by column. Each member compares its own before it approves.
        needs_p2pfl_0_3: has no effect. Stored studies have it, and it is part of their hash.
        engine: the version of the protocol on shares, for a study that runs on them.
        rho: what a study with `epsilon` costs one person, in zCDP. The noise and the charge follow from this number, so
            they are the same on every processor.
    """

    study: Study
    columns: Annotated[dict[Name, ColumnTerms], Field(min_length=1)]
    exposed: Names | None = None
    derived: Annotated[dict[Name, str], Field(max_length=MAX_DERIVED)] | None = None
    propensity_columns: Names | None = None
    scales: Annotated[dict[Name, Scale], Field(max_length=MAX_COLUMNS)] | None = None
    needs_p2pfl_0_3: Literal[True] | None = None
    engine: Literal[1] | None = None
    rho: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = None

    def lacks_engine(self) -> bool:
        """Return whether release 0.2 has proposed a study that ran on sums then, and runs on shares now."""
        return self.study.on_shares and self.engine is None

    @field_validator("study", mode="plain")
    @classmethod
    def _read_study(cls, values: Any) -> Study:
        return values if isinstance(values, Study) else study_of(values)

    @field_serializer("study")
    def _write_study(self, study: Study) -> dict[str, Any]:
        return study.to_json()

    @model_validator(mode="after")
    def _check_columns(self) -> Self:
        if self.engine and not self.study.on_shares:
            raise ValueError(f"engine: the study {self.study.kind} does not run on shares; propose it anew")
        needs = self.study.all_needs()
        # The summary names the study's columns, so the job must read no others.
        if set(needs.names()) != set(self.columns):
            raise ValueError("columns must be those that the study names")
        if (self.propensity_columns is None) != (self.study.propensity is None):
            raise ValueError("propensity_columns must be those of the study's propensity model")
        if any(self.columns[name] != NUMBER for name in self.study.made_columns()):
            raise ValueError("columns: those of a propensity model must be plain numbers")
        declarations_for(self.derived or (), self.derived or {})  # raises if an expression is invalid or circular
        for name, terms in self.columns.items():
            self._check_column(name, terms, must_be_category=name in needs.categories)
        return self

    def _check_column(self, name: str, terms: ColumnTerms, *, must_be_category: bool) -> None:
        """Check that a column is a plain category or a plain number, with no terms beyond what the study states.

        Further terms could act as a hidden filter. Codes for missing values would leave rows out. And with a narrow
        range, a member's refusal would reveal that it has a value outside it.

        A column is a category exactly if it has levels: those that the study states, or else those in its `terms`.
        `must_be_category` says that the study cannot use it as a number.
        """
        levels = self.study.levels.get(name, terms.values or ())
        plain_terms = category(levels) if levels else NUMBER.model_copy(update={"notation": terms.notation})
        if terms != plain_terms:
            raise ValueError(f"columns: {name!r} has terms that the study does not state; propose it anew")
        lacks_levels = must_be_category and not levels
        has_invalid_levels = OTHER in levels or len(levels) > MAX_LEVELS
        if lacks_levels or has_invalid_levels:
            raise ValueError(f"columns: {name!r} must list 1 to {MAX_LEVELS} values, without {OTHER}")

    @model_validator(mode="after")
    def _check_noise(self) -> Self:
        if (self.rho is None) != (self.study.epsilon is None):
            raise ValueError("rho and the study's epsilon must be given together; propose it anew")
        if self.rho is not None and self.study.epsilon is not None:
            # rho is rounded to six digits, and the proposer's processor may have rounded the last one differently.
            if not math.isclose(self.rho, rho_for(self.study.epsilon), rel_tol=2e-5):
                raise ValueError("rho: is not that of the study's epsilon; propose it anew")
            noisy_of(self.study)  # raises if this study is not offered with noise
        return self
