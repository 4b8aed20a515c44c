"""The studies that are offered with noise, and why the others are not."""

from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.studies.noisy.crosstab import NoisyCrosstab
from p2pfl.studies.noisy.describe import NoisyDescribe
from p2pfl.studies.noisy.evaluate import NoisyEvaluate
from p2pfl.studies.noisy.regression import NoisyRegression
from p2pfl.studies.noisy.scorecard import NoisyScorecard
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survival import NoisySurvival
from p2pfl.studies.study import Study

NOISY: dict[str, type[NoisyStudy[Any]]] = {
    "crosstab": NoisyCrosstab,
    "describe": NoisyDescribe,
    "survival": NoisySurvival,
    "evaluate": NoisyEvaluate,
    "regression": NoisyRegression,
    "scorecard": NoisyScorecard,
}
_NOT_OFFERED = {
    "cox": "its likelihood is no sum over rows; use survival --by",
    "trees": "with noise they predict no better than a scorecard; use scorecard",
    "compare": "its ranks depend on all rows; use describe --by",
    "correlation": "limiting the values would bias it unseen; use crosstab, or describe --by",
    "iv": "noise inflates information values; use scorecard",
    "balance": "a row's weight has no bound; use describe --by",
    "mixed": "a row's part depends on the other rows of its cluster; use a logistic regression",
    "meta": "a member's own fit depends on all its rows; use a logistic regression",
}


def noisy_of(terms: Study) -> NoisyStudy[Any]:
    """Return the noisy study with these terms.

    Raises:
        InvalidConfig: the study, or one of its options, is not offered with noise.
    """
    if terms.kind not in NOISY:
        reason = _NOT_OFFERED.get(terms.kind, "it has no form with noise")
        raise InvalidConfig(
            f"{terms.kind} takes no --epsilon, because {reason}, or remove --epsilon", settings=("epsilon",)
        )
    return NOISY[terms.kind](terms)
