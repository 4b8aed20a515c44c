"""The settings of a scenario: a network, its data, an algorithm, and the faults and attacks that disturb it.

Each table of a scenario file is a class here. The docstrings are also the user's reference: `p2pfl scenario explain`
prints them. The tables [training], [averaging] and [security] have the same keys as a charter. `Scenario.hash`
identifies a run, because a run is a pure function of its settings. Files are read in
`p2pfl.lab.settings.scenario_files`.

A scenario runs on one of two *engines*. `dense` computes the models of all peers as stacked tensors, without messages.
`simnet` runs the code of real peers over a simulated network. A *charter* is the agreement under which real peers
train. Many settings take the name of something built in, or a user's class as `FILE.py:CLASS`.

This file is long because it is a list of settings; there is no other logic in it than how they fit together.
"""

import hashlib
import json
from collections.abc import Collection, Mapping
from importlib.metadata import version
from typing import Annotated, Any, Literal

import tomlkit
from pydantic import BeforeValidator, Field, ValidationInfo, field_validator, model_validator

from p2pfl.core.charter import check_name
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.terms import MAX_EPSILON, AveragingTerms, SecurityTerms, TrainingTerms
from p2pfl.lab.attacks import ATTACKS
from p2pfl.lab.settings.named_files import identified
from p2pfl.lab.settings.rates import RATES
from p2pfl.lab.theory.compress import COMPRESSORS
from p2pfl.lab.theory.robust import RULES, rule, verify_masks
from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.loading.notebook import save_task

PARTITIONS = ("iid", "dirichlet", "classes", "quantity", "order", "replacement", "owners")
"""The partitions that `DataTerms` explains."""

MASKABLE = ("groups", "stars")
"""Topologies whose sums do not overlap. Only there can masks hide a single update."""

NOT_SIMULATED: Mapping[str, tuple[str, ...]] = {
    "training": ("patience",),
    "averaging": ("edges", "regroup", "weights", "samples_max", "weight_classes", "defense", "combine_groups"),
}  # fmt: skip
"""Keys of a charter that would change a run's results, but are not simulated. Scenarios that set them are refused."""
COMPRESSING = ("bits", "change_clip", "random_parts", "parts")
"""Keys of a charter's `averaging` by which real peers send less. Only the engine simnet has them."""

FORMER_TABLES: Mapping[str, str] = {"defence": "defense"}
"""Tables that had another name in release 0.1.0, with their present name. Files with the former name are still read."""

FORMER_COMPRESSORS: Mapping[str, str] = {"quantise": "quantize"}
"""The same for the values of `compression.name`."""

NEWER_SETTINGS = (
    *("data.options", "training.schedule", "training.schedule_options", "averaging.gossip_steps"),
    *("averaging.global_every", "compression.options", "attackers.options", "defense.options"),
)
"""Settings that are newer than the first stored runs. A run's hash leaves them out if they have their defaults, so that
those runs are still found."""

_Fraction = Annotated[float, Field(ge=0, le=1)]
_Probability = Annotated[float, Field(ge=0, lt=1)]


def _class_as_name(value: object) -> object:
    """Return a class as `FILE.py:CLASS`, and any other value as it is. A notebook's class is saved to a file first."""
    return save_task(value) if isinstance(value, type) else value


_Name = Annotated[str, BeforeValidator(_class_as_name)]
"""The name of something that p2pfl has, or a class of one's own; see `p2pfl.lab.settings.named_files`."""


def _checked_name(name: str, names: Collection[str]) -> str:
    """Return a name if it is one of `names`, or a class in a user's file."""
    if name not in names and not is_own(name):
        raise ValueError(f"{name!r} is unknown; there are {', '.join(names)}, or your own as FILE.py:CLASS")
    return name


def _checked_options(options: dict[str, Any], name: str | None) -> dict[str, Any]:
    """Return `options`, which only a user's class may have. What is built in has keys such as `alpha` instead.

    `name` is the setting that the options belong to; None if that was invalid, and has an error of its own.
    """
    if options and name is not None and not is_own(name):
        raise ValueError(f"are for a class of your own; {name} has its options as keys of this table")
    return options


