"""Draws each round's batches for `federation.batches`, from loaders of any framework.

A loader has one iterator across rounds, so that short rounds still reach all of a large dataset.
"""

import itertools
import math
import sys
from collections.abc import Iterable, Iterator, Sized
from contextlib import suppress
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import counted, round_text
from p2pfl.script.role import own_role
from p2pfl.script.warning import Mistake, warn
from p2pfl.script.window import Window

OUTSIDE_ROUND = "federation.batches gives the batches of one round; call it inside `for round in federation`"
REPLACED = Mistake(
    "loader-replaced",
    "got a new loader before the previous one had finished an epoch, so some examples may never be used",
    "make the loader once, before `for round in federation`",
    caller="federation.batches",
)
_END = object()


class _Passes:
    """Goes through a loader again and again.

    Attributes:
        has_finished_pass: whether each batch was drawn at least once.
        is_counter: whether it only counts steps, for a script that draws its batches itself.
    """

    def __init__(self, loader: Iterable[Any], first_epoch: int) -> None:
        self._loader = loader
        self._next_epoch = first_epoch
        self._iterator: Iterator[Any] = iter(())
        self._drawn = 0
        self.length = _length_of(loader)
        self.has_finished_pass = False
        self.is_counter = isinstance(loader, range | itertools.count | itertools.repeat)

    def draw(self) -> Any:
        """Return the next batch."""
        batch = next(self._iterator, _END)
        if batch is _END:
            self.has_finished_pass = self._drawn > 0
            batch = self._begin_pass()
        self._drawn += 1
        self.has_finished_pass |= self._drawn == self.length
        return batch

    def _begin_pass(self) -> Any:
        _set_epoch(self._loader, self._next_epoch)
        self._next_epoch += 1
        self._iterator = iter(self._loader)
        batch = next(self._iterator, _END)
        if batch is not _END:
            return batch
        if self._drawn:
            raise InvalidConfig(
                f"federation.batches: the {type(self._loader).__name__} is used up; give a loader that can be iterated "
                "again, such as a DataLoader or a list, or an endless generator"
            )
        raise InvalidConfig(
            "federation.batches: the loader has no batch; check its dataset, and turn drop_last off if that is smaller "
            "than a batch"
        )


@dataclass
class _Round:
    """A round under way.

    Attributes:
        loaders: those that it has used, by `id`.
        steps: the most steps that one call of `batches` has begun.
        epochs: the share of that call's loader in these steps; None if it has no length.
    """

    number: int
    terms: TrainingTerms
    window: Window
    loaders: dict[int, _Passes]
    steps: int = 0
    epochs: Fraction | None = None


class Batches:
    """Keeps a script's place in its loaders.

    Args:
        prints: whether to say how long the first round was. Of several ranks, only one should.
    """

    def __init__(self, *, prints: bool) -> None:
        self._prints = prints
        self._loaders: dict[int, _Passes] = {}
        self._round: _Round | None = None

    def begin_round(self, number: int, terms: TrainingTerms, window: Window) -> None:
        """Allow `of` until `end_round`."""
        self._round = _Round(number, terms, window, loaders={})

    def of(self, loader: Iterable[Any], accumulate: int) -> Iterator[Any]:
        """See `Joined.batches`."""
        round = self._round
        if round is None:
            raise InvalidConfig(OUTSIDE_ROUND)
        if not isinstance(accumulate, int) or accumulate < 1:
            raise InvalidConfig(f"federation.batches: accumulate is {accumulate!r}; give an int, at least 1")
        if not isinstance(loader, Iterable) and not hasattr(loader, "__getitem__"):
            raise InvalidConfig(f"federation.batches got a {type(loader).__name__}; give it an iterable of batches")
        if id(loader) not in self._loaders:
            # Not from epoch 0: a script that restarts often would get the same first batches each time.
            self._loaders[id(loader)] = _Passes(loader, first_epoch=round.number)
        round.loaders[id(loader)] = self._loaders[id(loader)]
        return self._draw(round, self._loaders[id(loader)], accumulate)

    def _draw(self, round: _Round, passes: _Passes, accumulate: int) -> Iterator[Any]:
        for step in range(1, round.terms.local_steps + 1):
            if step > round.steps:
                round.steps = step
                round.epochs = Fraction(step * accumulate, passes.length) if passes.length else None
            for _ in range(accumulate):
                if round is not self._round:
                    raise InvalidConfig(OUTSIDE_ROUND)
                yield passes.draw()
            if round.window.is_over():
                return

    def end_round(self) -> int | None:
        """Return the round's steps; None if it drew no batch. Release unused loaders, and so their workers."""
        round, self._round = self._round, None
        if round is None or not round.steps:
            return None
        dropped = [each for key, each in self._loaders.items() if key not in round.loaders]
        if any(not each.has_finished_pass and not each.is_counter for each in dropped):
            warn(REPLACED)
        self._loaders = round.loaders
        if self._prints:
            self._prints = False
            sys.stderr.write(f"p2pfl.join: {_describe(round)}\n")
            if (role := own_role()) is not None:
                role.tell("drew", length=_describe(round))
            _warn_if_default_is_short(round)
        return round.steps


def _describe(round: _Round) -> str:
    limit = "window" if round.terms.window and round.steps < round.terms.local_steps else "local_steps"
    steps = f"{round_text(round.number)} had {counted(round.steps, 'step')}, by training.{limit}"
    if round.epochs is None:
        return steps
    rounds = round.terms.rounds
    epochs = float(round.epochs)
    return f"{steps}: {epochs:.4g} epochs per round, {epochs * rounds:.5g} in {counted(rounds, 'round')}"


def _warn_if_default_is_short(round: _Round) -> None:
    """Warn if the default `local_steps` ends the job within the first epoch. A chosen number may be meant to."""
    terms = round.terms
    is_default = round.steps == terms.local_steps == TrainingTerms.model_fields["local_steps"].default
    if not is_default or round.epochs is None or round.epochs * terms.rounds >= 1:
        return
    warn(
        Mistake(
            "few-steps",
            f"with the default of {counted(round.steps, 'step')} per round, the whole job uses only "
            f"{float(100 * round.epochs * terms.rounds):.3g}% of this member's batches",
            "for one epoch per round, run the trial or propose the job with --set "
            f"training.local_steps={math.ceil(round.steps / round.epochs)}",
            caller="federation.batches",
        )
    )


def _length_of(loader: Iterable[Any]) -> int | None:
    if isinstance(loader, Sized):
        with suppress(TypeError, NotImplementedError):  # a loader over a stream
            return len(loader)
    return None


def _set_epoch(loader: Iterable[Any], epoch: int) -> None:
    """Tell the epoch to whatever shuffles by it, such as a `DistributedSampler` or a streamed dataset."""
    parts = [loader, *(getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler"))]
    parts += [getattr(part, "sampler", None) for part in parts]  # A `BatchSampler` wraps one.
    for part in {id(part): part for part in parts}.values():
        if (set_epoch := getattr(part, "set_epoch", None)) is not None:
            set_epoch(epoch)
