"""The options of a trial, checked before any process starts."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.core.terms import SecurityTerms, TrainingTerms
from p2pfl.gossip.overlay.topology import overlay
from p2pfl.node.charter.chosen_topology import for_members, nodes_of
from p2pfl.node.jobs.training.job_file import SECTIONS

_TABLES = (*SECTIONS, "security")
"""Real members choose `security` for their consortium, and the others for each job."""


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
            if key not in _TABLES or not isinstance(value, Mapping):
                raise InvalidConfig(
                    f"--set {key}: name a key of {', '.join(_TABLES)}, such as training.clip_norm; "
                    "the script's own arguments follow --"
                )
        if self.rounds < 1:
            raise InvalidConfig("a trial needs at least one round; raise --rounds")
        if self.alpha is not None and not (math.isfinite(self.alpha) and self.alpha > 0):
            raise InvalidConfig(f"--alpha is {self.alpha}; give a number above 0, such as 0.5 (skewed) or 100 (alike)")
        validate(SecurityTerms, self.terms.get("security", {}), "security")
        topology = self.averaging.get("topology", "groups")
        if topology != "edges":
            overlay(str(topology), self.peers, seed=0)  # Not every graph exists for so many peers.

    @property
    def averaging(self) -> dict[str, Any]:
        """The charter's `[averaging]`, in which the peers stand for the nodes of the user's graph."""
        return for_members(self.terms.get("averaging", {}), list(self.labels))

    @property
    def labels(self) -> dict[str, str]:
        """For each peer, its name in the user's graph, or else its own."""
        peers = [f"peer-{index}" for index in range(self.peers)]
        nodes = nodes_of(self.terms.get("averaging", {}))
        return dict(zip(peers, nodes if len(nodes) == len(peers) else peers, strict=True))

    @property
    def rounds(self) -> int:
        """The number of training rounds."""
        return validate(TrainingTerms, self.terms["training"], "--set training").rounds
