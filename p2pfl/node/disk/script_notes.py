"""What a member's script leaves in its run folder for later commands. No other member gets it. No torch."""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, PositiveInt, TypeAdapter

from p2pfl.core.metrics import Mode
from p2pfl.node.disk.store import KEY_MODE, write_atomic

MAX_BYTES = 100 << 20
"""Room for the largest tokenizer that `p2pfl.learning.starting_point` packs."""
LoopKind = Literal["unknown", "steps", "epochs", "rounds"]
EvaluateSource = Literal["script", "default", "none"]


@dataclass(frozen=True)
class Length:
    """The length of a script's loop. That of a trainer shows the size of its dataset.

    Attributes:
        steps: `total_steps`, or a trainer's planned steps; None if the job's rounds decide.
        loop: `steps` if a round needs at least one, `epochs` if `federation.epoch` can also divide them evenly, and
            `rounds` if each is a round, as with `federation.batches`. It is `unknown` until the loop has shown that.
    """

    steps: PositiveInt | None
    loop: LoopKind

    def completed_by(self, earlier: Length | None) -> Length:
        """Return the earlier note if the script has stopped before it showed its loop again."""
        return earlier if earlier and self == Length(earlier.steps, "unknown") else self

    def fits(self, rounds: int) -> bool:
        """Return False if the script is known to refuse a job with so many rounds."""
        if self.steps is None or rounds in (0, self.steps):
            return True
        if rounds < self.steps:
            return self.loop != "rounds"
        return self.loop in ("epochs", "unknown") and rounds % self.steps == 0

    def rounds_near(self, rounds: int) -> int:
        """Return a number of rounds that fits, and is close to this one."""
        if self.steps is None or self.fits(rounds):
            return rounds
        if self.loop == "epochs":
            return round(rounds / self.steps) * self.steps
        if self.loop == "rounds":
            return self.steps
        # The steps may count a dataset's batches, and all members see the rounds. So keep only the first digit.
        unit: int = 10 ** (len(str(self.steps)) - 1)
        return self.steps // unit * unit


@dataclass(frozen=True)
class Pretrained:
    """What makes a folder for `from_pretrained` of a script's model.

    Attributes:
        files: the configuration and the tokenizer, packed as in `p2pfl.learning.starting_point`.
        weights: the name of the file with the tensors.
        names: for each tensor of that file, its name in the job's model.
        base: for each tensor that an adapter's file may lack: its name in the job's model, and its dtype and hash
            in the script's base. The file gets those that the job has with other values.
    """

    files: dict[str, str]
    weights: Literal["model.safetensors", "adapter_model.safetensors"]
    names: Annotated[dict[str, str], Field(min_length=1)]
    base: dict[str, tuple[str, str, str]] = field(default_factory=dict)


@dataclass(frozen=True)
class LateMetrics:
    """The held-out metrics of a job's result, from a script that was away when its peer ended."""

    metrics: dict[str, float]


@dataclass(frozen=True)
class EvaluateTerms:
    """How the script evaluates.

    Attributes:
        source: `script` if it has given `evaluate=`, and so expects a check; `default` for a framework's evaluation.
        better: the directions that `better=` and the metrics' objects give.
    """

    source: EvaluateSource
    better: dict[str, Mode]


Note = Length | Pretrained | LateMetrics | EvaluateTerms
_FILES: dict[type, str] = {
    Length: "script-length.json",
    Pretrained: "pretrained.json",
    LateMetrics: "late-metrics.json",
    EvaluateTerms: "script-evaluate.json",
}


def write_note(folder: Path, note: Note) -> None:
    """Replace the note of this kind, unless it says more of the same loop."""
    earlier = read_note(folder, type(note))  # type: ignore[type-var]
    if isinstance(note, Length) and isinstance(earlier, Length):
        note = note.completed_by(earlier)
    if earlier != note:
        write_atomic(folder / _FILES[type(note)], encoded(note), KEY_MODE)


def read_note[Kind: (Length, Pretrained, LateMetrics, EvaluateTerms)](folder: Path, kind: type[Kind]) -> Kind | None:
    """Return None if no script has left a valid one. Those of releases before 0.10.0 leave none."""
    with suppress(OSError, ValueError), (folder / _FILES[kind]).open("rb") as file:
        return TypeAdapter(kind).validate_json(file.read(MAX_BYTES))
    return None


def encoded(note: Note) -> bytes:
    return json.dumps(asdict(note)).encode()


def decoded(content: bytes | memoryview) -> Note:
    """Return the note that a remote script has sent. Raises `ValueError` if it is none, or too large."""
    adapter: TypeAdapter[Note] = TypeAdapter(Note)
    return adapter.validate_json(bytes(content[:MAX_BYTES]))
