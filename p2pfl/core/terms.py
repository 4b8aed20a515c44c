"""The sections of a charter: what is trained, how, with whom it is averaged, and how it is protected.

A *charter* is the TOML file that all members sign before they train together. In each *round*, every member trains on
its own data, and then averages its model with a group of others. *Masks* are random numbers that hide each member's
vector, and cancel in the group's sum. Keys that a later release added default to None, so that older charters keep
their hashes. A newly drafted charter gets better values for some of them, which are constants below.

Each section checks what it can check alone. `p2pfl.core.charter` checks the sections against each other. The classes
stay in one file so that it reads like the charter's reference: one class for each TOML table.
"""

from collections.abc import Mapping
from pathlib import PurePosixPath
from types import MappingProxyType
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import TableTerms

Topology = Literal["groups", "exponential", "ring", "complete", "random-regular", "torus", "hypercube", "path", "edges"]
Algorithm = Literal[
    "d-psgd", "local-sgd", "fedprox", "qg-dsgdm", "diloco", "gradient-tracking", "k-gt", "partial-sharing",
]  # fmt: skip
NOT_FOR_PEERS: Mapping[str, str] = MappingProxyType({
    "push-sum": "push-sum is for links that work in one direction, but a charter's work in both; use local-sgd",
    "choco-sgd": "choco-sgd needs a copy of each neighbor's state, which peers do not keep; use local-sgd",
    "d2": "d2 needs the same mixing matrix in every round, and an absent peer changes it; use k-gt with one local step",
    "ad-psgd": "ad-psgd has no rounds, and runs only in the simulator; use local-sgd",
})  # fmt: skip
"""The algorithms that only scenarios can use, with the reason."""
Edge = Annotated[tuple[str, str], Field(strict=False)]
Names = Annotated[tuple[str, ...], Field(strict=False, max_length=1000)]
Sha256 = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]

CHANGE_CLIP = 0.5
"""The default of `AveragingTerms.change_clip`. Measured on `digits` with 8 peers and the demo's settings: the largest
change of a parameter is 0.54 in round 0 and 0.09 in round 59, and half of the changes are always below 0.002."""
WEIGHT_CLASSES = 4
"""The `averaging.weight_classes` of new charters. Rounding a member's weight to one of 4 values reveals 2 bits about
its number of samples, and changes the weight by at most 12%."""
PROTECTION: Literal[4] = 4
"""The `averaging.protection` of new charters: the highest level."""
ABSENT = 86_400.0
"""The `deadlines.absent` of new charters, in seconds: a day, in which most machines are repaired. A guess."""
MAX_WITH_PATIENCE = 10_000
"""The most rounds of a charter with `training.patience`. Each vector that is sent then has room for the losses of all
rounds, which take 80 kB at this limit."""
LARGE = 16
"""A new charter with at least so many members gets `averaging.combine_groups`."""
MAX_IN_GROUPS = 256
"""How many members a charter with `averaging.combine_groups` may have."""
MAX_PARTS = 64
"""The most `averaging.parts`. With more, models drift apart between two averages of a value; a guess."""
MAX_IN_BYTES = 16
"""The largest `averaging.group_size` with `bits = 8`. A group then has up to 31 members. Their sum must fit into a
byte, which leaves each member only 9 different values."""
SEEDS = 2**32
"""How many seeds of an initial model there are."""
MAX_EPSILON = 128.0
"""Far above any value that protects. The error of sampling noise grows with e^epsilon, and is negligible up to here."""
TABULAR_3 = "0ca1d830b4a2d61d3821380812b22b56c891cb5887bcd37a81fc87454646cd5d"
"""The `task.sha256` of version 3 of the task `tabular`."""


def _check_file(name: str) -> str:
    if not name or name != PurePosixPath(name).name or name == ".." or not name.isprintable() or "\\" in name:
        raise ValueError(f"{name!r} must be a plain name, without a folder, of a file beside the charter")
    return name


class TaskTerms(Settings):
    """What is trained.

    Attributes:
        source: the name of a built-in task, or `file.py:ClassName` for a file beside the charter.
        sha256: the hash of the task's file.
        table: what every member's table holds, for tasks that read tables.
    """

    source: str
    sha256: Sha256
    table: TableTerms | None = None

    @property
    def all_member_rounds(self) -> int:
        """How many rounds at the start have all members in one group: 1 if a first sum scales the columns, else 0."""
        scales_by_sum = self.table is not None and self.table.scaling == "session"
        return 1 if scales_by_sum else 0

    @property
    def is_tabular_3(self) -> bool:
        """Whether the task is version 3 of `tabular`, which reads, scales and holds out each row by itself."""
        return self.source == "tabular" and self.sha256 == TABULAR_3

    @field_validator("source")
    @classmethod
    def _check_source(cls, source: str) -> str:
        file, colon, _ = source.rpartition(":")
        if colon:
            _check_file(file)
        return source


