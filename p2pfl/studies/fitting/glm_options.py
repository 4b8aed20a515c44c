"""The choices of a generalized linear model that its formula and its family leave open, for `fit_glm` in `glm.py`."""

from dataclasses import dataclass

from p2pfl.mpc.study import Array
from p2pfl.studies.fitting.whitening import Weights


@dataclass(frozen=True)
class GlmOptions:
    """How a model is fitted.

    Attributes:
        robust: whether to give sandwich errors (HC0).
        weights: prior weights, as in R's `glm`.
        clusters: each own row's cluster, numbered from 0, for sandwich errors as by `vcovCL` in R's sandwich.
        member_intercepts: whether each member has an intercept of its own.
        has_offset: whether any member's offset may differ from 0.
    """

    robust: bool = False
    weights: Weights | None = None
    clusters: Array | None = None
    member_intercepts: bool = False
    has_offset: bool = False

    @property
    def mean_weight(self) -> float:
        """The pooled mean of the weights as they were given."""
        return self.weights.mean if self.weights else 1.0

    @property
    def has_sandwich(self) -> bool:
        """Whether the errors do not rely on the family's variance."""
        return self.robust or self.clusters is not None


DEFAULT_OPTIONS = GlmOptions()
