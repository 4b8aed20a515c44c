"""Detects two faults that silently waste the training of a user's script, so that `p2pfl.join` can warn of them.

In each round, the script should start from the average of all members' models, and train. `ProgressWatch` keeps
*samples*, a few thousand values, of the model before and after that. It looks for these faults:

* The script ignores each average, and trains on from its own weights (`trains_alone`). One round cannot show that: if
  members' data differ, honest training also returns to where it was. So the moves from round to round are compared.
  The rule would rather miss a fault than blame an honest script.
* The last model is nearly the initial one again (`has_fallen_back`). A member follows an average only by a few times
  the length of its own updates. So members that hardly train stay near the initial model. If they are the majority,
  all members end there.
"""

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.warning import Mistake

TRAINS_ALONE = Mistake(
    "trains-alone",
    "in {round} the model jumped back to its weights from before the average, to judge by its moves, so this member "
    "trains alone",
    "does the script train a copy of the weights? Copy the model into it at the start of each round",
)
FALLEN_BACK = Mistake(
    "training-lost",
    "the last model has lost most of the training, and is nearly the initial one",
    "most members may train little or not at all, or one has ruined the average, so ask them what their scripts have "
    "warned of, and train again",
)

WATCHED_TENSORS = 16
_SAMPLE_SIZE = 256
_FEWEST_VALUES = 8
"""Smaller models are not judged by `_follows_own_weights`."""
_MANY_VALUES = 24
"""Among fewer values, two moves often point the same way by chance. Such a *small* model needs more evidence."""

Vector = NDArray[np.float64]
Samples = dict[str, Vector]
"""Evenly spaced values of some tensors, by name."""


class _Round(NamedTuple):
    """The samples of the average that a round began with, and of the script's model at its end."""

    number: int
    average: Samples
    trained: Samples


class ProgressWatch:
    """Watches the rounds of one script. If that has several processes, those that get no tensors see no fault."""

    def __init__(self) -> None:
        self._rounds: list[_Round] = []
        """The last three rounds, or fewer if one was skipped or repeated."""
        self._suspicious_rounds = 0
        """How many rounds in a row have followed the script's own weights."""

    def note_round(
        self, number: int, average: Mapping[str, RawTensor], trained: Mapping[str, RawTensor], buffers: Collection[str]
    ) -> None:
        """Take samples of a round's largest parameters, given the tensors before and after it, by name."""
        names = [name for name, raw in trained.items() if raw.is_floating and name in average and name not in buffers]
        names.sort(key=lambda name: trained[name].data.size, reverse=True)
        watched = names[:WATCHED_TENSORS]
        if self._rounds and self._rounds[-1].number != number - 1:
            self._rounds = []
        self._rounds = [*self._rounds[-2:], _Round(number, _samples(average, watched), _samples(trained, watched))]
        with np.errstate(all="ignore"):  # A training may have diverged.
            is_suspicious = len(self._rounds) > 1 and _follows_own_weights(_moves_in(self._rounds))
        self._suspicious_rounds = self._suspicious_rounds + 1 if is_suspicious else 0

    @property
    def trains_alone(self) -> bool:
        """Whether the script has ignored the last averages. A single round of an honest one can look so."""
        values = sum(sample.size for sample in self._rounds[-1].trained.values())
        needed_rounds = 2 if values >= _MANY_VALUES else 3
        return self._suspicious_rounds >= needed_rounds

    def has_fallen_back(self, initial: Mapping[str, RawTensor], last: Mapping[str, RawTensor]) -> bool:
        """Return whether the last model is less than half as far from the initial one as the average before it was."""
        if not self._rounds:
            return False
        average = self._rounds[-1].average
        names = [name for name in average if name in last and name in initial]
        names = [name for name in names if last[name].shape == initial[name].shape]  # An unshared tensor may differ.
        start, before, end = _vectors(_samples(initial, names), average, _samples(last, names))
        with np.errstate(all="ignore"):
            return _length(end - start) < _length(before - start) / 2