class ModelTerms(Settings):
    """The initial model that all members start from.

    Attributes:
        file: a safetensors file beside the charter.
        sha256: its hash.
        parameters: how many float32 values of the model are averaged.
        averaged: `trained` for the parameters that require a gradient, and the buffers that training changes. All other
            values stay as in the initial model. None, as in older charters, for everything that is floating point.
        constant: with `averaged = "trained"`, the buffers that training does not change.
        seed: for a built-in task, the seed from which every member computes the file's values again; see
            `p2pfl.learning.seeded_weights`. None if the author of the terms chose them.
    """

    file: str
    sha256: Sha256
    parameters: Annotated[int, Field(ge=1)]
    averaged: Literal["trained"] | None = None
    constant: Names | None = None
    seed: Annotated[int, Field(ge=0, lt=SEEDS)] | None = None

    _check_file = field_validator("file")(_check_file)

    @model_validator(mode="after")
    def _check_combinations(self) -> "ModelTerms":
        if self.constant is not None and self.averaged is None:
            raise ValueError('constant applies only to averaged = "trained"; remove it, or set averaged to trained')
        return self


class TrainingTerms(Settings):
    """What each peer does in a round. The defaults are the settings with which the task `digits` was measured.

    Attributes:
        algorithm: `d-psgd` makes local steps with the task's optimizer, then averages. The others are in
            `p2pfl.learning.algorithms`.
        options: the algorithm's options, by name.
        rounds: how many rounds have local steps.
        local_steps: the steps of a peer in a round.
        batch_size: the examples in a step.
        window: seconds after which a peer begins no more local steps in a round, so that a slow peer contributes the
            steps that it has made; 0 for no limit.
        clip_norm: the largest L2 norm of a peer's update in a round. Larger updates are scaled down. 0 for no limit.
        learning_rate: the learning rate of plain SGD, which then replaces the task's own optimizer. None to keep that.
        patience: the number of rounds without a lower held-out loss after which all members make no more local steps,
            and return to the best average; see `p2pfl.learning.trainers.stopping_trainer`. None to train in all rounds.
    """

    algorithm: Algorithm = "d-psgd"
    options: dict[str, bool | int | float | str | Names] | None = None
    rounds: Annotated[int, Field(ge=0, le=10_000_000)] = 60
    local_steps: Annotated[int, Field(ge=1)] = 2
    batch_size: Annotated[int, Field(ge=1)] = 32
    window: Annotated[float, Field(ge=0, le=10_000_000, allow_inf_nan=False)] = 0.0
    clip_norm: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    learning_rate: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = None
    patience: Annotated[int, Field(ge=1)] | None = None

    @field_validator("algorithm", mode="before")
    @classmethod
    def _check_algorithm(cls, name: object) -> object:
        if name in NOT_FOR_PEERS:
            raise ValueError(NOT_FOR_PEERS[str(name)])
        return name

    @field_validator("options")
    @classmethod
    def _drop_empty_options(cls, options: dict[str, Any] | None) -> dict[str, Any] | None:
        return options or None

    @model_validator(mode="after")
    def _check_patience(self) -> "TrainingTerms":
        if self.patience is None:
            return self
        if self.algorithm != "d-psgd":
            raise ValueError(f"patience does not work with algorithm = {self.algorithm}; remove it, or set d-psgd")
        if self.rounds > MAX_WITH_PATIENCE:
            raise ValueError(
                f"with patience, rounds may be up to {MAX_WITH_PATIENCE}, because each has its losses in every vector"
            )
        return self


