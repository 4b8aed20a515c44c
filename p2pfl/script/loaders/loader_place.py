"""Goes through a loader again and again, and returns to a stored place in it.

A loader shuffles when a pass begins. So a place is the random generators' states at that time, and a count of batches.
"""

import hashlib
import itertools
import random
import sys
from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Any, NotRequired, TypedDict

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.state_types import with_types, without_types
from p2pfl.script.loaders.sized_zip import OnePass
from p2pfl.script.loaders.split_batches import SplitBatches
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.optimizers.schedules import is_loader
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, warn

MAX_SKIP_SECONDS = 600
"""The other members wait meanwhile. A guess."""
PLACE_LOST = Mistake(
    "place-lost",
    "skipping to the place before the restart has taken {seconds} s, so {count} batches come again",
    "use torchdata's StatefulDataLoader with a dataset that has a state_dict, and put the loader into keep",
    caller="p2pfl",
)
END = object()


class Place(TypedDict):
    """A place in a loader, in the types of JSON. `drawn` counts the batches of the pass with the number `epoch`."""

    length: int | None
    epoch: int
    drawn: int
    generators: dict[str, Any]
    had_workers: NotRequired[bool]
    is_over: NotRequired[bool]


class Passes:
    """One iterator over a loader, across rounds.

    Args:
        sets_epoch: False if the script calls `set_epoch` itself.
        is_only: whether the job makes at most one pass, so that batches which come again take the place of others.

    Attributes:
        has_finished_pass: whether each batch was drawn at least once.
        is_over: whether this pass has shown its end. A loader's `len` may be only an estimate.
        is_counter: whether it only counts steps, for a script that draws its batches itself.
        is_lasting: False for a generator until a second round uses it, since the script may make one for each round.
    """

    def __init__(
        self, loader: Iterable[Any], first_epoch: int, *, sets_epoch: bool = True, is_only: bool = False
    ) -> None:
        self._is_only = is_only
        self._sets_epoch = sets_epoch
        self._had_workers = False
        self._loader = loader
        self._epoch = first_epoch - 1
        self._iterator: Iterator[Any] = iter(())
        self._drawn = 0
        self._generators: dict[str, Any] = {}
        self.length = length_of(loader)
        self.has_finished_pass = False
        self.is_over = False
        self._split = SplitBatches(parts_of(loader))
        self.is_counter = isinstance(loader, range | itertools.count | itertools.repeat)
        self.is_lasting = not isinstance(loader, Iterator)

    @property
    def drawn(self) -> int:
        """The batches of this pass so far, also the skipped ones."""
        return self._drawn

    @property
    def is_amid_step(self) -> bool:
        return self._split.is_amid_step and not self.is_over

    @property
    def drawn_steps(self) -> int | None:
        """The steps of this pass so far, if each has a random number of batches."""
        return self._split.steps if self._split.is_random else None

    @property
    def workers_pass(self) -> object:
        """What persistent workers draw from. It is replaced whenever anybody begins a pass over their loader."""
        return getattr(getattr(_bare(self._loader), "_iterator", None), "_sampler_iter", None)

    def draw(self) -> Any:
        """Return the next batch, if necessary from a new pass."""
        batch = self.draw_in_pass()
        if batch is END:
            self.has_finished_pass |= self._drawn > 0
            batch = self._first_of_next_pass()
        self.has_finished_pass |= self._drawn == self.length
        return batch

    def draw_in_pass(self) -> Any:
        """Return the next batch of this pass, or `END`."""
        batch = self._next()
        self._split.note_drawn()
        return batch

    def _next(self) -> Any:
        batch = END if self.is_over else next(self._iterator, END)
        self.is_over = batch is END
        self._drawn += not self.is_over
        return batch

    def begin_pass(self) -> None:
        self._epoch += 1
        self._tell_epoch()
        self._generators = states_of_generators(self._loader)
        self._had_workers = _has_workers(_bare(self._loader))
        self._iterator = iter(self._loader)
        self._drawn = 0
        self.is_over = False

    def abandon(self) -> None:
        """Note that the rest of this pass will not be drawn."""
        self._split.abandon_pass()

    def place(self) -> Place:
        drawn = self._drawn if self.is_lasting else 0
        return Place(
            length=self.length,
            epoch=self._epoch,
            drawn=drawn,
            generators=self._generators,
            had_workers=self._had_workers,
            is_over=self.is_over,
        )

    def go_to(self, place: Place, keep: Sequence[Any], drawn_steps: int | None = None) -> None:
        """Go on from a stored place. A loader whose length has changed begins the next pass.

        Opacus draws samples and noise from one generator, so skipped samples split otherwise than they did. With
        the place's `drawn_steps`, the pass still has as many steps as the budget was planned for.
        """
        is_there = (self._epoch, self._drawn) == (place["epoch"], place["drawn"])
        if self._drawn and (is_there or self._is_restored_by(keep)):
            return
        self._epoch = place["epoch"]
        self._iterator = iter(())
        self.is_over = False
        self._split.abandon_pass()
        if not isinstance(self._loader, Iterator):
            self._drawn = 0
        with fresh_draws_afterwards(f"{place['epoch']} {place['drawn']}"):
            if place["length"] != self.length or not place["drawn"]:
                return
            self.is_lasting = True
            self._generators = place["generators"]
            self._had_workers = place.get("had_workers", False)  # 0.8.0 has not stored it.
            self._tell_epoch()
            if place.get("is_over"):  # A kept loader would begin its next pass.
                self._drawn, self.is_over = place["drawn"], True
                return
            if self._is_restored_by(keep):
                self._drawn = place["drawn"]
            else:
                self._restore_workers()
                set_generators(self._loader, self._generators)
            self._iterator = iter(self._loader)
            if drawn_steps is None:
                self.skip_to(place["drawn"])
                return
            while self._split.steps < drawn_steps and not self.is_over:
                self.skip_to(self._drawn + drawn_steps - self._split.steps)
            self._drawn = place["drawn"]

    def _restore_workers(self) -> None:
        _set_workers(_bare(self._loader), are_running=self._had_workers)
        self._split.abandon_pass()  # Starting the workers has prefetched batches.

    def _is_restored_by(self, keep: Sequence[Any]) -> bool:
        kept = {id(each) for each in keep if is_loader(each)}
        if isinstance(self._loader, Iterator):  # A generator does not show what it draws from.
            return bool(kept)
        return any(id(part) in kept for part in parts_of(self._loader))

    def skip_to(self, count: int) -> None:
        before = self._drawn
        self._drawn += _skip_indices(self._loader, self._iterator, count - self._drawn)
        deadline = monotonic() + MAX_SKIP_SECONDS
        while self._drawn < count and self._next() is not END:
            if monotonic() > deadline and self._drawn < count:
                tell = stop if self._is_only else warn
                tell(PLACE_LOST.format(seconds=MAX_SKIP_SECONDS, count=count - self._drawn))
                break
        self._split.note_skipped(self._drawn - before)

    def _tell_epoch(self) -> None:
        if self._sets_epoch:
            _set_epoch(self._loader, self._epoch)
        elif is_instance(loader := _bare(self._loader), "accelerate.data_loader", "DataLoaderStateMixin"):
            # It shuffles by its own count of passes, which a restart resets.
            loader.set_epoch(max(loader.iteration, self._epoch))

    def _first_of_next_pass(self) -> Any:
        had_batches = self._drawn > 0
        self.begin_pass()
        if (batch := self.draw_in_pass()) is not END:
            return batch
        if had_batches:
            raise InvalidConfig(
                f"federation.batches: the {type(self._loader).__name__} is used up; give a loader that can be iterated "
                "again, such as a DataLoader or a list, or an endless generator"
            )
        raise InvalidConfig(
            "federation.batches: the loader has no batch; check its dataset, and turn drop_last off if that is smaller "
            "than a batch"
        )


