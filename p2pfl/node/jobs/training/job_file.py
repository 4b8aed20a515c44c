"""The settings that a member gives when it proposes a training, in a TOML file or as options, and their checks."""

import os
from typing import Annotated, Any, Literal

from pydantic import Field, PlainValidator

from p2pfl.core.algorithm_traits import is_own
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, validate
from p2pfl.core.terms import AveragingTerms, Names, SecurityTerms, Sha256
from p2pfl.node.charter.chosen_topology import are_numbered, for_members, nodes_of, with_topology
from p2pfl.node.charter.noise_terms import Epsilon, epsilon_from
from p2pfl.node.charter.weighting import weighting_terms
from p2pfl.node.charter.word_size import with_exact_words
from p2pfl.node.disk.charter_file import load_any_charter
from p2pfl.node.jobs.kind import Request

SECTIONS = ("training", "averaging", "privacy", "deadlines", "shared")
"""The tables of a charter that a job may set."""


class _Task(Settings):
    source: str | None = None
    sha256: Sha256 | None = None
    table: dict[str, Any] | None = None


class JobFile(Settings):
    """The proposer's settings. The tables in `SECTIONS` are checked later, as part of the charter.

    Attributes:
        target: the column to predict. The table's terms are then drafted from the proposer's dataset.
        columns: the columns to predict it from; None for all that are usable.
        epsilon: the differential privacy budget of each row, or `none`. By default only the task `tabular` has noise.
        weighted: weights members by their training examples, of which none has more than this; 0 for equal weights.
        topology: `groups`, a graph such as `ring`, or a file of edges. It replaces `averaging.topology`.
        share_metrics: whether the metrics in `[shared.metrics]` are shared. None shares those that are listed.
        name: a title.
        contributions: true, or the keys of `ContributionTerms`, to estimate what each member has contributed.
        seed: of the initial model.
        start: a checkpoint to start from: a safetensors file, or a folder from `save_pretrained`.
        inputs: for scripts with `p2pfl.fit`, the list of inputs that a trial has written.
        constant: for scripts, the buffers that training does not change, as a trial has found them.
        hints: for scripts, the keys of `HintTerms`, as a trial has found them. False leaves out one key, or all.
        trains_with_sgd: for scripts, whether a trial has seen no other optimizer. A graph then corrects drift.
        extrapolates: for scripts, whether the default algorithm is `spectral`. It is not for a trial before 0.9.0.
        base_by_hash: for scripts, whether frozen tensors of over 1 MiB are named by their hashes instead of being sent.
            That is always so if the model is too large for a proposal.
        model: `file` names the initial model. Other keys, such as `sha256`, must match that file.
        security, forwarding, version: accepted so that a charter can serve as a job's file. A job cannot change them.
    """

    target: str | None = None
    columns: Names | None = None
    epsilon: Annotated[Epsilon | None, PlainValidator(epsilon_from)] = None
    weighted: Annotated[int, Field(ge=0, le=2**53)] | None = None
    topology: str | None = None
    share_metrics: bool | None = None
    task: _Task = _Task()
    name: str | None = None
    contributions: bool | dict[str, Any] = False
    seed: int = 0
    start: str | None = None
    inputs: str | None = None
    constant: Annotated[tuple[str, ...], Field(strict=False)] | None = None
    hints: Literal[False] | dict[str, Any] | None = None
    trains_with_sgd: bool = False
    extrapolates: bool = True
    base_by_hash: bool = False
    model: dict[str, Any] | None = None
    training: dict[str, Any] | None = None
    averaging: dict[str, Any] | None = None
    privacy: dict[str, Any] | None = None
    deadlines: dict[str, Any] | None = None
    shared: dict[str, Any] | None = None
    security: SecurityTerms | None = None
    forwarding: bool | None = None
    version: int = 1

    def sections(self) -> dict[str, Any]:
        """Return the tables of a charter that the job's file has, with the keys that `weighted` stands for."""
        sections = {key: getattr(self, key) for key in SECTIONS if getattr(self, key) is not None}
        if self.weighted is not None:
            sections["averaging"] = weighting_terms(self.weighted) | (self.averaging or {})
        return sections

    def sets_settle_rounds(self) -> bool:
        """Return whether the proposer has chosen `averaging.settle_rounds`. A charter's file lists every default."""
        rounds = (self.averaging or {}).get("settle_rounds")
        is_charter = "version" in self.model_fields_set
        return rounds is not None and not (is_charter and rounds == AveragingTerms().settle_rounds)

    def example_settings(self) -> dict[str, Any]:
        """Return the keys that the job's file has in `privacy.examples`."""
        examples = (self.privacy or {}).get("examples")
        return examples if isinstance(examples, dict) else {}


def job_file_of(request: Request) -> JobFile:
    """Return the proposer's settings. Raises `InvalidConfig` if they are invalid or contradict each other."""
    values = dict(request.values)
    if isinstance(values.get("task"), str):
        values["task"] = {"source": values["task"]}
    if isinstance(values.get("topology"), os.PathLike):
        values["topology"] = os.fspath(values["topology"])
    if isinstance(values.get("weighted"), bool):
        raise InvalidConfig(
            "the job: weighted is a number; give the most training examples that a member has, or 0 for equal weights"
        )
    given = validate(JobFile, values, "the job")
    if given.weighted is not None and (twice := {"weights", "samples_max"} & {*(given.averaging or {})}):
        raise InvalidConfig(f"the job has both weighted and averaging.{min(twice)}; remove one")
    if given.version != 1 or given.security not in (None, load_any_charter(request.home.charter_path).security):
        raise InvalidConfig("the job: version and security belong to the consortium's charter; remove them")
    if given.forwarding is not None and "version" not in given.model_fields_set:  # A charter's file brings it along.
        raise InvalidConfig("the job: forwarding belongs to the consortium's charter; set it with p2pfl change --set")
    if given.start is not None and given.model is not None:
        raise InvalidConfig("the job has both start and model; remove one")
    if given.contributions is not False and (given.start is not None or given.model is not None):
        raise InvalidConfig("the job: contributions need an untrained model; remove them, or start and model")
    if "totals" in (given.shared or {}):
        raise InvalidConfig("the job: shared.totals comes from --continue; remove it")
    examples = given.example_settings()
    if given.epsilon == "none" and examples:
        raise InvalidConfig("the job has both epsilon = none and privacy.examples; remove one")
    if given.epsilon is not None and examples.get("epsilon", given.epsilon) != given.epsilon:
        raise InvalidConfig("the job has both epsilon and another privacy.examples.epsilon; remove one")
    if given.training is not None and is_own(algorithm := str(given.training.get("algorithm"))):
        given = given.model_copy(update={"training": given.training | {"algorithm": str(request.beside / algorithm)}})
    return given.model_copy(update={"averaging": _averaging_for(request, given) or None})


def _averaging_for(request: Request, given: JobFile) -> dict[str, Any]:
    """Return `[averaging]` with the chosen graph among the invited members."""
    averaging = with_exact_words(given.averaging or {}, request.tell)
    if given.topology is not None:
        averaging = with_topology(averaging, given.topology, request.beside)
    nodes = nodes_of(averaging)
    if not are_numbered(nodes) or set(nodes) & set(request.invited):  # The graph names members itself.
        return averaging
    placed = for_members(averaging, sorted(request.invited))
    if placed != averaging:
        links = ", ".join(f"{one} - {other}" for one, other in placed["edges"])
        request.tell(f"the graph's nodes are the members in alphabetical order, so the links are {links}")
    return placed
