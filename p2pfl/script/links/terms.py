"""What a script knows of its job: the charter, and the layout of the initial model."""

import json
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from safetensors import SafetensorError, safe_open

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.survey import SurveyCharter
from p2pfl.core.terms.series import Parameters
from p2pfl.learning.starting_point import KINDS
from p2pfl.node.disk.charter_file import parse_charter
from p2pfl.node.disk.frozen_base import Hashed, base_in
from p2pfl.node.disk.inputs_file import inputs_text
from p2pfl.node.disk.store import read_text


@dataclass(frozen=True)
class Terms:
    """The current charter, and the layout of its initial model. JSON can hold each field.

    Attributes:
        charter_text: the charter's TOML.
        initial: the path of the initial model, for messages.
        shapes: the shapes of its tensors, by name.
        buffers: the names of the tensors that are not trained, such as the statistics of batch norm.
        tied: for each further name of a tied buffer, its first name.
        constants: the names of the frozen tensors and constant buffers, which stay as in the initial model.
        base: those of the `constants` that the initial model's file has only as hashes.
        inputs: the content of the charter's list of inputs; empty if it has none.
        is_continued: whether the job begins with the model of an earlier one.
        noisy_count: under DP-SGD, the noisy number of rows or persons with which this member has begun the job.
        survey_text: the charter as JSON if the job is a survey. It then has no other terms, but for `person`.
        person: in a survey, the column that the member's dataset names as its persons.
    """

    charter_text: str
    initial: str
    shapes: dict[str, list[int]]
    buffers: list[str]
    tied: dict[str, str] = field(default_factory=dict)
    constants: list[str] = field(default_factory=list)
    base: dict[str, Hashed] = field(default_factory=dict)
    inputs: str = ""
    is_continued: bool = False
    noisy_count: int | None = None
    survey_text: str = ""
    person: str | None = None

    @property
    def has_trained_model(self) -> bool:
        """Whether the job continues or evaluates a model, which needs the inputs that it was trained with."""
        return self.is_continued or not self.charter.training.rounds

    @cached_property
    def survey(self) -> SurveyCharter | None:
        """The charter if the job is a survey, which has no `charter`; else None."""
        return SurveyCharter.model_validate_json(self.survey_text) if self.survey_text else None

    @property
    def parameters(self) -> Parameters:
        """The job's values of `--param`."""
        return (self.survey or self.charter).parameters or {}

    @cached_property
    def charter(self) -> Charter:
        """The charter."""
        return parse_charter(self.charter_text, "the charter")


def read_terms(path: Path) -> Terms:
    """Return the terms of a charter's file. Raises `InvalidConfig` if it or its initial model cannot be read."""
    return terms_of(read_text(path, "the charter"), path)


def terms_of(text: str, path: Path) -> Terms:
    """Return the terms of a charter as if it were stored at `path`. Raises as `read_terms` does."""
    charter = parse_charter(text, str(path))
    model = charter.model
    initial = path.parent / model.file
    try:
        with safe_open(initial, "np") as file:
            shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118 - no mapping
            metadata = file.metadata() or {}
    except (OSError, SafetensorError) as error:
        raise InvalidConfig(f"{initial}: cannot read the charter's initial model; p2pfl doctor says why") from error
    kinds = json.loads(metadata.get(KINDS, "{}"))
    buffers = kinds.get("buffers", [])
    tied: dict[str, str] = {}
    for name, first in sorted(kinds.get("tied", {}).items()):  # The peer treats what is tied to a buffer as one.
        if first in buffers:
            buffers.append(name)
            tied[name] = tied.get(first, first)
    frozen = kinds.get("frozen", ()) if charter.is_script else ()  # A task's code decides that itself.
    first_names = {*frozen, *(model.constant or ())} if model.averaged else set()
    constants = [name for name in shapes if kinds.get("tied", {}).get(name, name) in first_names]
    base = base_in(initial)
    shapes |= {name: tensor.shape for name, tensor in base.items()}
    return Terms(
        text, str(initial), shapes, buffers, tied, [*constants, *base], base, inputs_text(charter, path.parent)
    )