def splits_at_random(loader: Iterable[Any]) -> bool:
    return SplitBatches(parts_of(loader)).is_random


def first_batches(loader: Iterable[Any], count: int) -> Iterator[Any]:
    """Yield the beginning of a pass that is then left."""
    yield from itertools.islice(loader, count)
    SplitBatches(parts_of(loader)).abandon_pass()


def _bare(loader: Any) -> Any:
    """Return the loader inside a progress bar."""
    return loader.iterable if is_instance(loader, "tqdm", "tqdm") else loader


def _has_workers(loader: Any) -> bool:
    return bool(getattr(loader, "persistent_workers", False)) and getattr(loader, "_iterator", None) is not None


def _set_workers(loader: Any, *, are_running: bool) -> None:
    """Start or end persistent workers. The pass that starts them draws their seed first, and so shuffles otherwise."""
    if are_running and not _has_workers(loader):
        iter(loader)
    elif _has_workers(loader) and not are_running:
        loader._iterator = None


def _skip_indices(loader: Any, iterator: Any, count: int) -> int:
    """Skip up to `count` batches of torch's plain `DataLoader` without loading them, and return how many."""
    is_plain = type(iterator).__module__ == "torch.utils.data.dataloader" and hasattr(iterator, "_sampler_iter")
    if not (is_plain and is_instance(loader, "torch.utils.data", "DataLoader")):
        return 0
    if is_instance(loader.dataset, "torch.utils.data", "IterableDataset"):
        return 0
    prefetched = loader.num_workers * (loader.prefetch_factor or 0)  # The caller must still draw these.
    return sum(1 for _ in itertools.islice(iterator._sampler_iter, max(count - prefetched, 0)))


