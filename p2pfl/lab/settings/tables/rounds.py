"""The tables of a scenario that say what peers do in a round: they train, add noise, compress, and average.

A *scenario* is the file that describes a simulated training; a *charter* is the agreement under which real peers train.
`Training` and `Averaging` inherit the keys of a charter's tables. They add keys that only the simulator has, and refuse
those that it cannot simulate. *Masks* hide the single vectors in a sum.

The classes' docstrings are also the user's reference: `p2pfl scenario explain` prints them.
"""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationInfo, field_validator, model_validator

from p2pfl.core.settings import Settings
from p2pfl.core.terms import MAX_EPSILON, AveragingTerms, TrainingTerms
from p2pfl.core.terms.training import stored_algorithm
from p2pfl.lab.settings.rates import RATES
from p2pfl.lab.settings.tables.names import Name, checked_name, checked_options
from p2pfl.lab.theory.compress import COMPRESSORS

MASKABLE = ("groups", "stars")
"""Topologies whose sums do not overlap. Only there can masks hide a single update."""
NOT_SIMULATED: Mapping[str, tuple[str, ...]] = {
    "training": ("patience", "steps_max"),
    "averaging": (
        "edges", "regroup", "weights", "samples_max", "weight_classes", "defense", "bounds", "combine_groups",
    ),
}  # fmt: skip
"""Keys of a charter that would change a run's results, but are not simulated. Scenarios that set them are refused."""
FORMER_COMPRESSORS: Mapping[str, str] = {"quantise": "quantize"}
"""Compressors that had another name in release 0.1.0, with their present name."""


class Training(TrainingTerms):
    """The local training of a round. A peer draws its minibatches from its own examples, with replacement.

    Attributes:
        algorithm: one of the algorithms that `p2pfl scenario explain` lists, or your own `p2pfl.lab.Algorithm` as
            `FILE.py:CLASS`. `d-psgd`, the charter's name, and `fedavg` are `local-sgd` without options.
        options: the algorithm's options, as listed there.
        learning_rate: the learning rate of plain SGD, which then replaces the task's own optimizer. 0: keep the task's
            optimizer.
        schedule: how the learning rate changes from round to round: one of the schedules that `p2pfl scenario explain`
            lists, or your own `p2pfl.lab.RateSchedule` as `FILE.py:CLASS`.
        schedule_options: the schedule's options, as listed there.
        epochs: the local work as a number of passes over an average peer's examples. All peers make epochs * examples /
            batch_size steps, rounded up. 0: make `local_steps` steps.
        window: the time for local steps in a round, in seconds of `cost.step_seconds`, the same for all peers. Steps
            that would begin after it are left out. 0: no limit.
    """

    algorithm: Name = "d-psgd"  # type: ignore[assignment]
    options: dict[str, Any] = Field(default_factory=dict)
    learning_rate: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    schedule: Name = "constant"
    schedule_options: dict[str, Any] = Field(default_factory=dict)
    epochs: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0

    @field_validator("algorithm")
    @classmethod
    def _check_algorithm(cls, name: object) -> object:
        # This switches off the base class's validator of the same name, which allows only algorithms of real peers.
        return stored_algorithm(name)

    @field_validator("schedule")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return checked_name(name, RATES)

    @field_validator(*NOT_SIMULATED["training"])
    @classmethod
    def _is_simulated(cls, value: object, info: ValidationInfo) -> object:
        if value is not None:
            instead = "the table stopping" if info.field_name == "patience" else "training.epochs"
            raise ValueError(f"is not simulated; leave it out, and see {instead}")
        return value

    @field_validator("options")
    @classmethod
    def _drop_empty_options(cls, options: dict[str, Any] | None) -> dict[str, Any] | None:
        # This switches off the base class's validator of the same name, which turns an empty table into None.
        return options


