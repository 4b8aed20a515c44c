"""What other code needs to know of each training algorithm, without torch. Ask `traits_of`, and compare no names.

The algorithms themselves are in `p2pfl.learning.algorithms`.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any

MAX_EXTRAPOLATION = 4
"""In updates: how far `spectral` goes beyond an average. It never went farther on the programs that it was tuned on."""


@dataclass(frozen=True)
class Traits:
    """One algorithm.

    Attributes:
        name: the name in charters and scenarios.
        is_fedavg: whether it only averages whole models, with no options and no state.
        extends_fedavg: whether it is FedAvg under another name unless it has options.
        vectors: how many vectors of the model's size it averages. A second one is a tracker.
        outer_step: None if local steps begin at the average. Otherwise it takes the options, and returns the step
            bound: how many clipped updates a member's model can be away from the last average; 0 if unknown.
        has_global_momentum: whether it takes a momentum from how far each average has moved the model.
        momentum_option: the option that sets its outer momentum. Without `has_global_momentum`, that is 0 by default.
        steps_when_late: whether a member makes the outer step also with an average that lacks its update.
        has_short_memory: whether the outer step needs only the last two averages.
        starts_ahead: whether the outer step only sets the start of the local steps, and is held to its bound. A round's
            model is then the plain average.
        extrapolates: whether it lengthens the weak directions of updates.
        corrects_drift: whether it adds a correction to each update, which it learns from the vector as sent.
        in_own_loop: whether it leaves single steps alone, and so works in a script or a `LoopTask`.
        loop_advice: what such a loop can do instead.
        allows_member_dp: whether it works with member-level DP, and so with both kinds.
        not_for_peers: why only the simulator has it; empty if peers have it, too.
        is_asynchronous: whether it has no rounds.
        for_directed_links: whether it sends weights that make up for links in one direction.
        compresses: whether it applies a scenario's compressor itself.
        shares_a_part: whether personal tensors stay with each member. Most other traits are the inner algorithm's.
        personal: the names or prefixes of those tensors.
        is_own: whether it is a class in a user's file.
    """

    name: str
    is_fedavg: bool = False
    extends_fedavg: bool = False
    vectors: int = 1
    outer_step: Callable[[Mapping[str, float]], float] | None = None
    has_global_momentum: bool = False
    momentum_option: str = ""
    steps_when_late: bool = False
    has_short_memory: bool = False
    starts_ahead: bool = False
    extrapolates: bool = False
    corrects_drift: bool = False
    in_own_loop: bool = False
    loop_advice: str = ""
    allows_member_dp: bool = False
    not_for_peers: str = ""
    is_asynchronous: bool = False
    for_directed_links: bool = False
    compresses: bool = False
    shares_a_part: bool = False
    personal: tuple[str, ...] = ()
    is_own: bool = False

    @property
    def can_clip(self) -> bool:
        """Whether `training.clip_norm` would bound how far a member's vector is from the last average."""
        return self.vectors == 1 and self.outer_step is not _unknown_bound

    @property
    def against_record_dp(self) -> str:
        """Like `against_privacy`. What leaves single steps alone reads only private output, which costs no privacy."""
        if self.extrapolates:
            return "which would lengthen the noise in an update"
        if self.allows_member_dp or (self.in_own_loop and not self.is_own):
            return ""
        return "whose inner algorithm changes single steps" if self.shares_a_part else self.against_privacy

    @property
    def against_privacy(self) -> str:
        """Why it does not work with member-level DP, to follow its name and a comma; empty if it does."""
        if self.allows_member_dp:
            return ""
        if self.is_own:
            return "whose code sees a member's model without noise"
        if self.vectors > 1:
            return "which also sends vectors that have no bound"
        if self.outer_step is not None:
            return "whose outer step moves a model farther from the average than a clipped update"
        if self.corrects_drift:
            return "whose corrections carry an update into later rounds"
        if self.shares_a_part:
            return "whose personal layers the privacy budget does not cover"
        return "whose own momentum is not supported with noise"


def _unknown_bound(_: Mapping[str, float]) -> float:
    return 0.0


def _nesterov_bound(options: Mapping[str, float]) -> float:
    # The momentum adds up to 1 / (1 - beta) updates.
    return 1 + options.get("lr", 0.7) / (1 - options.get("beta", 0.9))


def _fedavgm_bound(options: Mapping[str, float]) -> float:
    return _nesterov_bound({"lr": 1.0, "beta": options.get("beta", 0.5)})