class _Moves(NamedTuple):
    """Differences between samples, in the values that members average.

    Attributes:
        own: from the last round's trained weights to this round's.
        earlier_own: the same, one round before.
        average: from the last round's average to this round's.
        update: from this round's average to its trained weights.
    """

    own: Vector
    earlier_own: Vector
    average: Vector
    update: Vector


def _moves_in(rounds: list[_Round]) -> _Moves:
    """Return the moves up to the last of two or three rounds."""
    previous, present = rounds[-2:]
    # With only two rounds, no earlier trained weights are known. The average before them takes their place.
    earlier = rounds[0].trained if len(rounds) == 3 else previous.average
    earlier_trained, previous_average, previous_trained, average, trained = _vectors(
        earlier, previous.average, previous.trained, present.average, present.trained
    )
    is_averaged = average != previous_trained  # Values that the member does not share come back unchanged.
    return _Moves(
        own=(trained - previous_trained)[is_averaged],
        earlier_own=(previous_trained - earlier_trained)[is_averaged],
        average=(average - previous_average)[is_averaged],
        update=(trained - average)[is_averaged],
    )


def _follows_own_weights(moves: _Moves) -> bool:
    """Return whether a round seems to have started from the script's own weights, and not from the average.

    Honest training starts from the average, and so its result moves with that. The limits were chosen on simulated
    trainings; docs/reference/training.md says what they find.
    """
    if moves.own.size < _FEWEST_VALUES:
        return False
    # A tiny move is that of a training that has converged, and would end there from any start.
    ends_near_old_weights = 0.02 * _length(moves.update) < _length(moves.own) < 0.9 * _length(moves.update)
    keeps_direction = _cosine(moves.own, moves.earlier_own) > 0.25
    ignores_others = _share_of_others(moves) < 0.1
    # A falling learning rate shortens honest updates. That is a steady move too, but back toward the average.
    moves_away = _cosine(moves.own, moves.update) > 0.3
    if not (ends_near_old_weights and keeps_direction and ignores_others and moves_away):
        return False
    # All that is also true of honest training whose result hardly depends on its start. But that neither moves faster
    # than the average, nor leaves the average's direction.
    outruns_average = _length(moves.own) > 1.25 * _length(moves.average)
    leaves_average = _cosine(moves.own, moves.earlier_own) > _cosine(moves.own, moves.average) + 0.1
    return outruns_average or (leaves_average and moves.own.size >= _MANY_VALUES)


def _share_of_others(moves: _Moves) -> float:
    """Return how much of the other members' contribution is in the script's own move: 0 for none, and 1 for all.

    Their contribution is the part of the average's move that is orthogonal to the script's earlier move.
    """
    earlier = moves.earlier_own
    of_script = earlier * (moves.average @ earlier) / (earlier @ earlier)
    of_others = moves.average - of_script
    if _length(of_others) <= 1e-3 * _length(moves.average):  # only errors of rounding
        return 0.0
    return float(moves.own @ of_others / (of_others @ of_others))


def _cosine(one: Vector, other: Vector) -> float:
    lengths = _length(one) * _length(other)
    return float(one @ other) / lengths if lengths else 0.0


def _length(vector: Vector) -> float:
    return float(np.linalg.norm(vector))


def _vectors(*models: Samples) -> list[Vector]:
    """Return the samples of each model as one vector, of the tensors that all of them have."""
    names = [name for name in models[0] if all(name in model for model in models)]
    return [np.concatenate([np.empty(0), *(model[name] for name in names)]) for model in models]


def _samples(tensors: Mapping[str, RawTensor], names: Collection[str]) -> Samples:
    return {name: _sample(tensors[name]) for name in names}


def _sample(tensor: RawTensor) -> Vector:
    """Return evenly spaced values. They are picked as bytes, because `numbers` would copy all values of bfloat16."""
    size = math.prod(tensor.shape)
    if not size:
        return np.empty(0)
    stride = (size // _SAMPLE_SIZE) | 1  # odd, so that the sample does not stay in one column of a matrix
    picked = tensor.data.reshape(size, -1)[::stride]  # a row of bytes for each value
    return RawTensor(tensor.dtype, (len(picked),), picked.flatten()).numbers().astype(np.float64)
