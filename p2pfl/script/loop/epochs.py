"""Ends rounds between the batches of `federation.epoch`, in a job with several rounds for each of a script's steps.

The job's round decides the place: `epoch, part = divmod(round, parts)`. The script's own `step()` ends an epoch's last
part. Each round stores the place in the loader and the states of the random generators beside `keep`.

A script that was killed inside an epoch runs the code before its pass a second time, which may step a scheduler. So
`keep` is restored once more when the pass begins. If the job has left that epoch meanwhile, the pass is a short one,
whose training is discarded: the code after it must still run once, and often fails after a pass without batches.

A loader's `len` may be an estimate, so it only says where rounds end. The last part has all further batches, parts
after the loader's end have none, and the next epoch is divided by the batches that were counted.
"""

import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from typing import Any, NotRequired, TypedDict

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted
from p2pfl.script.loaders.batches import of_each_rank, of_own_rank
from p2pfl.script.loaders.enumerate_skip import CountedPass
from p2pfl.script.loaders.loader_place import (
    END,
    Passes,
    Place,
    first_batches,
    fresh_draws_afterwards,
    has_own_generator,
    length_of,
    set_generators,
    set_kept_generators,
    splits_at_random,
    states_of_generators,
    states_of_kept_generators,
)
from p2pfl.script.loaders.sized_zip import OnePass
from p2pfl.script.loop.steps import Steps, with_rounds
from p2pfl.script.model.leaves import is_torch_model
from p2pfl.script.model.weights import Mark
from p2pfl.script.optimizers.schedules import allow_another_step
from p2pfl.script.position import cuts_of_epoch
from p2pfl.script.session import Session

_OTHER_THREAD = (
    "federation.epoch is read by another thread, so rounds would end amid the training; put federation.epoch outside "
    "any prefetcher or list(), as in federation.epoch(prefetch(loader))"
)
_NO_BATCH = (
    "federation.epoch: the loader has a len of {length}, but gave no batch; give one that can be iterated in each epoch"
)
_RANK_RAN_OUT = (
    "federation.epoch: the loader has a len of {length}, but gave only {drawn} batches at this rank, so the ranks "
    "could not end their rounds together; correct its len, or {remedy}"
)
_RANKS_SPLIT = (
    "federation.epoch: BatchMemoryManager splits each rank's Poisson samples otherwise, so the ranks could not end "
    "their rounds together; leave it out, or {remedy}"
)
_WORKERS_RESET = (
    "federation.epoch: the loader was read between two rounds, which resets the pass of its persistent workers; give "
    "evaluate= a loader of its own"
)
_TWICE = (
    "federation.epoch has a second pass in one epoch; wrap only the training's pass, read the plain loader elsewhere, "
    "and call federation.step() after each epoch"
)


class _Stored(TypedDict):
    """The end of a round. `before` has the generators' states at the top of the script's loop, and `now` at the end.

    `counted` has the `len` of the last finished pass, and the batches that it really had. `drawn_steps` is that
    of `Passes`.
    """

    round: int
    place: Place
    before: dict[str, Any]
    now: dict[str, Any]
    order: NotRequired[int]
    counted: NotRequired[list[int]]
    drawn_steps: NotRequired[int | None]


class _Pass(Enum):
    """How far an epoch's pass is, and so what `step()` has to do."""

    AWAITED = auto()
    OPEN = auto()
    COMPLETE = auto()
    OVERTAKEN = auto()
    """The job is in a later epoch, or has ended. There is no update to send."""
    DISCARDED = auto()
    """The stored state is from before this pass, and has to be loaded again."""