class AveragingTerms(Settings):
    """Who averages with whom, and until when.

    Attributes:
        topology: `groups` draws new groups for each round. Any other topology is a fixed graph. With masks, centers are
            drawn on that graph, and each averages with all its neighbors. Without masks all neighbors average with each
            other. `edges` is the graph given by `edges`.
        edges: pairs of members' names, for the topology `edges`.
        regroup: `each-round` draws new groups in each round. `never` draws cohorts that always stay together, and each
            round's groups are unions of cohorts.
        group_size: the intended number of members in a group. A group has at most twice as many, less one. With the
            default, two members may drop out of a round, and rounds are still short.
        colluders: how many members may cooperate without being able to forge an average or to learn others' updates.
            The default is a guess.
        topology_seed: the seed of the topology `random-regular`.
        masks: whether masks hide each member's update. Without them, neighbors see each other's updates.
        weights: whether all members have the same weight in an average, or the weight samples / samples_max.
        samples_max: the largest number of samples of any member. Required with `weights = samples`, and only then.
        weight_classes: with `weights = samples`, how many weights there are. Members round theirs to the nearest, so
            that totals show a member's class at most. None for exact weights, from which everybody learns each member's
            number of samples after some rounds.
        alpha_min: the smallest weight of a member. If all but one weight were tiny, a sum would nearly equal one
            member's vector. The default is a guess.
        clip: with masks, the largest absolute value of a parameter or buffer that is represented. The resolution of a
            sum is clip / 2^31 times the number of members.
        bits: with masks, the size of a word in a sum: 32, to average whole models; or 16 or 8, to average the changes
            since the last average, which takes a half or a quarter of the traffic. Members with different last averages
            always use 32.
        change_clip: with `bits = 16`, the largest absolute change of a parameter that is represented. The rest of a
            larger change goes into later sums. The default is `CHANGE_CLIP`.
        random_parts: into how many random parts the model is divided. Each round averages one of them (rand-k), which
            divides the traffic by that number. None to average the whole model in each round.
        parts: the same with a fixed cycle of parts.
        audit: whether random inner products check each sum before anybody adopts it; without masks, only in groups and
            with `protection = 4`.
        protection: which protections against dishonest members are in force. 2: members that lie are found by proof and
            excluded, and the last average is checked like all others. 3: also those that sign false sums. 4: sums
            of stars and sums without masks are checked, too, and members with different last averages end with their
            median. None for the protections of the first release.
        defense: `group-median` lets each group announce its average to all members, and all take the median of each
            value over the groups. With `norm-check` members prove that no update is longer than `training.clip_norm`.
            None: each group takes its own average, and updates can have any length.
        combine_groups: whether members combine the averages of groups where all need the same average, instead of
            meeting in one sum. It has no effect below `LARGE` members. None in the first release.
        tolerance: after training, peers go on averaging until their consensus distance is below this. The default is
            far below what changes a prediction of the built-in tasks.
        settle_rounds: the most rounds of averaging after training. The default is a guess.
    """

    topology: Topology = "groups"
    edges: Annotated[tuple[Edge, ...], Field(strict=False)] = ()
    regroup: Literal["each-round", "never"] = "each-round"
    group_size: Annotated[int, Field(ge=3, le=32)] = 8
    colluders: Annotated[int, Field(ge=0, le=30)] = 1
    topology_seed: Annotated[int, Field(ge=0)] = 0
    masks: Literal["on", "off"] = "on"
    weights: Literal["equal", "samples"] = "equal"
    samples_max: Annotated[int, Field(ge=1, le=2**53)] | None = None
    weight_classes: Annotated[int, Field(ge=2, le=16)] | None = None
    alpha_min: Annotated[float, Field(ge=1e-3, le=1, allow_inf_nan=False)] = 0.5
    clip: Annotated[float, Field(ge=1e-9, le=1e9, allow_inf_nan=False)] = 64.0
    bits: Literal[32, 16, 8] = 32
    change_clip: Annotated[float, Field(ge=1e-9, le=1e9, allow_inf_nan=False)] | None = None
    random_parts: Annotated[int, Field(ge=2, le=MAX_PARTS)] | None = None
    parts: Annotated[int, Field(ge=2, le=MAX_PARTS)] | None = None
    audit: Literal["full", "off"] = "full"
    protection: Literal[2, 3, 4] | None = None
    defense: Literal["group-median", "norm-check"] | None = None
    combine_groups: Literal[True] | None = None
    tolerance: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 1e-6
    settle_rounds: Annotated[int, Field(ge=0, le=100_000)] = 500

    @model_validator(mode="after")
    def _check_combinations(self) -> "AveragingTerms":
        if self.topology == "edges" and not self.edges:
            raise ValueError("topology = edges needs edges; add them, or choose another topology")
        if self.topology != "edges" and self.edges:
            raise ValueError(f"edges do not apply to topology = {self.topology}; remove them, or set topology to edges")
        if self.regroup == "never" and self.topology != "groups":
            raise ValueError(f"regroup = never does not apply to topology = {self.topology}; remove regroup")
        if self.weights == "samples" and self.samples_max is None:
            raise ValueError(
                "weights = samples needs samples_max; set it to the largest number of samples of any member"
            )
        if self.weights == "equal" and self.samples_max is not None:
            raise ValueError("samples_max applies only to weights = samples; remove it, or set weights to samples")
        if self.bits != 32 and self.masks == "off":
            raise ValueError(f"bits = {self.bits} needs masks; set masks to on, or bits to 32")
        if self.bits == 8 and (self.topology != "groups" or self.group_size > MAX_IN_BYTES or self.clip < 1):
            raise ValueError(
                f"bits = 8 needs topology = groups, a group_size of at most {MAX_IN_BYTES}, and a clip of at least 1; "
                "change them, or set bits to 16"
            )
        if self.bits != 16 and self.change_clip is not None:
            raise ValueError("change_clip applies only to bits = 16; remove it, or set bits to 16")
        if self.defense is not None and self.topology != "groups":
            raise ValueError(
                f"defense = {self.defense} needs groups, not topology = {self.topology}; remove one of them"
            )
        if self.defense is not None and self.bits != 32:
            raise ValueError(f"defense = {self.defense} needs whole models, not changes; set bits to 32")
        if self.defense == "norm-check":
            self._check_norm_check()
        return self

    @model_validator(mode="after")
    def _check_parts(self) -> "AveragingTerms":
        if self.random_parts and self.parts:
            raise ValueError("random_parts replaces parts; remove parts")
        if (key := self.parts_key) and (self.topology != "groups" or self.defense is not None):
            raise ValueError(f"{key} needs topology = groups, and no defense; change them, or remove {key}")
        return self

    @model_validator(mode="after")
    def _check_combining(self) -> "AveragingTerms":
        if self.combine_groups and not self.can_combine:
            raise ValueError("combine_groups needs topology = groups and protection = 4; set them, or remove it")
        return self

    @property
    def can_combine(self) -> bool:
        """Whether the other settings allow `combine_groups`."""
        return self.topology == "groups" and self.protection == PROTECTION

    @property
    def parts_key(self) -> str | None:
        """The key that divides the model into parts; None if each round averages the whole model."""
        if self.random_parts:
            return "random_parts"
        return "parts" if self.parts else None

    def _check_norm_check(self) -> None:
        protection = self.protection or PROTECTION  # Any level will do. Without one, the error advises the highest.
        needed = {"masks": "on", "audit": "full", "protection": protection, "weights": "equal"}
        for key, value in needed.items():
            if getattr(self, key) != value:
                raise ValueError(f"defense = norm-check needs {key} = {value}; set it, or remove defense")
        if self.colluders > 1:
            raise ValueError(
                "defense = norm-check needs colluders = 1, because it finds one attacker; set it, or remove defense"
            )

    @property
    def max_change(self) -> float | None:
        """The largest absolute change of a parameter that is represented; None if whole models are averaged.

        With `bits = 8`, the range of a sum adapts to the changes. This value then only scales buffers, such as those of
        batch norm; see `p2pfl.learning.trainers.range_conversion`.
        """
        if self.bits == 32:
            return None
        return CHANGE_CLIP if self.change_clip is None else self.change_clip


