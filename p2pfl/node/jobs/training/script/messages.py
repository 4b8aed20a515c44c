"""The messages between a script and its peer. No torch.

A script begins with `Hello`. It answers `Train` with `TrainAnswer`, `Evaluate` with `Evaluated`, and `Pooled` with
`Computed`. `Refusal` ends it. While it waits, it may get a `Notice`, which it does not answer. Before all that, on a
connection of its own, it may send `Sum` and get `Totals`.

If a script has said that it `validates`, and the algorithm has an outer step, `Train` brings the average. A `Start`
follows it without an answer in between, so that the peer computes the step while the script validates.

Both must run one release, which each message names.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from importlib.metadata import version
from typing import Annotated, Any, Literal

from pydantic import Field, PositiveInt, TypeAdapter

from p2pfl.core.terms.shared import SharedMetric
from p2pfl.learning.tensors.raw_tensor import Part, RawTensor
from p2pfl.node.jobs.training.script.channel import MAX_SAME_KEYS
from p2pfl.node.jobs.training.script.described import MAX_DESCRIBED
from p2pfl.node.jobs.training.script.values import Values, decode_values, encode_values

Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
RELEASE = version("p2pfl-mesh")
MAIN = "__main__"
"""The key of the script itself in `Hello.code`."""
MAX_CODE_FILES = 256
MOMENTS = ".moments"
"""The name under which `moments` travel among the tensors. No name in a model begins with a dot."""
START = ".start."
"""Over ssh, `Train.start` travels among the tensors, with this before each name."""
Unit = Literal["row", "person"]


@dataclass
class Hello:
    """What a script says of itself.

    Attributes:
        examples: its number of training examples.
        evaluates: whether it can evaluate a model.
        same: by key, the digests of the values that must be equal at all members.
        tensors: its personal tensors whose shapes differ from those in the charter's model.
        script: the name of its file, for messages.
        code: the digests of that file and of its local modules.
        constants: the names of the tensors that it reads from the initial model's file, and so needs in no request.
        has_summed: whether it has got the totals of `p2pfl.secure_sum`.
        unit: what `federation.private` samples, and `examples` then counts; None without it.
        noisy_count: the one with which a trainer has planned its steps. A peer that has none yet takes it.
        total_steps: that argument of `p2pfl.join`, or a trainer's epochs. It stays with the peer.
        described: by key, the digests of what the model says of itself; see `described.py`.
        own_statistics: whether it evaluates with the site's own statistics of batch norm. That stays with the peer.
        validates: whether its first round is to bring the average, and then a `Start`.
    """

    examples: int | None
    evaluates: bool
    same: Annotated[Mapping[str, Digest], Field(max_length=MAX_SAME_KEYS)]
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    constants: Sequence[str] = ()
    script: Annotated[str, Field(max_length=255)] = ""
    code: Annotated[Mapping[str, Digest], Field(max_length=MAX_CODE_FILES)] = field(default_factory=dict)
    has_summed: bool = False
    unit: Unit | None = None
    noisy_count: PositiveInt | None = None
    total_steps: PositiveInt | None = None
    described: Annotated[Mapping[str, Digest], Field(max_length=MAX_DESCRIBED)] = field(default_factory=dict)
    own_statistics: bool = False
    validates: bool = False


@dataclass
class Train:
    """Asks for the local steps of a round, counted from 0.

    Attributes:
        tensors: the model to begin with, or with `has_start` the average.
        kept: the last `TrainAnswer.kept`, for a script that has just connected.
        warnings: what the script is to show.
        paid_steps: under DP-SGD, how many steps the peer has recorded for this request.
        noisy_count: the job's one noisy number of rows or persons, if the charter hides the exact one.
        is_count_new: whether it was drawn for this very script's rows. After a restart, there may be many more.
        is_global: whether `tensors` are a global model.
        moment_names: the tensors whose second moments of Adam are shared, in the order of `moments`.
        moments: their average in the last sum; None if it is not to be applied.
        members: how many members were in that sum.
        has_start: whether a `Start` follows.
        start: its tensors, once they are known.
        lost_keep: the round whose `TrainAnswer.kept` has not arrived, if `kept` is older for that reason.
    """

    round: int
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    kept: bytes | bytearray | memoryview = b""
    warnings: Sequence[str] = ()
    paid_steps: int = 0
    noisy_count: int | None = None
    is_count_new: bool = False
    is_global: bool = False
    moment_names: Sequence[str] = ()
    moments: RawTensor | None = None
    members: int = 0
    has_start: bool = False
    start: Mapping[str, RawTensor] | None = None
    lost_keep: int | None = None

    @property
    def trained_from(self) -> Mapping[str, RawTensor]:
        """The model with which the steps begin."""
        return {**self.tensors, **self.start} if self.start else self.tensors


@dataclass
class Start:
    """Has the tensors that the outer step has moved away from the average, with their new values."""

    tensors: Mapping[str, RawTensor] = field(default_factory=dict)


@dataclass
class TrainAnswer:
    """The result of a round's local steps.

    Attributes:
        loss: the mean training loss, if the script has reported it.
        kept: the states of the objects in `keep`, in parts, since joining them would copy them. The peer gets
            one part, which follows the tensors if it is large; see `Channel.receive`.
        steps: how many steps `federation.batches` or `federation.private` has counted.
        most_steps: an upper bound on the steps of any loop, if its framework tells. It stays with the peer.
        moments: this member's for `Train.moment_names`; see `p2pfl.learning.adam_moments`. None stands for zeros.
        untrained: the names of the parameters that no optimizer trains, if the algorithm extrapolates.
        validates: like `Hello.validates`, for the next round.
    """

    loss: float | None
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    kept: Sequence[Part] = ()
    steps: PositiveInt | None = None
    most_steps: PositiveInt | None = None
    moments: RawTensor | None = None
    untrained: Sequence[str] = ()
    validates: bool = False


@dataclass
class Evaluate:
    """Asks for the metrics of a model. The script also shows the `warnings`."""

    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    after_rounds: int | None = None
    """How many rounds have ended, if the peer tells. The script has not seen them all after a skip or a restart."""
    shares: bool = False
    """Whether it also asks for the values of the job's metrics, or of all if the job lists none."""
    lacks_average: bool = False
    """Whether the last of those rounds ended without an average at this member."""
    is_of_earlier_job: bool = False
    """Whether the model is the best one of an earlier job, with which the result will be compared."""


