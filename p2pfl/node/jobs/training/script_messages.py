"""The messages between a script and its peer. No torch.

A script begins with `Hello`. It answers `Train` with `Trained`, and `Evaluate` with `Evaluated`. `Refusal` ends it.
While it waits, it may get a `Notice`, which it does not answer.

The two may run different releases. So a field keeps its name, a new one has a default, and an unknown one is ignored.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, TypeVar

from pydantic import Field, PositiveInt, TypeAdapter

from p2pfl.learning.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script_channel import MAX_SAME_KEYS

Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
MAIN = "__main__"
"""The key of the script itself in `Hello.code`."""
MAX_CODE_FILES = 256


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
        takes_notices: whether it knows `Notice`. Release 0.4.0 does not.
        constants: the names of the tensors that it reads from the initial model's file, and so needs in no request.
    """

    examples: int | None
    evaluates: bool
    same: Annotated[Mapping[str, Digest], Field(max_length=MAX_SAME_KEYS)]
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    constants: Sequence[str] = ()
    script: Annotated[str, Field(max_length=255)] = ""
    code: Annotated[Mapping[str, Digest], Field(max_length=MAX_CODE_FILES)] = field(default_factory=dict)
    takes_notices: bool = False


@dataclass
class Train:
    """Asks for the local steps of a round, counted from 0.

    Attributes:
        tensors: the model to begin with.
        kept: the last `Trained.kept`, for a script that has just connected.
        warnings: what the script is to show.
    """

    round: int
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    kept: bytes | bytearray = b""
    warnings: Sequence[str] = ()


@dataclass
class Trained:
    """The result of a round's local steps.

    Attributes:
        loss: the mean training loss, if the script has reported it.
        kept: the states of the objects in `keep`, in parts, since joining them would copy them.
        steps: how many steps `federation.batches` has counted.
        most_steps: an upper bound on the steps of any loop, if its framework tells. It stays with the peer.
    """

    loss: float | None
    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    kept: Sequence[bytes | bytearray | memoryview] = ()
    steps: PositiveInt | None = None
    most_steps: PositiveInt | None = None


@dataclass
class Evaluate:
    """Asks for the metrics of a model. The script also shows the `warnings`."""

    tensors: Mapping[str, RawTensor] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    after_rounds: int | None = None
    """How many rounds have ended, if the peer tells. The script has not seen them all after a skip or a restart."""


@dataclass
class Evaluated:
    """A model's metrics, by name."""

    metrics: dict[str, float]


@dataclass
class Refusal:
    """The script raises this text as `InvalidConfig`, or as `RoundFailed` if it is `of_update`, and disconnects."""

    refusal: str
    of_update: bool = False


@dataclass
class Notice:
    """A warning that the script shows at once."""

    notice: str


Request = Train | Evaluate
Answer = Hello | Trained | Evaluated
Message = TypeVar("Message", bound=Request | Answer | Refusal | Notice)
_NOT_JSON = ("tensors", "kept")


def changed_constant(name: str) -> str:
    """Return why a script that has changed a frozen tensor or a constant is refused."""
    return (
        f"the script has changed {name}, which this job keeps constant and never averages; leave it alone (merge LoRA "
        "adapters after the last round, or into a copy), and start the script again; to train it, propose a job "
        "whose start file has it unfrozen, and whose key constant is a list without it"
    )


def json_of(message: Request | Answer | Refusal | Notice) -> dict[str, Any]:
    """Return the fields that travel as JSON."""
    return {name: value for name, value in vars(message).items() if name not in _NOT_JSON}


def bytes_of(message: Request | Answer | Refusal | Notice) -> dict[str, Any]:
    """Return the fields that travel as bytes: `tensors`, and `kept` in parts."""
    kept = [message.kept] if isinstance(message, Train) else getattr(message, "kept", [])
    return {"tensors": getattr(message, "tensors", {}), "kept": kept}


def packed(message: Request | Answer | Refusal | Notice) -> dict[str, Any]:
    """Return a message as `Channel.send` takes it."""
    return json_of(message) | bytes_of(message)


def unpacked(kind: type[Message], received: Mapping[str, Any]) -> Message:
    """Return the message in what `Channel.receive` has returned. Raises `TypeError` if a field is missing."""
    values = {each.name: received[each.name] for each in fields(kind) if each.name in received}
    if kind is Trained:
        values["kept"] = [received["kept"]]
    make: Any = kind
    message: Message = make(**values)
    return message


def request_in(received: Mapping[str, Any]) -> Request:
    """Return a request of either kind."""
    if "round" in received:
        return unpacked(Train, received)
    return unpacked(Evaluate, received)


def verify_types(answer: Answer) -> None:
    """Check the JSON of an answer from another machine. Raises pydantic's `ValidationError`."""
    for each in fields(answer):
        if each.name not in _NOT_JSON:
            annotation: Any = each.type
            TypeAdapter(annotation).validate_python(getattr(answer, each.name), strict=True)
