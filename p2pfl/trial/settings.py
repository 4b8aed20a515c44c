"""The options of a trial, checked before any process starts."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from p2pfl.core.base_charter import check_name
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import Lists
from p2pfl.core.settings import merged, validate
from p2pfl.core.terms import SecurityTerms, TrainingTerms
from p2pfl.core.terms.series import Parameters
from p2pfl.gossip.overlay.topology import overlay
from p2pfl.node.charter.chosen_topology import are_numbered, for_members, nodes_of
from p2pfl.node.charter.default_steps import script_steps_max
from p2pfl.node.charter.noise_terms import ROUNDS_WITH_NOISE, Epsilon, with_script_noise
from p2pfl.node.disk.script_notes import Length
from p2pfl.node.jobs.training.job_file import SECTIONS
from p2pfl.script.arguments import named_in
from p2pfl.script.runner import Script

SITE = "{site}"
"""In the script's arguments, this stands for the name of each copy's site."""
MAX_DEFAULT_ROUNDS = 1000
"""More steps are probably batches, for which a round each would be slow. A guess."""
ROUNDS_FOR_BATCHES = 100
"""Such a script gets so many rounds. A guess."""
FEWEST_STEPS = 5
"""A trial neither chooses nor advises rounds with fewer steps. A guess."""
_TABLES = (*SECTIONS, "security")
"""Real members choose `security` for their consortium, and the others for each job."""


@dataclass(frozen=True)
class TrialSettings:
    """The options of `p2pfl run`. `terms` has the tables of the job's settings, with `training.rounds`.

    Raises:
        InvalidConfig: an option cannot be used.
    """

    script: Script
    terms: Mapping[str, Any]
    arguments: Sequence[str] = field(default=(), repr=False)
    peers: int = 4
    alpha: float | None = None
    seed: int = 0
    weighted: bool = False
    sites: Sequence[str] = ()
    share_metrics: bool = False
    epsilon: Epsilon = "none"
    has_default_rounds: bool = False
    parameters: Parameters = field(default_factory=dict)
    further_values: Lists = field(default_factory=dict, repr=False)
    """A survey's result, which the trial adds to its own lists."""
    has_baselines: bool = True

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
        self._verify_sites()
        named_in(self.arguments, self.parameters)
        if recorded := self.terms.get("shared", {}).keys() - {"every"}:
            raise InvalidConfig(f"--set shared.{min(recorded)}: a trial records that list; set only shared.every")
        if self.terms.get("shared") and not self.shares_metrics:
            raise InvalidConfig("--set shared.every applies only to shared metrics; add --share-metrics")
        if "privacy" in self.sections() and self.shares_metrics:
            raise InvalidConfig(
                "differential privacy does not work with --share-metrics or training.monitor, whose totals have no "
                "noise; leave them out, and evaluate the model in a job of its own: propose --continue JOB --rounds 0 "
                "--epsilon 1"
            )
        if "privacy" in self.sections() and self.further_values:
            raise InvalidConfig(
                "differential privacy does not cover the result of a survey; leave out --inputs, and write the lists "
                "into the script from a public source"
            )
        validate(SecurityTerms, self.terms.get("security", {}), "security")
        topology = self.averaging.get("topology", "groups")
        if topology != "edges":
            overlay(str(topology), self.peers, seed=0)  # Not every graph exists for so many peers.

    def _verify_sites(self) -> None:
        has_placeholder = any(SITE in argument for argument in self.arguments)
        if not self.sites:
            if has_placeholder:
                raise InvalidConfig(
                    f"the script's arguments have {SITE}; name the sites, as in --sites north,south,east"
                )
            return
        folded = [site.casefold() for site in self.sites]  # Names become folders.
        for site in self.sites:
            try:
                check_name(site)
            except ValueError as error:
                raise InvalidConfig(f"--sites: {error}") from error
            if folded.count(site.casefold()) > 1:
                raise InvalidConfig(f"--sites has {site} twice; name each site once")
        if not has_placeholder:
            raise InvalidConfig(
                f"--sites: no argument of the script has {SITE}, so all sites would load the same data; "
                f"end the command with its arguments, as in -- {SITE}.npz"
            )
        nodes = nodes_of(self.terms.get("averaging", {}))
        names_sites = not are_numbered(nodes) or set(nodes) & set(self.sites)
        if names_sites and (odd := set(nodes) ^ set(self.sites)):
            raise InvalidConfig(f"only one of --sites and the graph has {min(odd)!r}; give both the same names")

    def for_steps(self, total_steps: int | None) -> TrialSettings:
        """Return the settings with rounds that suit the script's steps, unless the user has chosen them."""
        if not self.has_default_rounds or (total_steps is None and self.epsilon == "none"):
            return self
        rounds = total_steps or ROUNDS_WITH_NOISE
        if rounds > MAX_DEFAULT_ROUNDS:  # The first copy may have the batches of all peers together.
            rounds = min(ROUNDS_FOR_BATCHES, rounds // (self.peers * FEWEST_STEPS))
        return replace(self, terms=merged(self.terms, {"training": {"rounds": rounds}}))

    def advice_on_rounds(self, length: Length | None, steps_in_round: float) -> str:
        """Return a line if the default gives hundreds of rounds with one optimizer step each, and fewer would work."""
        fewer = min(ROUNDS_FOR_BATCHES, self.rounds // (self.peers * FEWEST_STEPS))
        is_slow = self.has_default_rounds and self.rounds > ROUNDS_FOR_BATCHES and 0 < steps_in_round <= 1
        if not (is_slow and fewer and length is not None and length.fits(fewer)):
            return ""
        return f"each of the {self.rounds} rounds has one step; --rounds {fewer} is faster, and reveals less of a batch"

    def for_adam(self) -> TrialSettings:
        """Return the settings for a script that trains with Adam. The user's own `training.share_moments` stays."""
        return replace(self, terms=merged({"training": {"share_moments": True}}, self.terms))

    def sections(self) -> dict[str, Any]:
        """Return `terms` with the steps and the noise that a proposal would get for `epsilon`."""
        if self.epsilon == "none":
            return dict(self.terms)
        sections = with_script_noise(self.terms, self.epsilon)
        steps = sections["training"]["local_steps"]
        steps_max = steps if "local_steps" in self.terms["training"] else script_steps_max(steps)
        return merged({"training": {"steps_max": steps_max}}, sections)

    def arguments_of(self, site: str) -> list[str]:
        """Return the script's arguments at a site."""
        return [argument.replace(SITE, site) for argument in self.arguments]

    @property
    def averaging(self) -> dict[str, Any]:
        """The charter's `[averaging]`, in which the peers stand for the nodes of the user's graph."""
        averaging = self.terms.get("averaging", {})
        if not self.sites:
            return for_members(averaging, list(self.labels))
        if set(nodes_of(averaging)) == set(self.sites):
            return dict(averaging)
        return for_members(averaging, sorted(self.sites))  # as in a job

    @property
    def labels(self) -> dict[str, str]:
        """For each peer, its name in the user's graph, or else its own."""
        if self.sites:
            return {site: site for site in self.sites}
        peers = [f"peer-{index}" for index in range(self.peers)]
        nodes = nodes_of(self.terms.get("averaging", {}))
        return dict(zip(peers, nodes if len(nodes) == len(peers) else peers, strict=True))

    @property
    def rounds(self) -> int:
        """The number of training rounds."""
        return self.training.rounds

    @property
    def training(self) -> TrainingTerms:
        """The charter's `[training]`."""
        return validate(TrainingTerms, self.terms["training"], "--set training")

    @property
    def shares_metrics(self) -> bool:
        """Whether the user has asked for shared metrics, or for a best model, which needs them."""
        return self.share_metrics or self.training.monitor is not None
