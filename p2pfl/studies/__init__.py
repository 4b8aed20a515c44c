"""Statistics and models over the rows of all members, computed from masked sums.

study = studies.Regression("default ~ age + log(income)", family="logistic")
answer = studies.rehearse(study, ["a.csv", "b.csv", "c.csv"])               # in this process
answer = p2pfl.Consortium("bank-a").propose(study).wait().result()       # among members
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.mpc.study import NoAnswer
    from p2pfl.studies.answer import HIDDEN, Answer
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
    from p2pfl.studies.models.fitted import load_fitted
    from p2pfl.studies.rehearsal import rehearse

__all__ = [
    "HIDDEN", "Answer", "Balance", "Compare", "Correlation", "Cox", "Crosstab", "Describe", "Evaluate",
    "InformationValue", "MetaAnalysis", "Mixed", "NoAnswer", "Regression", "Scorecard", "Survival", "Trees",
    "load_fitted", "rehearse",
]  # fmt: skip

_HOMES = {
    "Answer": "p2pfl.studies.answer",
    "Balance": "p2pfl.studies.kinds.balance",
    "Compare": "p2pfl.studies.kinds.compare",
    "Correlation": "p2pfl.studies.kinds.correlation",
    "Cox": "p2pfl.studies.kinds.cox",
    "Crosstab": "p2pfl.studies.kinds.crosstab",
    "Describe": "p2pfl.studies.kinds.describe",
    "Evaluate": "p2pfl.studies.kinds.evaluate",
    "HIDDEN": "p2pfl.studies.answer",
    "InformationValue": "p2pfl.studies.kinds.iv",
    "MetaAnalysis": "p2pfl.studies.kinds.meta",
    "Mixed": "p2pfl.studies.kinds.mixed",
    "NoAnswer": "p2pfl.mpc.study",
    "Regression": "p2pfl.studies.kinds.regression",
    "Scorecard": "p2pfl.studies.kinds.scorecard",
    "Survival": "p2pfl.studies.kinds.survival",
    "Trees": "p2pfl.studies.kinds.trees",
    "load_fitted": "p2pfl.studies.models.fitted",
    "rehearse": "p2pfl.studies.rehearsal",
}


def __getattr__(name: str) -> Any:
    # Lazy, so that importing one module of this package does not load every study.
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_HOMES[name]), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