def spectral_bound(options: Mapping[str, float]) -> float:
    """Return the step bound of `spectral`: an update and its extrapolation, which the momentum adds up."""
    return (1 + MAX_EXTRAPOLATION) / (1 - options.get("beta", 0.0))


def _adaptive_bound(options: Mapping[str, float]) -> float:
    # The momentum is a mean of updates, and is divided by at least tau. The step begins one update from the average.
    return 2 + options.get("lr", 0.01) / options.get("tau", 0.001)


_FEDADAM = Traits(
    "fedadam",
    outer_step=_adaptive_bound,
    has_global_momentum=True,
    momentum_option="beta1",
    steps_when_late=True,
    in_own_loop=True,
)
_ROWS = (
    Traits("d-psgd", is_fedavg=True, in_own_loop=True, allows_member_dp=True),
    Traits("local-sgd", extends_fedavg=True, in_own_loop=True),
    Traits("fedprox", allows_member_dp=True, loop_advice="keep fedavg and add the proximal term to your loss"),
    Traits("qg-dsgdm", has_global_momentum=True),
    Traits("diloco", outer_step=_nesterov_bound, momentum_option="beta", has_global_momentum=True, in_own_loop=True),
    _FEDADAM,
    replace(_FEDADAM, name="fedyogi"),
    replace(
        _FEDADAM,
        name="fedavgm",
        outer_step=_fedavgm_bound,
        momentum_option="beta",
        has_short_memory=True,
    ),
    Traits("exact-diffusion", corrects_drift=True, in_own_loop=True),
    Traits(
        "spectral",
        outer_step=spectral_bound,
        momentum_option="beta",
        starts_ahead=True,
        extrapolates=True,
        in_own_loop=True,
    ),
    Traits("spectral-diffusion", extrapolates=True, corrects_drift=True, in_own_loop=True),
    Traits("gradient-tracking", vectors=2),
    Traits("k-gt", vectors=2),
    Traits("partial-sharing", shares_a_part=True, in_own_loop=True),
    Traits(
        "push-sum",
        for_directed_links=True,
        not_for_peers="push-sum is for links that work in one direction, but a charter's work in both; use local-sgd",
    ),
    Traits(
        "choco-sgd",
        compresses=True,
        not_for_peers="choco-sgd needs a copy of each neighbor's state, which peers do not keep; use local-sgd",
    ),
    Traits(
        "d2",
        not_for_peers="d2 needs the same mixing matrix in every round, and an absent peer changes it; "
        "use k-gt with one local step",
    ),
    Traits(
        "ad-psgd",
        is_asynchronous=True,
        not_for_peers="ad-psgd has no rounds, and runs only in the simulator; use local-sgd",
    ),
)
TRAITS: Mapping[str, Traits] = MappingProxyType({row.name: row for row in _ROWS})


def is_own(name: str) -> bool:
    """Return whether a setting names a class in a user's file, and not something that p2pfl has."""
    file, colon, class_name = name.rpartition(":")
    return bool(colon) and file.endswith(".py") and class_name.isidentifier()


def own_traits(name: str, vectors: int = 1, *, outer: bool = True, in_own_loop: bool = False) -> Traits:
    """Return the traits of a user's class. The defaults hold until its file has been run; see `AlgorithmFile`."""
    bound = _unknown_bound if outer else None
    return Traits(name, vectors=vectors, outer_step=bound, in_own_loop=in_own_loop, is_own=True)


def stored_algorithm(name: object) -> object:
    """Return an algorithm's name as charters have it. FedAvg is `d-psgd`, which every release reads."""
    return "d-psgd" if isinstance(name, str) and name.lower() == "fedavg" else name


def traits_of(name: object, options: Mapping[str, Any] | None = None) -> Traits:
    """Return the traits of an algorithm, with those of its `inner` one. The arguments need not be valid."""
    if is_own(str(name)):
        return own_traits(str(name))
    traits = _row(name)
    if not traits.shares_a_part:
        return traits
    options = options or {}
    inner = _row(options.get("inner", "local-sgd"))
    personal = options.get("personal")
    return replace(
        inner,
        name=f"{traits.name} of {inner.name}",
        is_fedavg=False,
        extends_fedavg=False,
        allows_member_dp=False,
        shares_a_part=True,
        personal=tuple(personal) if isinstance(personal, list | tuple) else (),
    )


def _row(name: object) -> Traits:
    stored = str(stored_algorithm(name))
    return TRAITS.get(stored) or Traits(stored)