@dataclass
class Evaluated:
    """A model's metrics.

    Attributes:
        metrics: the single numbers, on this member's own examples.
        shared: describes the metrics that are shared; in a trial also those that could be.
        values: what is summed for them; see `p2pfl.node.jobs.training.script.values.summed_for`.
        withheld: why this member has nothing to share. The reason is not for other members.
        own_loss: that with the site's own statistics of batch norm, if early stopping shares the plain `loss`.
    """

    metrics: dict[str, float]
    shared: dict[str, SharedMetric] = field(default_factory=dict)
    values: Values = field(default_factory=dict, repr=False)
    withheld: Annotated[str, Field(max_length=2000)] = ""
    own_loss: float | None = None


@dataclass
class Pooled:
    """Asks for the metrics that follow from the totals of all members' `Evaluated.values`. It brings no model."""

    values: Values
    after_rounds: int | None = None
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    warnings: Sequence[str] = ()


@dataclass
class Computed:
    """The metrics over all members' examples. A single number has the shape []."""

    values: Values


@dataclass
class Sum:
    """The arguments of `p2pfl.secure_sum`."""

    values: Values = field(repr=False)


@dataclass
class Totals:
    """The answer to `Sum`."""

    values: Values
    warnings: Sequence[str] = ()


@dataclass
class Refusal:
    """The script raises this text as `InvalidConfig`, or as `RoundFailed` if it is `of_update`, and disconnects."""

    refusal: str
    of_update: bool = False


@dataclass
class Notice:
    """A warning that the script shows at once."""

    notice: str


