"""The charter's section `[hints]`: what a trial has seen of the proposer's script. Each member compares its own."""

import math
from typing import Annotated, Self

from pydantic import Field, field_validator

from p2pfl.core.settings import Settings
from p2pfl.core.terms.series import MAX_SERIES, Parameters, checked_parameters
from p2pfl.core.terms.task import Sha256

MAX_VARIABLES = 32
VARIABLE = r"^[\w.]{1,120}$"
_Variable = Annotated[str, Field(pattern=r"^[\w.]+$", max_length=120)]
"""The same. With a count in the pattern, pydantic builds an automaton of 12 MB."""
_BY_ROOT = 16
_BY_STEPS = 2
_LEAST = 4
"""The factors of `TrialUpdate.limit`, chosen with `benchmarks/accuracy.py --only lengths`."""


class TrialUpdate(Settings):
    """The longest update of a trial.

    Attributes:
        length: its L2 norm over the shared parameters, rounded up to a power of two.
        steps: its steps of the optimizer, rounded up to a power of four. None if the framework does not tell.
        parameters: the values of `--param` in that trial.
    """

    length: Annotated[float, Field(gt=0, allow_inf_nan=False)]
    steps: Annotated[int, Field(ge=1, le=2**53)] | None = None
    parameters: Parameters | None = None

    @field_validator("parameters", mode="before")
    @classmethod
    def _check_values(cls, given: object) -> Parameters | None:
        return None if given is None else checked_parameters(given)

    @classmethod
    def rounded(cls, length: float, steps: int, parameters: Parameters | None = None) -> Self:
        """Return the hint for a measured update. Exact figures would show the number of rows. 0 steps are unknown."""
        return cls(
            length=2.0 ** math.ceil(math.log2(length)),
            steps=4 ** math.ceil(math.log2(steps) / 2) if steps else None,
            parameters=parameters or None,
        )

    def limit(self, steps: int) -> float:
        """Return the length beyond which an update of so many steps is a mistake. 0 steps count as the trial's.

        Steps without a common direction lead as far as their root, and others at most as far as their number.
        """
        ratio = steps / self.steps if steps and self.steps else 1
        return self.length * max(_BY_ROOT * math.sqrt(ratio), _BY_STEPS * ratio, _LEAST)


class HintTerms(Settings):
    """What `p2pfl propose --like TRIAL` takes from the trial. Set `hints` or one of its keys to false for none.

    Attributes:
        names: by the name of a script's variable, the digest of its classes, vocabulary or columns.
        updates: the trial's longest update, or in a series each trial's. The one with the job's `parameters` counts.
    """

    names: Annotated[dict[_Variable, Sha256], Field(max_length=MAX_VARIABLES)] | None = None
    updates: Annotated[tuple[TrialUpdate, ...], Field(strict=False, max_length=MAX_SERIES)] | None = None

    def update_for(self, parameters: Parameters | None) -> TrialUpdate | None:
        """Return the update of the trial that had these parameters."""
        return next((each for each in self.updates or () if (each.parameters or {}) == (parameters or {})), None)