class DataTerms(Settings):
    """The training data, and how it is divided among the peers. All peers share the same held-out examples.

    Every peer makes the same number of local steps and has the same weight in averages, however many examples it has.

    Attributes:
        task: the name of a built-in task, or `file.py:ClassName`, with the file relative to the scenario file. In
            Python also the class itself, which `p2pfl.save_task` then writes into a file if it is from a notebook.
        settings: the task's settings, such as a path: what a peer has under `[data]` in its peer.toml.
        partition: how examples are divided. `iid`: at random, in equal parts. `dirichlet`: by class; the lower alpha
            is, the fewer classes each peer has. Each peer's shares of the C classes are drawn from a Dirichlet
            distribution (Hsu, Qi, Brown 2019, arXiv 1909.06335; their alpha is C times this one). `classes`: a fixed
            number of classes for each peer (McMahan et al. 2017, arXiv 1602.05629). `quantity`: at random, in parts
            that differ more in size the lower alpha is (Li et al. 2022, arXiv 2102.02079). `order`: in equal parts, in
            the order of the examples, for tasks that generate data for a given number of peers (`quadratics` and
            `synthetic`). `replacement`: each peer draws `examples` from all of them with replacement, so that there are
            enough for any number of peers. `owners`: each peer has all examples of one or more owners, such as the
            writers of texts, if the task knows them (`Data.owners`). `FILE.py:CLASS`: your own `p2pfl.lab.Partition`.
        options: the options of your own partition.
        alpha: the concentration of `dirichlet` and `quantity`.
        classes: for `classes`: how many classes each peer has. The default of 2 is that of the paper.
        examples: for `replacement`: how many examples each peer draws. The default is a guess.
    """

    task: _Name = "digits"
    settings: dict[str, Any] = Field(default_factory=dict)
    partition: _Name = "dirichlet"
    options: dict[str, Any] = Field(default_factory=dict)
    alpha: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 0.5
    classes: Annotated[int, Field(ge=1)] = 2
    examples: Annotated[int, Field(ge=1)] = 64

    @field_validator("partition")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return _checked_name(name, PARTITIONS)

    @field_validator("options")
    @classmethod
    def _check_options(cls, options: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        return _checked_options(options, info.data.get("partition"))


class Training(TrainingTerms):
    """The local training of a round. A peer draws its minibatches from its own examples, with replacement.

    Attributes:
        algorithm: one of the algorithms that `p2pfl scenario explain` lists, or your own `p2pfl.lab.Algorithm` as
            `FILE.py:CLASS`. `d-psgd`, the charter's name, is `local-sgd` without options.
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

    algorithm: _Name = "d-psgd"  # type: ignore[assignment]
    options: dict[str, Any] = Field(default_factory=dict)
    learning_rate: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    schedule: _Name = "constant"
    schedule_options: dict[str, Any] = Field(default_factory=dict)
    epochs: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0

    @field_validator("algorithm")
    @classmethod
    def _check_algorithm(cls, name: object) -> object:
        # This switches off the base class's validator of the same name, which allows only algorithms of real peers.
        return name

    @field_validator("schedule")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return _checked_name(name, RATES)

    @field_validator(*NOT_SIMULATED["training"])
    @classmethod
    def _is_simulated(cls, value: object) -> object:
        if value is not None:
            raise ValueError("is not simulated; leave it out, and see the table stopping")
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

    topology: _Name = "groups"  # type: ignore[assignment]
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

    name: _Name = "none"
    options: dict[str, Any] = Field(default_factory=dict)
    ratio: Annotated[float, Field(gt=0, le=1)] = 0.1
    bits: Annotated[int, Field(ge=2, le=8)] = 8
    rank: Annotated[int, Field(ge=1)] = 2
    error_feedback: bool = True
    gamma: Annotated[float, Field(gt=0, le=1)] = 1.0

    @field_validator("name")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return _checked_name(FORMER_COMPRESSORS.get(name, name), COMPRESSORS)

    @field_validator("options")
    @classmethod
    def _check_options(cls, options: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        return _checked_options(options, info.data.get("name"))

    @property
    def linear(self) -> bool:
        """Whether compressed vectors can be summed. Those of your own compressors cannot."""
        return self.name in COMPRESSORS and COMPRESSORS[self.name].linear


class AttackerTerms(Settings):
    """Which peers attack, and how. The attackers are the last peers; each seed draws their places in the topology.

    Only honest peers and their mean model are evaluated. The engine simnet runs those attacks that do not need to know
    what the other peers send.

    Attributes:
        attack: one of the attacks that `p2pfl scenario explain` lists, or your own `p2pfl.lab.Attack` as
            `FILE.py:CLASS`; `none`: all peers are honest.
        options: the options of your own attack.
        count: the number of attackers.
        fraction: the fraction of all peers that attack, rounded to whole peers; an alternative to count.
        strength: the strength of the attack, as listed there. Leave it out for the attack's default.
    """

    attack: _Name = "none"
    options: dict[str, Any] = Field(default_factory=dict)
    count: Annotated[int, Field(ge=0)] = 0
    fraction: Annotated[float, Field(ge=0, lt=1)] = 0.0
    strength: Annotated[float, Field(allow_inf_nan=False)] | None = None

    @field_validator("attack")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return _checked_name(name, ("none", *ATTACKS))

    @field_validator("options")
    @classmethod
    def _check_options(cls, options: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        return _checked_options(options, info.data.get("attack"))

    @model_validator(mode="after")
    def _is_whole(self) -> "AttackerTerms":
        if self.count and self.fraction:
            raise ValueError("both count and fraction are set; leave one out")
        if self.attack != "none" and not self.count and not self.fraction:
            raise ValueError(f"the attack is {self.attack}, but there are no attackers; set count or fraction")
        return self

    def among(self, peers: int) -> int:
        """Return how many of `peers` peers attack."""
        if self.attack == "none":
            return 0
        return self.count or round(self.fraction * peers)


class DefenseTerms(Settings):
    """The robust aggregation rule with which a peer combines the vectors it received, in place of the weighted mean.

    A rule that compares single updates needs averaging.masks off. In groups, each member then sends its vector to every
    other member.

    Attributes:
        rule: one of the rules that `p2pfl scenario explain` lists, or your own `p2pfl.lab.Rule` as `FILE.py:CLASS`;
            `none`: the weighted mean.
        options: the options of your own rule.
        share: the fraction of the weight that may come from attackers: what a trimmed mean cuts off on each side, what
            clipping may remove, and f of Krum as a fraction of the vectors. The default is a guess.
        radius: for clipping: the norm to which differences are clipped. 0: chosen in each round from `share`.
    """

    rule: _Name = "none"
    options: dict[str, Any] = Field(default_factory=dict)
    share: Annotated[float, Field(ge=0, lt=0.5)] = 0.2
    radius: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0

    @field_validator("rule")
    @classmethod
    def _is_known(cls, name: str) -> str:
        return _checked_name(name, RULES)

    @field_validator("options")
    @classmethod
    def _check_options(cls, options: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        return _checked_options(options, info.data.get("rule"))


class Faults(Settings):
    """Peers that are away, and messages that are lost, drawn from the seed.

    A peer that is away keeps its model, and no other peer averages with it. In groups, the members that are present
    average among themselves. Elsewhere a peer keeps the weight of neighbors that are away for its own model.

    Attributes:
        missed: the probability that a peer trains but misses the exchange of a round. Only for the engine dense.
        leave: the probability that a peer that is present leaves before a round.
        rejoin: the probability that a peer that is away returns before a round, with the model it left with.
        parts: the number of equal parts into which the network is split for a while, drawn from the seed. Peers of
            different parts do not reach each other. 1: no split.
        split: the number of rounds after which the network is split. The default is a guess.
        heal: the number of rounds after which all peers reach each other again. The default is a guess.
        loss: the probability that a message is lost. Only for the engine simnet, which sends messages.
    """

    missed: _Probability = 0.0
    leave: _Probability = 0.0
    rejoin: _Fraction = 0.1
    parts: Annotated[int, Field(ge=1)] = 1
    split: Annotated[int, Field(ge=0)] = 20
    heal: Annotated[int, Field(ge=0)] = 60
    loss: _Probability = 0.0

    @model_validator(mode="after")
    def _heals_after_the_split(self) -> "Faults":
        if self.heal < self.split:
            raise ValueError(f"the network is split after {self.split} rounds and heals after {self.heal}: swap them")
        return self


class Stopping(Settings):
    """When a run stops before its last round. Each seed is judged separately.

    Attributes:
        metric: `consensus`, `loss`, or one of the task's metrics, measured on the mean model; with the prefix `peer_`
            the mean over the models of the evaluated peers. Losses and consensus improve downward, all others upward.
            Empty: run all rounds.
        patience: stop after this many evaluations without an improvement. 0: never.
        improvement: the smallest change that counts as an improvement.
        target: stop when the metric reaches this value. Leave it out for none.
    """

    metric: str = ""
    patience: Annotated[int, Field(ge=0)] = 0
    improvement: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    target: Annotated[float, Field(allow_inf_nan=False)] | None = None

    @model_validator(mode="after")
    def _is_whole(self) -> "Stopping":
        if not self.metric and (self.patience or self.target is not None):
            raise ValueError('patience and target need a metric, such as metric = "accuracy"')
        return self


class EvaluationTerms(Settings):
    """How often models are evaluated on the held-out examples. An evaluation takes longer than a round.

    Attributes:
        times: the largest number of evaluations, spread evenly from before the first round to after the last. The
            default is a guess.
        peers: the number of peers whose own models are evaluated besides the mean model, always the same peers.
    """

    times: Annotated[int, Field(ge=2)] = 50
    peers: Annotated[int, Field(ge=0)] = 16


class Cost(Settings):
    """The model by which the engine dense estimates bytes and seconds. Figures from it are labeled as modelled.

    A peer sends its vector, 4 bytes a value or less if compressed, to each peer that averages it. In groups of m that
    only need sums, it sends 2 (m - 1) / m times its vector, as in a reduce-scatter followed by an all-gather. A round
    takes the time of its local steps, one latency, and the time in which the busiest peer sends or receives its bytes.
    Handshakes, keys and signed statements are not counted. The defaults are guesses for offices on the internet.

    Attributes:
        step_seconds: the seconds of a local step.
        latency: the seconds that a message takes from peer to peer.
        bandwidth: bytes a second of each peer, in each direction.
        slow: the number of slow peers; these are the last ones.
        slowness: how many times as long a slow peer's local steps take.
    """

    step_seconds: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 0.01
    latency: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.05
    bandwidth: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 12.5e6
    slow: Annotated[int, Field(ge=0)] = 0
    slowness: Annotated[float, Field(ge=1, allow_inf_nan=False)] = 1.0


class Scenario(Settings):
    """A scenario. Every setting that is left out has its default.

    Attributes:
        name: the scenario's name, with which the names of its runs' folders begin.
        description: what the scenario shows.
        peers: the number of peers.
        engine: `dense` computes with the models of thousands of peers as stacked tensors, without messages. `simnet`
            runs the protocol and the trainer of real peers, some tens of them, over a simulated network; it has a
            charter's topologies. ad-psgd needs simnet, where it runs in virtual time without the protocol.
        seeds: the random seeds. Each seed draws the partition of the data, the initial model, minibatches, topology and
            faults. All seeds run side by side.
        participation: the fraction of peers that take part in a round, at least one, drawn anew in each round. Only for
            the engine dense; real peers all take part.
        sweep: lists of values by dotted key, such as `"data.alpha" = [0.1, 1.0]`. `p2pfl sweep` runs every combination.
            `--set` replaces the list of a key by one value.
    """

    name: str = "scenario"
    description: str = ""
    engine: Literal["dense", "simnet"] = "dense"
    peers: Annotated[int, Field(ge=2, le=1_000_000)] = 16
    seeds: Annotated[
        tuple[Annotated[int, Field(ge=0, lt=2**53)], ...], Field(strict=False, min_length=1, max_length=1000)
    ] = (0,)  # fmt: skip
    participation: Annotated[float, Field(gt=0, le=1)] = 1.0
    data: DataTerms = DataTerms()
    training: Training = Training()
    averaging: Averaging = Averaging()
    security: SecurityTerms = SecurityTerms()
    privacy: PrivacyTerms = PrivacyTerms()
    compression: CompressionTerms = CompressionTerms()
    attackers: AttackerTerms = AttackerTerms()
    defense: DefenseTerms = DefenseTerms()
    faults: Faults = Faults()
    stopping: Stopping = Stopping()
    evaluation: EvaluationTerms = EvaluationTerms()
    cost: Cost = Cost()
    sweep: dict[str, Annotated[tuple[Any, ...], Field(strict=False, min_length=1)]] = Field(default_factory=dict)

    _check_name = field_validator("name")(check_name)

    @model_validator(mode="before")
    @classmethod
    def _take_former_names(cls, values: object) -> object:
        return with_current_names(values) if isinstance(values, Mapping) else values

    @field_validator("sweep", mode="before")
    @classmethod
    def _name_classes(cls, sweep: object) -> object:
        if not isinstance(sweep, Mapping):
            return sweep
        named = dict(sweep)
        for key, values in sweep.items():
            if isinstance(values, list | tuple):
                named[key] = [_class_as_name(value) for value in values]
        return named

    @field_validator("seeds")
    @classmethod
    def _differ(cls, seeds: tuple[int, ...]) -> tuple[int, ...]:
        if len(set(seeds)) < len(seeds):
            raise ValueError("the same seed is listed twice; remove one")
        return seeds

    @model_validator(mode="after")
    def _fits_masks(self) -> "Scenario":
        """Check the settings that need masks, and those that masks rule out."""
        masks = self.averaging.masks == "on"
        compression = self.compression.name
        if masks and not self.compression.linear:
            raise ValueError(
                f"masks are on, and vectors compressed by {compression} cannot be summed, so they cannot be masked; "
                "take rand-k, or set averaging.masks to off"
            )
        if self.training.algorithm == "choco-sgd" and (masks or not self.compression.error_feedback):
            raise ValueError(
                "choco-sgd sends its updates unmasked and always uses error feedback; set averaging.masks to off, and "
                "leave out compression.error_feedback"
            )
        if masks and is_own(self.defense.rule):
            raise ValueError("defense.rule: your own rule compares single updates; set averaging.masks to off")
        if not is_own(self.defense.rule):
            try:
                verify_masks(rule(self.defense.rule), masks=masks)
            except InvalidConfig as error:
                raise ValueError(str(error)) from error
        if self.privacy.epsilon and not self.training.clip_norm:
            raise ValueError("privacy.epsilon needs training.clip_norm: the noise is a multiple of it")
        if self.privacy.epsilon and (not masks or compression != "none"):
            raise ValueError("privacy.epsilon needs masked sums without compression; set averaging.masks to on")
        return self

    @model_validator(mode="after")
    def _fits_engine_and_peers(self) -> "Scenario":
        if self.faults.loss and self.engine == "dense":
            raise ValueError('faults.loss: the engine dense sends no messages to lose; set engine to "simnet"')
        if self.training.algorithm == "ad-psgd" and self.engine == "dense":
            raise ValueError('ad-psgd is asynchronous, and the engine dense runs in rounds; set engine to "simnet"')
        if self.attackers.among(self.peers) >= self.peers:
            raise ValueError(f"attackers: all {self.peers} peers would attack; leave at least one honest")
        if self.faults.parts > self.peers:
            raise ValueError(f"faults.parts: {self.peers} peers cannot be split into {self.faults.parts} parts")
        return self

    @model_validator(mode="after")
    def _allows_further_averages(self) -> "Scenario":
        """Check the settings that rule out more than one average in a round."""
        averaging = self.averaging
        training = self.training
        if averaging.gossip_steps == 1 and not averaging.global_every:
            return self
        if training.clip_norm or training.algorithm == "choco-sgd":
            reason = "training.clip_norm limits" if training.clip_norm else "choco-sgd makes"
            raise ValueError(f"{reason} one average with neighbors in a round; leave out gossip_steps and global_every")
        plain = averaging.masks == "off" and self.compression.name == "none" and self.defense.rule == "none"
        if averaging.global_every and not plain:
            raise ValueError(
                "averaging.global_every takes the plain mean of all peers; leave out masks, compression and defense"
            )
        return self

    @model_validator(mode="after")
    def _can_compress(self) -> "Scenario":
        runs_protocol = self.engine == "simnet" and self.training.algorithm != "ad-psgd"
        if runs_protocol:
            return self
        for key in COMPRESSING:
            if getattr(self.averaging, key) != AveragingTerms.model_fields[key].default:
                raise ValueError(f'averaging.{key}: is not simulated here; leave it out, or take the engine "simnet"')
        return self

    @property
    def defence(self) -> DefenseTerms:
        """The name of `defense` in release 0.1.0, for programs that use it."""
        return self.defense

    def slowness_of(self, peer: int) -> float:
        """Return how many times as long as usual the local steps of a peer take."""
        return self.cost.slowness if peer >= self.peers - self.cost.slow else 1.0

    def settings(self) -> dict[str, Any]:
        """Return all settings as plain values. Settings that are None are left out, since TOML has no such value."""
        return self.model_dump(mode="json", exclude_none=True)

    def to_toml(self) -> str:
        """Return the text of a scenario file with all settings, defaults included."""
        return tomlkit.dumps(self.settings())

    def hash(self) -> str:
        """Return the hash that identifies a run of this scenario, in hexadecimal.

        It covers everything that the results depend on: the settings without name and description, the version of
        p2pfl, and of files that the scenario names (classes, a graph, data) the contents, not the path.

        Raises:
            InvalidConfig: there is no such file.
        """
        values = self.settings()
        defaults = Scenario().settings()
        for key in ("name", "description", "sweep"):
            values.pop(key)
        for key in NEWER_SETTINGS:
            table, _, name = key.partition(".")
            if values[table][name] == defaults[table][name]:
                values[table].pop(name)
        values = identified(values)  # replaces the paths of files by the hashes of their contents
        hashed = ["p2pfl/scenario/2", version("p2pfl-mesh"), values]
        encoded = json.dumps(hashed, sort_keys=True, separators=(",", ":"), allow_nan=False)
        return hashlib.sha256(encoded.encode()).hexdigest()

    @property
    def folder(self) -> str:
        """The name of a run's folder."""
        return f"{self.name}-{self.hash()[:12]}"


def current_key(key: str) -> str:
    """Return a dotted key with the present name of its table, if that has had another one."""
    table, dot, rest = key.partition(".")
    return f"{FORMER_TABLES.get(table, table)}{dot}{rest}"


def with_current_names(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a scenario's tables under their present names, also in the keys of its sweep.

    A table under its former name replaces one under its present name: a program that was written for release 0.1.0 may
    add the former to `Scenario.settings()`.
    """
    renamed = dict(values)
    for former, current in FORMER_TABLES.items():
        if former in renamed:
            renamed[current] = renamed.pop(former)
    if isinstance(sweep := renamed.get("sweep"), Mapping):
        renamed["sweep"] = {current_key(key) if isinstance(key, str) else key: sweep[key] for key in sweep}
    return renamed
