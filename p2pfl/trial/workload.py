"""What a trial's members had to do in each round. `p2pfl compare --sites` replays that on other links."""

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.core.vector_layout import is_large_matrix, moments_length

if TYPE_CHECKING:  # Reading a stored workload needs nothing of a running trial.
    from p2pfl.script.links.terms import Terms
    from p2pfl.trial.copies import Record


@dataclass(frozen=True)
class MemberWork:
    """The work of one member's script.

    Attributes:
        label: its name in the user's graph, or else its own.
        steps: those of each round; 0 if its framework does not tell.
        evaluation_steps: how many steps take as long as one of its evaluations.
        evaluations: how many it makes in an average round.
    """

    label: str
    steps: list[int]
    evaluation_steps: float
    evaluations: float = 1.0


@dataclass(frozen=True)
class Workload:
    """The key `workload` of a trial's result.

    Attributes:
        values: the length of the vector that members average.
        halved_values: how many of them `averaging.bits = 16` halves. If the trial had it, the mean over its rounds.
        members: by name.
    """

    values: int
    halved_values: int
    members: dict[str, MemberWork]


def workload_of(terms: "Terms", records: Mapping[str, "Record"], labels: Mapping[str, str]) -> Workload:
    """Return the workload of the federated copies, which are given by their members' names."""
    from p2pfl.script.links.tensor_keys import is_personal  # noqa: PLC0415

    charter = terms.charter
    kept = {*terms.constants, *terms.tied}
    shapes = {name: shape for name, shape in terms.shapes.items() if not (name in kept or is_personal(charter, name))}
    trained = [shape for name, shape in shapes.items() if name not in terms.buffers]
    values = charter.training.traits.vectors * sum(map(math.prod, shapes.values()))
    if charter.shares_moments:
        values += sum(map(moments_length, trained))
    halved = sum(math.prod(shape) for shape in trained if is_large_matrix(shape))
    if charter.averaging.halved:  # A round falls back to 32 bits if 16 would round too much. The first has 32.
        first = next(iter(records.values()))
        halved = halved * first.halved_rounds // max(first.rounds - 1, first.halved_rounds, 1)
    members = {
        name: MemberWork(labels[name], record.steps_by_round, *_evaluations(record)) for name, record in records.items()
    }
    return Workload(values, halved, members)


def _evaluations(record: "Record") -> tuple[float, float]:
    # Copies share their cores, so their seconds mean little. But that slows steps and evaluations alike.
    if not (record.evaluation_seconds and record.training_seconds):
        return 0.0, 0.0
    rounds = zip(record.training_seconds, record.steps_by_round, strict=True)
    step_seconds = statistics.median(seconds / (steps or 1) for seconds, steps in rounds)
    per_round = min(1.0, len(record.evaluation_seconds) / len(record.training_seconds))
    return statistics.median(record.evaluation_seconds) / step_seconds, per_round