class Epoch:
    """A loader whose passes `batches` makes. It has the attributes of the loader inside, such as `dataset`."""

    _batches: Callable[[Any], Iterator[Any]]

    def __init__(self, batches: Callable[[Any], Iterator[Any]], loader: Any) -> None:
        vars(self).update(_batches=batches, _loader=loader)

    def __iter__(self) -> Iterator[Any]:
        return self._batches(self._loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(super().__getattribute__("_loader"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._loader, name, value)


class Epochs:
    """A script's place inside its epochs. All ranks call each method together."""

    def __init__(self, session: Session, steps: Steps) -> None:
        self._session = session
        self._steps = steps
        self._position = session.position
        self._state = _Pass.AWAITED
        self._is_discarded = False
        self._thread = threading.get_ident()
        self._loader: Iterable[Any] = ()
        self._passes = Passes((), 0)
        self._before: dict[str, Any] = {}
        self._marks: dict[str, Mark] = {}
        self._has_had_part = False
        self._counted: list[int] = []
        self._iterator: Callable[[], CountedPass | None] = lambda: None
        self._order = 0

    @property
    def has_own_generator(self) -> bool:
        """Whether the loader has a generator, which a restart can restore only after a pass has shown the loader."""
        return has_own_generator(self._loader)

    @property
    def is_overtaken(self) -> bool:
        return self._state is _Pass.OVERTAKEN

    def go_on(self, *, is_discarded: bool) -> None:
        """Note that `join` or `step()` returns. A loop over a range of its own shows no later beginning."""
        self._restore_generators()
        self.begin(is_discarded=is_discarded)

    def begin(self, *, is_discarded: bool) -> None:
        """Note the top of the script's loop. It may draw its order of batches from here on, as with `randperm`."""
        self._state = _Pass.AWAITED
        self._is_discarded = is_discarded
        self._thread = threading.get_ident()
        keep = self._session.weights.keep
        if self._steps.is_in_epoch and not self._has_job_ended():  # The pass will restore `keep` again.
            before = self._stored()["before"]
            set_generators((), before)
            set_kept_generators(keep, before)
            allow_another_step(keep)
        self._before = states_of_generators(()) | states_of_kept_generators(keep)

    def batches(self, loader: Iterable[Any], accumulate: int) -> Iterator[Any]:
        """Yield the rest of the epoch."""
        iterator = CountedPass(self._batches(loader, accumulate))
        self._iterator = weakref.ref(iterator)
        return iterator

    def _batches(self, loader: Iterable[Any], accumulate: int) -> Iterator[Any]:
        steps = self._steps
        if steps.is_finished:
            yield from loader
            return
        if threading.get_ident() != self._thread:
            raise InvalidConfig(_OTHER_THREAD)
        if self._state is not _Pass.AWAITED:
            raise InvalidConfig(_TWICE)
        cuts = self._cuts(loader, accumulate)
        self._loader = loader
        if self._is_discarded or self._position.is_in_last_pass:
            self._state = _Pass.DISCARDED if self._is_discarded else _Pass.OVERTAKEN
            yield from first_batches(loader, cuts[1])
            return
        self._state = _Pass.OPEN
        self._position.note_open_epoch()
        epoch = steps.done
        is_resumed = steps.is_in_epoch
        self._passes = Passes(loader, epoch, sets_epoch=False, is_only=steps.total == 1)
        self._passes.is_lasting = True
        earlier = self._stored().get("order") if is_resumed and steps.part is not None else None
        self._order = self._session.watch.note_order(loader, earlier, is_only_pass=steps.total == 1)
        if is_resumed:
            with self._evaluated_weights():
                steps.start()
            if steps.part is None:
                yield from first_batches(loader, cuts[1])
                with self._evaluated_weights():
                    steps.start()
        else:
            steps.add_outer_step()
            self._passes.begin_pass()
        yield from self._parts(epoch, cuts, accumulate, is_resumed=is_resumed)
        if self._state is not _Pass.COMPLETE:
            self._passes.abandon()

    def end(self) -> bool:
        """Carry out the script's `step()`. Return whether the model is as the peer has sent it."""
        steps = self._steps
        session = self._session
        self._verify_pass_is_over()
        is_changed = False
        if self.is_overtaken:
            self._position.leave_epoch()
            if self._position.is_in_last_pass and not self._position.owes_last_pass:
                steps.next_round()
            else:
                steps.find_place()
                if self._has_job_ended():
                    session.load_result()
                else:  # The code after the pass may have updated an EMA.
                    is_changed = session.at_any_rank(session.weights.marks(self._marks) != self._marks)
        elif self._state is _Pass.DISCARDED:
            steps.start()
        else:
            self._store(is_in_epoch=False)
            steps.count()
            steps.next_round()
        self.go_on(is_discarded=False)
        return not is_changed

    def _verify_pass_is_over(self) -> None:
        """Refuse a `step()` that would send a whole epoch, or a piece of a part, as a round."""
        total = self._steps.total or 0
        if self._state is _Pass.AWAITED:
            raise InvalidConfig(
                f"federation.step(): the script plans {counted(total, 'step')}, and the job has "
                f"{self._session.training.rounds} rounds; train each epoch in `for batch in federation.epoch(loader)`, "
                f"or {with_rounds(total)} or fewer"
            )
        if self._state is _Pass.OPEN:
            raise InvalidConfig(
                "federation.epoch: the script has left the pass before its last batch; remove the break and give a "
                f"shorter loader, or {with_rounds(total)}"
            )

    def _store(self, *, is_in_epoch: bool) -> None:
        """Put the place into the state that goes with this round's update."""
        now = states_of_generators(self._loader)
        own = _Stored(round=self._steps.round or 0, place=self._passes.place(), before=self._before, now=now)
        own["order"] = self._order
        own["counted"] = self._counted
        own["drawn_steps"] = self._passes.drawn_steps
        self._position.note_epoch(of_each_rank(own, self._session.ranks), is_inside=is_in_epoch)

    def _restore_generators(self) -> None:
        """Let the random numbers go on from the last round's end, whatever `evaluate=` or a restart has drawn.

        If other rounds lie between, one of them may have used these numbers for a script's own noise.
        """
        if self._position.epoch_places is not None and (round := self._steps.round) is not None:
            stored = self._stored()
            with nullcontext() if round == stored["round"] + 1 else fresh_draws_afterwards(str(round)):
                set_generators(self._loader, stored["now"])

    def _parts(self, epoch: int, cuts: list[int], accumulate: int, *, is_resumed: bool) -> Iterator[Any]:
        steps, passes, watch = self._steps, self._passes, self._session.watch
        next_part = None
        has_given_batch = False
        while not is_resumed or (steps.is_in_epoch and steps.done == epoch) or self._has_job_ended():
            if (part := steps.part) is None:
                self._state = _Pass.OVERTAKEN
                self._marks = self._session.weights.marks(self._session.weights.shapes())
                return
            # The last round may have gone past its cut, to finish a step.
            self._begin_part(passes.drawn if part == next_part else cuts[part], cuts, accumulate, is_resumed=is_resumed)
            is_last = part == steps.parts - 1
            first = passes.drawn
            yield from self._batches_up_to(None if is_last else cuts[part + 1], accumulate)
            has_batches = passes.drawn > first
            if not passes.drawn:
                raise InvalidConfig(_NO_BATCH.format(length=passes.length))
            if passes.is_over and not is_last and self._session.ranks is not None:
                # Another rank may have more batches. It would wait for gradients, and this one for the round's end.
                remedy = with_rounds(steps.total or 0)
                raise InvalidConfig(_RANK_RAN_OUT.format(length=passes.length, drawn=passes.drawn, remedy=remedy))
            has_given_batch |= has_batches
            if passes.is_over and not has_given_batch and not isinstance(self._loader, OnePass):
                # The script has come back behind the loader's end, and may fail after a pass without batches.
                yield from first_batches(self._loader, min(cuts[1], passes.drawn))
                has_batches = has_given_batch = True
                if is_resumed:  # It may have had these batches before.
                    with self._evaluated_weights():
                        steps.start()
                    continue
            if not has_batches:
                watch.note_empty_part(steps.round or 0, passes.length)
            if is_last:
                self._state = _Pass.COMPLETE
                self._note_count(cuts)
                return
            if has_batches:
                watch.end_part()
            self._end_part()
            is_resumed = True
            next_part = part + 1
        self._state = _Pass.DISCARDED  # A restarted peer has gone back to an earlier epoch's state.

    def _begin_part(self, count: int, cuts: list[int], accumulate: int, *, is_resumed: bool) -> None:
        """Go to the first whole step from so many batches on, and tell the script's `enumerate` if there is one."""
        passes = self._passes
        before = passes.drawn
        self._go_to(count, is_resumed=is_resumed)
        self._has_had_part = True
        has_moved = before != passes.drawn and not passes.is_over and not isinstance(self._loader, OnePass | range)
        skipping = self._iterator() if has_moved else None
        if skipping is not None and skipping.advance_enumerate(passes.drawn):
            skipping = None
        self._session.watch.begin_part(skipping, has_short_step=bool(cuts[-1] % accumulate))

    def _batches_up_to(self, cut: int | None, accumulate: int) -> Iterator[Any]:
        """Yield batches to the end of the step at that count; with None, to the loader's end."""
        passes = self._passes
        while cut is None or passes.drawn < cut or passes.is_amid_step:
            if (batch := passes.draw_in_pass()) is END:
                return
            if cut is None and passes.drawn >= (passes.length or 0):
                self._state = _Pass.COMPLETE  # A script that counts its batches need not ask for another.
            yield batch
            if passes.drawn % accumulate == 0:
                self._session.watch.note_batches_of_step()

    def _end_part(self) -> None:
        workers_pass = self._passes.workers_pass
        self._store(is_in_epoch=True)
        with self._evaluated_weights():
            self._steps.next_round()
        if self._passes.workers_pass is not workers_pass and not self._passes.is_over:
            raise InvalidConfig(_WORKERS_RESET)

    def _note_count(self, cuts: list[int]) -> None:
        # A loader that ends just after an evaluation may share its workers with that, behind a wrapper of the script's.
        if not (self._passes.drawn in cuts[:-1] and self._session.evaluation.is_on):
            self._counted = [self._passes.length or 0, self._passes.drawn]

    def _has_job_ended(self) -> bool:
        return self._steps.is_finished or self._position.is_in_last_pass

    def _go_to(self, count: int, *, is_resumed: bool) -> None:
        """Go to the place after so many batches, with this epoch's shuffle."""
        if is_resumed and not 0 < self._passes.drawn <= count:
            stored = self._stored()
            place, drawn_steps = stored["place"], stored.get("drawn_steps")
            if count and place["length"] == self._passes.length:
                # The round before this one may have gone past its cut, to finish a step.
                if place["drawn"] > count and stored["round"] + 1 != self._steps.round:
                    place.update({"drawn": count, "is_over": False})
                    drawn_steps = None
                # A kept loader gets its state only before the script's first round.
                self._passes.go_to(place, () if self._has_had_part else self._session.weights.keep, drawn_steps)
            else:
                self._passes.begin_pass()
        self._passes.skip_to(count)
        while self._passes.is_amid_step:
            self._passes.skip_to(self._passes.drawn + 1)
        if is_resumed:
            self._restore_generators()

    def _cuts(self, loader: Iterable[Any], accumulate: int) -> list[int]:
        """Return the number of batches before each part, and at last their total."""
        parts = self._steps.parts
        total = self._steps.total or 0
        length = length_of(loader)
        if len(lengths := set(of_each_rank(length, self._session.ranks))) > 1:
            raise InvalidConfig(
                f"federation.epoch: the ranks have {' and '.join(sorted(lengths))} batches; make them equal, as "
                f"DistributedSampler does, or {with_rounds(total)}"
            )
        if length is None:
            raise InvalidConfig(
                f"federation.epoch: the {type(loader).__name__} has no len, so it cannot be cut into {parts} rounds; "
                f"give it a loader with one, as in enumerate(federation.epoch(loader)), or {with_rounds(total)}"
            )
        if (whole_steps := length // accumulate) < parts:
            raise InvalidConfig(
                f"federation.epoch: an epoch has {counted(whole_steps, 'step')} here, too few for {parts} rounds; "
                f"use smaller batches, or {with_rounds(total * max(whole_steps, 1))}"
            )
        if self._session.ranks is not None and splits_at_random(loader):
            raise InvalidConfig(_RANKS_SPLIT.format(remedy=with_rounds(total)))
        self._counted = [] if self._position.epoch_places is None else self._stored().get("counted", [])
        if self._counted[:1] == [length]:
            length = max(self._counted[1], parts * accumulate)
        shortest = min(map(int, of_each_rank(length, self._session.ranks)))  # All ranks end each round together.
        return cuts_of_epoch(shortest, accumulate, self._session.plan)

    def _stored(self) -> _Stored:
        stored: _Stored = of_own_rank(self._position.epoch_places, self._session.ranks)
        return stored

    @contextmanager
    def _evaluated_weights(self) -> Iterator[None]:
        """Go to another round inside a pass, with a schedule-free optimizer in the mode whose weights are averaged."""
        weights = self._session.weights
        training = []
        if is_torch_model(weights.model):
            from p2pfl.script.optimizers.held_weights import train_mode_of  # noqa: PLC0415 - imports torch
            from p2pfl.script.optimizers.state import optimizers_of  # noqa: PLC0415 - imports torch

            training = list(filter(train_mode_of, optimizers_of(weights.model, weights.keep)))
        for optimizer in training:
            optimizer.eval()
        yield
        if self._steps.part is not None:  # Otherwise the pass ends here, and the script validates the average.
            self._steps.add_outer_step()
        for optimizer in training:
            optimizer.train()
