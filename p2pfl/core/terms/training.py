"""The charter's section `[training]`: the local work of a round."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Any

from pydantic import Field, field_validator, model_validator

from p2pfl.core.algorithm_traits import TRAITS, Traits, is_own, own_traits, stored_algorithm, traits_of
from p2pfl.core.metrics import Mode, usual_mode
from p2pfl.core.settings import Settings
from p2pfl.core.terms.shared import MAX_NAME_LENGTH
from p2pfl.core.terms.task import Names, Sha256

NOT_FOR_PEERS: Mapping[str, str] = MappingProxyType(
    {name: traits.not_for_peers for name, traits in TRAITS.items() if traits.not_for_peers}
)
"""The algorithms that only the simulator has, with the reason."""
MAX_WITH_PATIENCE = 10_000
"""The most rounds of a charter with `training.patience`. Each vector that is sent then has room for the losses of all
rounds, which take 80 kB at this limit."""


class AlgorithmFile(Settings):
    """What members know of a user's algorithm without running it. p2pfl writes this table, and each peer checks it.

    Attributes:
        sha256: the hash of the algorithm's file.
        vectors: how many vectors of the model's size it averages.
        outer: whether it moves the model after the averaging.
        in_own_loop: whether it leaves single steps alone, and so works in a script or a `LoopTask`.
    """

    sha256: Sha256
    vectors: Annotated[int, Field(ge=1, le=8)]
    outer: bool
    in_own_loop: bool


class TrainingTerms(Settings):
    """What each peer does in a round. The defaults are the settings with which the task `digits` was measured.

    Attributes:
        algorithm: `d-psgd` makes local steps with the task's optimizer, then averages. In one group that is FedAvg, and
            `fedavg` is another name for it. The table of algorithms has the others. `FILE.py:CLASS` is your own.
        algorithm_file: the hash and the traits of your own algorithm; None for a built-in one.
        options: the algorithm's options, by name.
        rounds: how many rounds have local steps. A script's job with 0 rounds only evaluates its model.
        local_steps: the steps of a peer in a round.
        steps_max: lets a peer with many examples make more steps in a round: as many as it has whole batches, but at
            least `local_steps` and at most so many. Under DP-SGD it counts them with noise, and takes the
            least noise with which its round costs no more privacy than `local_steps` steps at the agreed `rate` and
            `noise`. None for the same steps and noise at all peers.
        batch_size: the examples in a step.
        window: seconds after which a peer begins no more local steps in a round, so that a slow peer contributes the
            steps that it has made; 0 for no limit.
        clip_norm: the largest L2 norm of a peer's update in a round. Larger updates are scaled down. 0 for no limit.
        learning_rate: the learning rate of plain SGD, which then replaces the task's own optimizer. None to keep that.
        patience: for early stopping, the number of rounds without a lower held-out loss after which all members make no
            more local steps, and return to the best average; see `p2pfl.learning.trainers.stopping_trainer`. None to
            train in all rounds. With `monitor`, it counts completed evaluations without a gain in that metric.
        monitor: for scripts, the shared metric by which all members keep the best global model, and end with it.
        monitor_mode: whether the best value of `monitor` is the lowest or the highest. None if a usual name, such as
            `val_loss` or `auc`, tells.
        share_moments: for scripts, whether the secure sum also has the shape of Adam's second moments, which helps on
            non-IID data. A trial sets it if the script trains with torch's Adam or AdamW. False turns it off.
    """

    algorithm: str = "d-psgd"
    algorithm_file: AlgorithmFile | None = None
    options: dict[str, bool | int | float | str | Names] | None = None
    rounds: Annotated[int, Field(ge=0, le=10_000_000)] = 60
    local_steps: Annotated[int, Field(ge=1)] = 2
    steps_max: Annotated[int, Field(ge=1, le=10_000_000)] | None = None
    batch_size: Annotated[int, Field(ge=1)] = 32
    window: Annotated[float, Field(ge=0, le=10_000_000, allow_inf_nan=False)] = 0.0
    clip_norm: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 0.0
    learning_rate: Annotated[float, Field(gt=0, allow_inf_nan=False)] | None = None
    patience: Annotated[int, Field(ge=1)] | None = None
    monitor: Annotated[str, Field(min_length=1, max_length=MAX_NAME_LENGTH)] | None = None
    monitor_mode: Mode | None = None
    share_moments: bool | None = None

    @field_validator("algorithm", mode="before")
    @classmethod
    def _check_algorithm(cls, name: object) -> object:
        if str(name) in NOT_FOR_PEERS:
            raise ValueError(NOT_FOR_PEERS[str(name)])
        if str(stored_algorithm(name)) not in TRAITS and not is_own(str(name)):
            known = ", ".join(each for each in TRAITS if each not in NOT_FOR_PEERS)
            raise ValueError(f"must be one of {known}, or FILE.py:CLASS")
        return stored_algorithm(name)

    @field_validator("share_moments")
    @classmethod
    def _drop_false(cls, is_on: bool | None) -> bool | None:
        return is_on or None  # Off must hash like the absent key of stored charters.

    @field_validator("options")
    @classmethod
    def _drop_empty_options(cls, options: dict[str, Any] | None) -> dict[str, Any] | None:
        return options or None

    @model_validator(mode="after")
    def _check_patience(self) -> TrainingTerms:
        if self.loss_patience is not None and self.rounds > MAX_WITH_PATIENCE:
            raise ValueError(
                f"with patience, rounds may be up to {MAX_WITH_PATIENCE}, because each has its losses in every vector"
            )
        return self

    @model_validator(mode="after")
    def _check_monitor(self) -> TrainingTerms:
        if self.monitor is None and self.monitor_mode is not None:
            raise ValueError("monitor_mode applies only with monitor; name a metric there, or remove monitor_mode")
        if self.monitor is not None and self.mode is None:
            raise ValueError(
                f"monitor = {self.monitor} may be best when low or when high; set training.monitor_mode to min or max"
            )
        return self

    @property
    def mode(self) -> Mode | None:
        """Whether the best value of `monitor` is the lowest or the highest; None without `monitor`."""
        if self.monitor is None:
            return None
        return self.monitor_mode or usual_mode(self.monitor, in_charter=True)

    @property
    def loss_patience(self) -> int | None:
        """`patience`, if it goes by the losses that travel in the model's vector; None if it goes by `monitor`."""
        return self.patience if self.monitor is None else None

    @property
    def chosen_by(self) -> str | None:
        """The metric by which all members return to their best average; None if the result is the last one."""
        return "loss" if self.loss_patience else self.monitor

    @property
    def algorithm_name(self) -> str:
        """The algorithm as people read it. The terms have FedAvg as `d-psgd`."""
        return "fedavg" if self.traits.is_fedavg else self.algorithm

    @property
    def traits(self) -> Traits:
        """What kind of algorithm this is."""
        if (file := self.algorithm_file) is not None:
            return own_traits(self.algorithm, file.vectors, outer=file.outer, in_own_loop=file.in_own_loop)
        return traits_of(self.algorithm, self.options)

    @property
    def files(self) -> dict[str, str]:
        """The SHA-256 of the algorithm's file, by the file's name; empty for a built-in algorithm."""
        if self.algorithm_file is None:
            return {}
        return {self.algorithm.rpartition(":")[0]: self.algorithm_file.sha256}

    @property
    def most_steps(self) -> int:
        """The most steps that any peer makes in a round."""
        return max(self.local_steps, self.steps_max or 0)

    def steps_for(self, examples: int) -> int:
        """Return the steps in a round of a peer with so many training examples."""
        return own_steps(examples, self.batch_size, self.local_steps, self.most_steps)


def own_steps(examples: int, batch_size: int, local_steps: int, steps_max: int) -> int:
    """Return the steps of one pass over the examples, but at most `steps_max`, and in any case `local_steps`."""
    return max(local_steps, min(examples // batch_size, steps_max))


def without_monitor(training: Mapping[str, Any]) -> dict[str, Any]:
    """Return `[training]` without a monitor, and without its patience, which alone would share losses."""
    unused = ("monitor", "monitor_mode", "patience") if training.get("monitor") else ()
    return {key: value for key, value in training.items() if key not in unused}