def _torch_generators(loader: Iterable[Any]) -> list[Any]:
    own = [getattr(part, "generator", None) for part in parts_of(loader)]
    default = getattr(sys.modules.get("torch"), "default_generator", None)
    return [each for each in (default, *own) if is_instance(each, "torch", "Generator")]


def _devices_in_use() -> dict[str, Any]:
    """Return the modules such as `torch.cuda`, by name. Reading the generator of an unused GPU would occupy it."""
    if (torch := sys.modules.get("torch")) is None:
        return {}
    names = ("cuda", "xpu", "mps", torch._C._get_privateuse1_backend_name())
    modules = {name: getattr(torch, name) for name in names if hasattr(getattr(torch, name, None), "manual_seed")}
    return {name: each for name, each in modules.items() if getattr(each, "is_initialized", each.is_available)()}


def states_of_generators(loader: Iterable[Any]) -> dict[str, Any]:
    of_numpy: Any = np.random.get_state()
    states = {"python": random.getstate(), "numpy": [np.asarray(each).tolist() for each in of_numpy]}
    with suppress(RuntimeError):  # A secure generator has no state.
        states["torch"] = [each.get_state().numpy().tobytes().hex() for each in _torch_generators(loader)]
    return states | {name: each.get_rng_state().numpy().tobytes().hex() for name, each in _devices_in_use().items()}


def set_generators(loader: Iterable[Any], states: dict[str, Any]) -> None:
    version, words, gauss = states["python"]
    random.setstate((version, tuple(words), gauss))
    np.random.set_state(tuple(states["numpy"]))
    for generator, state in zip(_torch_generators(loader), states.get("torch", ()), strict=False):
        generator.set_state(_from_hex(state))
    for name, device in _devices_in_use().items():
        if name in states:
            device.set_rng_state(_from_hex(states[name]))


def has_own_generator(loader: Iterable[Any]) -> bool:
    return len(_torch_generators(loader)) > len(_torch_generators(()))


def _kept_generators(keep: Sequence[Any]) -> tuple[list[Any], list[Any]]:
    of_torch = [each for each in keep if is_instance(each, "torch", "Generator")]
    return of_torch, [each.bit_generator for each in keep if isinstance(each, np.random.Generator)]


def states_of_kept_generators(keep: Sequence[Any]) -> dict[str, Any]:
    of_torch, of_numpy = _kept_generators(keep)
    return {
        "kept torch": [each.get_state().numpy().tobytes().hex() for each in of_torch],
        "kept numpy": [without_types(each.state, for_json=True) for each in of_numpy],
    }


def set_kept_generators(keep: Sequence[Any], states: dict[str, Any]) -> None:
    of_torch, of_numpy = _kept_generators(keep)
    for generator, state in zip(of_torch, states.get("kept torch", ()), strict=False):
        generator.set_state(_from_hex(state))
    for generator, state in zip(of_numpy, states.get("kept numpy", ()), strict=False):
        generator.state = with_types(state, dict)


def _from_hex(state: str) -> Any:
    return sys.modules["torch"].from_numpy(np.frombuffer(bytearray.fromhex(state), np.uint8))


@contextmanager
def fresh_draws_afterwards(place: str) -> Iterator[None]:
    """Seed each global generator from its present state and the place.

    With the stored states, noise from before the restart would repeat. So would a seeded script's with its own.
    """
    seeds = {
        name: hashlib.sha256(f"{state} {place}".encode()).digest() for name, state in states_of_generators(()).items()
    }
    try:
        yield
    finally:
        random.seed(seeds["python"])
        np.random.seed(list(seeds["numpy"]))
        for generator in _torch_generators(()):
            generator.manual_seed(int.from_bytes(seeds["torch"][:4]))
        for name, device in _devices_in_use().items():
            device.manual_seed(int.from_bytes(seeds.get(name, seeds["torch"])[-7:]))


def length_of(loader: Iterable[Any]) -> int | None:
    if isinstance(loader, Sized):
        with suppress(TypeError, NotImplementedError):  # a loader over a stream
            return len(loader)
    return None


def parts_of(loader: Iterable[Any]) -> list[Any]:
    loader = _bare(loader)
    parts = [loader, *(getattr(loader, name, None) for name in ("dataset", "sampler", "batch_sampler"))]
    parts += loader.parts if isinstance(loader, OnePass) else []
    parts += [getattr(part, "sampler", None) for part in parts]  # A `BatchSampler` wraps one.
    return list({id(part): part for part in parts}.values())


def _set_epoch(loader: Iterable[Any], epoch: int) -> None:
    """Tell the epoch to whatever shuffles by it, such as a `DistributedSampler` or a streamed dataset."""
    for part in parts_of(loader):
        if (set_epoch := getattr(part, "set_epoch", None)) is not None:
            set_epoch(epoch)
