"""Draws each round's batches for `federation.batches`, from loaders of any framework.

A loader has one iterator across rounds, so that short rounds still reach all of a large dataset.
"""

import json
import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.text import counted, round_text
from p2pfl.script.loaders.loader_place import Passes, Place, length_of
from p2pfl.script.role import own_role
from p2pfl.script.warning import Mistake, warn
from p2pfl.script.window import Ranks, Window

OUTSIDE_ROUND = "federation.batches gives the batches of one round; call it inside `for round in federation`"
REPLACED = Mistake(
    "loader-replaced",
    "got a new loader before the previous one had finished an epoch, so some examples may never be used",
    "make the loader once, before `for round in federation`",
    caller="federation.batches",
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
    loaders: dict[int, Passes]
    steps: int = 0
    epochs: Fraction | None = None


class Batches:
    """Keeps a script's place in its loaders.

    Args:
        keep: the objects that restore themselves.
        ranks: None for a single process.
        prints: whether to say how long the first round was. Of several ranks, only one should.

    Attributes:
        is_repeating: whether this round is discarded, and the stored places apply only after it.
    """

    def __init__(self, keep: Sequence[Any], ranks: Ranks | None, *, prints: bool) -> None:
        self._keep = keep
        self._ranks = ranks
        self._stored: list[Place] = []
        self.is_repeating = False
        self._prints = prints
        self._loaders: dict[int, Passes] = {}
        self._round: _Round | None = None

    def places(self) -> list[str]:
        """Return each rank's places in the last round's loaders. All ranks call this together."""
        return of_each_rank([each.place() for each in self._loaders.values()], self._ranks)

    def restore(self, places: Sequence[str]) -> None:
        """Let the next loaders go on from what `places` has returned. They are told apart by the order of their use."""
        self._stored = of_own_rank(places, self._ranks) if places else []
        self.is_repeating = False

    def begin_round(self, number: int, terms: TrainingTerms, window: Window) -> None:
        """Allow `of` until `end_round`."""
        self._round = _Round(number, terms, window, loaders={})

    def of(self, loader: Iterable[Any], accumulate: int) -> Iterator[Any]:
        """See `Joined.batches`."""
        round = self._round
        if round is None:
            raise InvalidConfig(OUTSIDE_ROUND)
        verify_arguments("federation.batches", loader, accumulate)
        if id(loader) not in round.loaders:
            round.loaders[id(loader)] = self._passes_over(loader, round, accumulate)
        return self._draw(round, round.loaders[id(loader)], accumulate)

    def _passes_over(self, loader: Iterable[Any], round: _Round, accumulate: int) -> Passes:
        if (passes := self._loaders.get(id(loader))) is None:
            is_only = round.terms.rounds * round.terms.local_steps * accumulate <= (length_of(loader) or math.inf)
            # Not from epoch 0: a loader that is made anew in each round would give the same batches.
            passes = self._loaders[id(loader)] = Passes(loader, first_epoch=round.number, is_only=is_only)
        else:
            passes.is_lasting = True
        if self._stored:
            place = self._stored.pop(0)
            if self.is_repeating:  # Draw the last round's batches again, since a generator cannot go back later.
                place["drawn"] = max(place["drawn"] - round.terms.local_steps * accumulate, 0)
            passes.go_to(place, self._keep)
        return passes

    def _draw(self, round: _Round, passes: Passes, accumulate: int) -> Iterator[Any]:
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
        self._stored = []
        if self._prints:
            self._prints = False
            sys.stderr.write(f"p2pfl.join: {_describe(round)}\n")
            if (role := own_role()) is not None:
                role.tell("drew", length=_describe(round))
            _warn_if_default_is_short(round)
        return round.steps


def verify_arguments(caller: str, loader: object, accumulate: object) -> None:
    if not isinstance(accumulate, int) or accumulate < 1:
        raise InvalidConfig(f"{caller}: accumulate is {accumulate!r}; give an int, at least 1")
    if not isinstance(loader, Iterable) and not hasattr(loader, "__getitem__"):
        raise InvalidConfig(f"{caller} got a {type(loader).__name__}; give it an iterable of batches")


def of_each_rank(own: object, ranks: Ranks | None) -> list[str]:
    """Return each rank's value as JSON. All ranks call this together.

    If each stored only its own, their kept states would differ, and the peer would store an optimizer for each.
    """
    text = json.dumps(own)
    if ranks is None:
        return [text]
    gathered = ranks.gather({"text": np.array(list(text.encode()), np.int64)})
    return [each["text"].astype(np.uint8).tobytes().decode() for each in gathered]


def of_own_rank(texts: Sequence[str], ranks: Ranks | None) -> Any:
    """Return this rank's value from `of_each_rank`. There may have been fewer ranks then."""
    return json.loads(texts[0 if ranks is None else ranks.rank % len(texts)])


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