Request = Train | Evaluate | Pooled
Answer = Hello | TrainAnswer | Evaluated | Computed
AnyMessage = Request | Answer | Start | Refusal | Notice | Sum | Totals
_NOT_JSON = ("tensors", "kept", "values", "moments", "start")
_WITH_VALUES = (Evaluated, Pooled, Computed, Sum, Totals)
"""Their `values` travel in place of `kept`. Their JSON names their class as `kind`."""
ANSWER_TO: Mapping[type[Request], type[Answer]] = {Train: TrainAnswer, Evaluate: Evaluated, Pooled: Computed}


def changed_constant(name: str) -> str:
    """Return why a script that has changed a frozen tensor or a constant is refused."""
    return (
        f"the script has changed {name}, which this job keeps constant and never averages; leave it alone (merge LoRA "
        "adapters after the last round, or into a copy), and start the script again; to train it, propose a job "
        "whose start file has it unfrozen, and whose key constant is a list without it"
    )


def json_of(message: AnyMessage) -> dict[str, Any]:
    """Return the fields that travel as JSON."""
    plain = {name: value for name, value in vars(message).items() if name not in _NOT_JSON}
    if isinstance(message, _WITH_VALUES):
        plain["kind"] = type(message).__name__
    if isinstance(message, Evaluated):
        plain["shared"] = {name: metric.model_dump(mode="json") for name, metric in message.shared.items()}
    return plain


def bytes_of(message: AnyMessage) -> dict[str, Any]:
    """Return the fields that travel as bytes: `tensors` with the `moments` and the `start`, and `kept` in parts."""
    kept = [message.kept] if isinstance(message, Train) else getattr(message, "kept", [])
    if isinstance(message, _WITH_VALUES):
        kept = [encode_values(message.values)]
    start = {START + name: raw for name, raw in (getattr(message, "start", None) or {}).items()}
    return {"tensors": {**getattr(message, "tensors", {}), **moments_of(message), **start}, "kept": kept}


def moments_of(message: AnyMessage) -> dict[str, RawTensor]:
    """Return a message's moments under the name with which they travel; nothing if it has none."""
    moments = getattr(message, "moments", None)
    return {} if moments is None else {MOMENTS: moments}


def packed(message: AnyMessage) -> dict[str, Any]:
    """Return a message as `Channel.send` takes it."""
    return json_of(message) | bytes_of(message) | {"release": RELEASE}


def release_fault(received: Mapping[str, Any]) -> str:
    """Return why a script and its peer cannot work together; empty if the sender of `received` runs this release."""
    if received.get("release") == RELEASE:
        return ""
    return (
        f"the script and its peer run different releases, and only one has p2pfl {RELEASE}; install that release "
        "for both, restart p2pfl serve, and start the script again"
    )


def unpacked[Message: AnyMessage](kind: type[Message], received: Mapping[str, Any]) -> Message:
    """Return the message in what `Channel.receive` has returned. Raises `TypeError` or `ValueError` if it is none."""
    values = {each.name: received[each.name] for each in fields(kind) if each.name in received}
    if kind in (Train, TrainAnswer):
        values["tensors"] = dict(values.get("tensors", {}))
        values["moments"] = values["tensors"].pop(MOMENTS, None)
    if kind is Train and (moved := [name for name in values["tensors"] if name.startswith(START)]):
        values["start"] = {name.removeprefix(START): values["tensors"].pop(name) for name in moved}
    if kind is TrainAnswer:
        values["kept"] = [received["kept"]]
    if kind in _WITH_VALUES:
        values["values"] = decode_values(received.get("kept", b""))
    if "shared" in values:
        values["shared"] = {name: SharedMetric.model_validate(each) for name, each in dict(values["shared"]).items()}
    make: Any = kind
    message: Message = make(**values)
    return message


def request_in(received: Mapping[str, Any]) -> Request:
    """Return a request of any kind."""
    if received.get("kind") == Pooled.__name__:
        return unpacked(Pooled, received)
    if "round" in received:
        return unpacked(Train, received)
    return unpacked(Evaluate, received)


def verify_types(answer: Answer) -> None:
    """Check the JSON of an answer from another machine. Raises pydantic's `ValidationError`."""
    for each in fields(answer):
        if each.name not in _NOT_JSON:
            annotation: Any = each.type
            TypeAdapter(annotation).validate_python(getattr(answer, each.name), strict=True)