class SecurityTerms(Settings):
    """How the peers' traffic is protected.

    Attributes:
        suite: the cipher suite of every channel and every mask; `p2pfl suites` lists them.
        channel: `suite` encrypts connections under the suite, and checks the charter's hash when they open. `noise`
            uses libp2p's standard Noise, so that other implementations of libp2p can connect; then only messages carry
            the charter's hash.
    """

    suite: Literal["aes", "sm4", "gm"] = "aes"
    channel: Literal["suite", "noise"] = "suite"


class ExampleTerms(Settings):
    """Differential privacy of single examples, by noise in each local step; see `p2pfl.core.example_privacy`.

    Attributes:
        noise: the standard deviation of the noise in a step's sum of gradients, as a multiple of `clip`.
        clip: the largest L2 norm of one example's gradient. Larger gradients are scaled down.
        epsilon: the privacy budget. Training ends before the round that would exceed it.
        delta: the probability that the guarantee may fail. 1e-5 is customary (Abadi et al. 2016, arXiv 1607.00133), and
            it should be well below 1 / (number of examples).
        rate: the largest probability that an example is in a step. Each member then counts its examples with noise,
            and nothing that it sends uses their exact number.
        samples_min: in place of `rate`, the fewest training examples of any member. A peer with fewer does not start,
            because it would use each example more often than the budget assumes. The number of examples is not hidden.
    """

    noise: Annotated[float, Field(ge=1e-2, le=1e3, allow_inf_nan=False)]
    clip: Annotated[float, Field(ge=1e-9, le=1e9, allow_inf_nan=False)]
    epsilon: Annotated[float, Field(gt=0, le=MAX_EPSILON, allow_inf_nan=False)]
    delta: Annotated[float, Field(ge=1e-12, le=0.01, allow_inf_nan=False)] = 1e-5
    rate: Annotated[float, Field(ge=1e-9, le=1, allow_inf_nan=False)] | None = None
    samples_min: Annotated[int, Field(ge=1, le=2**53)] | None = None

    @model_validator(mode="after")
    def _check_sampling(self) -> "ExampleTerms":
        if (self.rate is None) == (self.samples_min is None):
            raise ValueError("give either rate or samples_min; rate = 0.25 suits a table, and hides its number of rows")
        return self

    def largest_rate(self, batch_size: int) -> float:
        """Return the largest probability, at any member, that an example is in a step."""
        if self.samples_min is not None:
            return min(1.0, batch_size / self.samples_min)
        return self.rate or 1.0


