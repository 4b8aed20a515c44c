"""Statistics and models over the rows of all members, computed from masked sums.

study = studies.Regression("default ~ age + log(income)", family="logistic")
answer = studies.rehearse(study, ["a.csv", "b.csv", "c.csv"])               # in this process
answer = p2pfl.Consortium("bank-a").propose(study).wait().result()       # among members
"""

from p2pfl.core.study import NoAnswer
from p2pfl.studies.answer import HIDDEN, Answer
from p2pfl.studies.fitted import load_fitted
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
from p2pfl.studies.rehearsal import rehearse

__all__ = [
    "HIDDEN", "Answer", "Balance", "Compare", "Correlation", "Cox", "Crosstab", "Describe", "Evaluate",
    "InformationValue", "MetaAnalysis", "Mixed", "NoAnswer", "Regression", "Scorecard", "Survival", "Trees",
    "load_fitted", "rehearse",
]  # fmt: skip