class Averaging(AveragingTerms):
    """Which peers average with each other.

    Attributes:
        topology: one of the topologies that `p2pfl scenario explain` lists, or your own `p2pfl.lab.Topology` as
            `FILE.py:CLASS`.
        options: the topology's options, as listed there.
        gossip_steps: how many times peers average in a round, each time with the next matrix of the topology.
        global_every: after so many rounds, all peers get the average of all, as by an all-reduce (Chen et al. 2021,
            arXiv 2105.09080). 0: never.
        masks: whether masks hide single updates, which only `groups` and `stars` allow. Off by default, unlike in a
            charter. If on, values are rounded to the fixed point of masked sums; no keys are made.
    """

    topology: Name = "groups"  # type: ignore[assignment]
    options: dict[str, Any] = Field(default_factory=dict)
    gossip_steps: Annotated[int, Field(ge=1, le=1000)] = 1
    global_every: Annotated[int, Field(ge=0)] = 0
    masks: Literal["on", "off"] = "off"

    @field_validator(*NOT_SIMULATED["averaging"])
    @classmethod
    def _is_simulated(cls, value: object, info: ValidationInfo) -> object:
        key = str(info.field_name)
        if value == cls.model_fields[key].default:
            return value
        if key == "defense":
            raise ValueError("leave it out; set defense.rule")
        raise ValueError("is not simulated; leave it out")

    @model_validator(mode="after")
    def _can_be_run(self) -> "Averaging":
        if self.masks == "on" and self.topology not in MASKABLE:
            raise ValueError(
                f"masks are on and the topology is {self.topology}; take {' or '.join(MASKABLE)}, or set masks to off"
            )
        return self


class PrivacyTerms(Settings):
    """Noise for differential privacy in masked sums, chosen so that the whole run stays within epsilon and delta.

    Each peer clips its update to the norm training.clip_norm and adds noise. The noise counts as that of the honest
    members alone, in the smallest sum that is allowed. See `p2pfl.core.privacy` for what epsilon and delta mean.

    Attributes:
        epsilon: the privacy budget of the whole run. 0: no noise.
        delta: the probability with which epsilon may be exceeded.
        survivors: the smallest number of peers in a sum, if it is larger than averaging.colluders requires.
    """

    epsilon: Annotated[float, Field(ge=0, le=MAX_EPSILON)] = 0.0
    delta: Annotated[float, Field(ge=1e-12, le=0.01)] = 1e-5
    survivors: Annotated[int, Field(ge=3)] | None = None


class CompressionTerms(Settings):
    """How the vectors that peers send are compressed. The bytes of a compressed vector are counted exactly.

    With compression, peers send changes. Each receiver keeps a copy of what it knows of the sender's vector, so the
    topology must be the same in all rounds. Only rand-k works with every topology and with masks: all peers send the
    values at the same positions, these are averaged, and the others stay unchanged. It needs neither error_feedback nor
    gamma. Bytes for fetching what a peer missed while it was away are not counted.

    Attributes:
        name: one of the compressors that `p2pfl scenario explain` lists, or your own `p2pfl.lab.Compressor` as
            `FILE.py:CLASS`.
        options: the options of your own compressor.
        ratio: for rand-k and top-k: the fraction of the values that is sent. The default is a guess.
        bits: for quantize: the bits of each value.
        rank: for low-rank: the rank of the matrices that approximate those of the model.
        error_feedback: whether what was left out is added to the next message (Koloskova et al. 2019, arXiv 1902.00340)
            or is lost (Tang et al. 2018, arXiv 1803.06443).
        gamma: with error_feedback, the step size of the averaging. The more is left out, the smaller it has to be, or
            errors grow from round to round. 1 works for 8 bits; the authors of choco-sgd take 0.5 for sign on a ring
            of 16.
    """

    name: Name = "none"
    options: dict[str, Any] = Field(default_factory=dict)
    ratio: Annotated[float, Field(gt=0, le=1)] = 0.1
    bits: Annotated[int, Field(ge=2, le=8)] = 8
    rank: Annotated[int, Field(ge=1)] = 2
    error_feedback: bool = True
    gamma: Annotated[float, Field(gt=0, le=1)] = 1.0

    @field_validator("name")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return checked_name(FORMER_COMPRESSORS.get(name, name), COMPRESSORS)

    @field_validator("options")
    @classmethod
    def _check_options(cls, options: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        return checked_options(options, info.data.get("name"))

    @property
    def linear(self) -> bool:
        """Whether compressed vectors can be summed. Those of your own compressors cannot."""
        return self.name in COMPRESSORS and COMPRESSORS[self.name].linear