class PrivacyTerms(Settings):
    """Differential privacy of a member's whole data, by noise in released sums; see `p2pfl.core.privacy`.

    Attributes:
        noise: the standard deviation of the noise that the honest members of a sum add together, as a multiple of
            `training.clip_norm`. `p2pfl privacy` computes a suitable value. None to protect only single examples.
        epsilon: the privacy budget. Training ends before the round that would exceed it.
        delta: the probability that the guarantee may fail. 1e-5 is customary (Abadi et al. 2016, arXiv 1607.00133).
        survivors: the fewest members in a sum, if more than `averaging.colluders` requires. With more members, each
            adds less noise. A round in which fewer remain releases nothing.
        examples: differential privacy of single examples; None for none.
    """

    noise: Annotated[float, Field(ge=1e-3, le=1e3, allow_inf_nan=False)] | None = None
    epsilon: Annotated[float, Field(gt=0, le=MAX_EPSILON, allow_inf_nan=False)] | None = None
    delta: Annotated[float, Field(ge=1e-12, le=0.01, allow_inf_nan=False)] = 1e-5
    survivors: Annotated[int, Field(ge=3, le=64)] | None = None
    examples: ExampleTerms | None = None

    @model_validator(mode="after")
    def _check_combinations(self) -> "PrivacyTerms":
        if (self.noise is None) != (self.epsilon is None):
            raise ValueError("noise and epsilon need each other; give both, or neither and only the table examples")
        if self.noise is None and self.survivors is not None:
            raise ValueError("survivors applies only with noise; remove it, or give noise and epsilon")
        if self.noise is None and self.examples is None:
            raise ValueError("privacy needs noise and epsilon, or the table examples; add one, or remove privacy")
        return self


class Deadlines(Settings):
    """How long a peer waits, in seconds. The defaults are guesses for organizations that start their peers by hand.

    Attributes:
        start: how long a peer waits for its neighbors before round 0.
        round: how long a peer waits for its neighbors' updates of a round, after it has sent its own.
        heartbeat: the time between messages on a link that is otherwise quiet.
        silence: the time without any message after which a link counts as dead.
        absent: how long a peer waits in a round in which too few members are there for a sum, before it ends. None for
            no limit.
    """

    start: Annotated[float, Field(gt=0, le=86_400)] = 300.0
    round: Annotated[float, Field(gt=0, le=86_400)] = 60.0
    heartbeat: Annotated[float, Field(gt=0, le=3_600)] = 5.0
    silence: Annotated[float, Field(gt=0, le=86_400)] = 20.0
    absent: Annotated[float, Field(gt=0, le=10_000_000)] | None = None

    @model_validator(mode="after")
    def _check_heartbeat(self) -> "Deadlines":
        if self.silence < 2 * self.heartbeat:
            raise ValueError("silence must be at least twice heartbeat, or healthy peers would count as dead")
        return self


def can_stop(values: Mapping[str, Any]) -> bool:
    """Return whether a charter with these settings can have `training.patience`."""
    training = values.get("training", {})
    averaging = values.get("averaging", {})
    if training.get("algorithm", "d-psgd") != "d-psgd":
        return False
    rounds = training.get("rounds", 0)  # not validated yet, so it may be anything
    if isinstance(rounds, int) and rounds > MAX_WITH_PATIENCE:
        return False
    averages_whole_models_in_groups = (
        averaging.get("topology", "groups") == "groups" and averaging.get("bits", 32) == 32
    )
    return averages_whole_models_in_groups and not averaging.get("defense") and not values.get("privacy")
