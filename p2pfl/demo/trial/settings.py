"""The options of a trial, checked before any process starts."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.terms import TrainingTerms
from p2pfl.node.jobs.training.job_file import SECTIONS


@dataclass(frozen=True)
class TrialSettings:
    """The options of `p2pfl run`. `terms` has the tables of the job's settings, with `training.rounds`.

    Raises:
        InvalidConfig: an option cannot be used.
    """

    script: Path
    terms: Mapping[str, Any]
    arguments: Sequence[str] = field(default=(), repr=False)
    peers: int = 4
    alpha: float | None = None
    seed: int = 0
    weighted: bool = False

    def __post_init__(self) -> None:
        for key, value in self.terms.items():
            if key not in SECTIONS or not isinstance(value, Mapping):
                raise InvalidConfig(
                    f"--set {key}: name a key of {', '.join(SECTIONS)}, such as training.clip_norm; "
                    "the script's own arguments follow --"
                )
        if self.rounds < 1:
            raise InvalidConfig("a trial needs at least one round; raise --rounds")
        if self.alpha is not None and not (math.isfinite(self.alpha) and self.alpha > 0):
            raise InvalidConfig(f"--alpha is {self.alpha}; give a number above 0, such as 0.5 (skewed) or 100 (alike)")

    @property
    def rounds(self) -> int:
        """The number of training rounds."""
        return validate(TrainingTerms, self.terms["training"], "--set training").rounds
