"""Warns of torch optimizers and schedulers that a restart would reset, since `keep` lacks them.

A trial never restarts a script, so the watch looks for what outlives a round: an optimizer that goes on with the state
of an earlier one, and a scheduler that goes on counting. What is made anew or reset in each round needs no `keep`.
Neither does a rate computed from the epoch. Only the source tells that from `group["lr"] *= 0.9`, which is state.
"""

import gc
import linecache
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from torch import nn
from torch.optim.lr_scheduler import LRScheduler

from p2pfl.script.code_digests import code_files
from p2pfl.script.optimizers.schedules import bare_schedule, is_schedule, rates_in
from p2pfl.script.optimizers.state import optimizers_of, steps_of
from p2pfl.script.warning import Mistake, some, warn

INCOMPLETE_KEEP = Mistake(
    "incomplete-keep",
    "keep lacks {names}, so a restarted script may go on with {loss}",
    "make each optimizer and scheduler before p2pfl.join, and list it there, as in keep=[optimizer, scheduler]",
)
_RATE = r"""\[["']lr["']\]"""
_DECAY = re.compile(
    rf"{_RATE} *([-+*/]=|=.*{_RATE}|[*/])"
    rf"|^ *(?P<old>\w+) *=.*{_RATE}(.*\n){{1,4}}.*{_RATE} *=.*\b(?P=old)\b"  # through a variable
    rf"|^(?P<indent> +)(el)?if .*(==| in |%).*(\n(?P=indent) .*){{0,4}}{_RATE} *=",  # set only in some epochs
    re.MULTILINE,
)
_MAX_SEARCHES = 3
"""Each search for schedulers visits all objects of the process."""
_MAX_ITEMS = 1000
"""Of a list or dict in which optimizers and schedulers are looked for."""


class _Seen(NamedTuple):
    """An optimizer at the end of a round: one parameter's state itself, the count of steps in that, and the rates."""

    state: object
    step: float | None
    rates: tuple[float, ...]


class KeepWatch:
    """Watches a model's rounds, and warns once, in the second at the earliest."""

    def __init__(self, model: nn.Module, keep: Sequence[Any]) -> None:
        self._model = model
        self._keep = keep
        self._seen: WeakKeyDictionary[Any, _Seen] = WeakKeyDictionary()
        self._schedules: list[tuple[ref[Any], dict[str, int]]] = []
        """Each scheduler, with its counters at the time of the search."""
        self._searches = 0
        self._stored: Counter[str] = Counter()
        self._has_warned = False

    def note_stored(self, states: Sequence[Any]) -> None:
        """Count the optimizers and schedulers whose states are inside those of other objects in `keep`."""
        self._stored = Counter()
        for kept, state in zip(self._keep, states, strict=True):
            if not _is_optimizer(kept) and not isinstance(bare_schedule(kept), LRScheduler):
                self._stored.update(_kinds_in(state))

    @contextmanager
    def round(self) -> Iterator[None]:
        """Watch a round's training."""
        before = WeakKeyDictionary({each: steps_of(each) for each in self._optimizers()})
        yield
        if self._has_warned:
            return
        now = {each: _look_at(each) for each in self._optimizers() if steps_of(each) > before.get(each, 0)}
        lasting = {each: (self._seen[each], seen) for each, seen in now.items() if each in self._seen}
        self._seen.update(now)
        self._check(lasting)
        has_new_rates = any(earlier.rates != seen.rates for earlier, seen in lasting.values())
        if now and (not self._searches or (has_new_rates and not self._schedules and self._searches < _MAX_SEARCHES)):
            self._searches += 1
            self._schedules = [(ref(each), _counters(each)) for each in _schedules_of(list(now))]

    @cached_property
    def _decays_by_hand(self) -> bool:
        return any(_DECAY.search("".join(linecache.getlines(str(path)))) for path in code_files().values())

    def _optimizers(self) -> list[Any]:
        return [each for each in optimizers_of(self._model, self._keep) if steps_of(each)]

    def _check(self, lasting: Mapping[Any, tuple[_Seen, _Seen]]) -> None:
        optimizers, schedules = [], []
        loses_rate = False
        for optimizer, (earlier, now) in lasting.items():
            has_new_rates = earlier.rates != now.rates
            is_scheduled = has_new_rates and self._decays_by_hand
            for reference, counters in self._schedules:
                schedule = reference()
                if not _sets_rates_of(schedule, optimizer):
                    continue
                # timm's schedulers count nothing, since the script tells them the epoch.
                has_counted = any(count > counters.get(name, 0) for name, count in _counters(schedule).items())
                if has_counted and (has_new_rates or isinstance(schedule, LRScheduler)):
                    schedules.append(schedule)
                is_scheduled |= has_new_rates or any(each is schedule for each in (*schedules, *self._keep))
            has_gone_on = now.step is None or earlier.step is None or now.step > earlier.step
            if is_scheduled or (now.state is not None and now.state is earlier.state and has_gone_on):
                optimizers.append(optimizer)
            loses_rate |= is_scheduled
        names = self._missing("optimizer", optimizers, _is_optimizer)
        names += self._missing("scheduler", schedules, _is_scheduler)
        if names:
            self._has_warned = True
            loss = "a wrong learning rate" if loses_rate else "an empty optimizer state"
            warn(INCOMPLETE_KEEP.format(names=some(names), loss=loss))

    def _missing(self, kind: str, needed: Sequence[Any], is_kind: Callable[[Any], bool]) -> list[str]:
        """Name those that `keep` lacks. A wrapper stands for the objects inside it."""
        kept = list(filter(is_kind, self._keep))
        covered = {*map(id, kept), *_inside([*kept, *needed], is_kind)}
        missing = {id(each): f"the {kind} {type(each).__name__}" for each in needed if id(each) not in covered}
        return list(missing.values()) if len(missing) > self._stored[kind] else []


def _look_at(optimizer: Any) -> _Seen:
    states = (each for each in getattr(optimizer, "state", {}).values() if isinstance(each, Mapping))
    state = next((each for each in states if any(value is not None for value in each.values())), None)
    step = None
    if state is not None:
        with suppress(KeyError, RuntimeError, TypeError, ValueError):  # The entry may be missing, or no number.
            step = float(dict(state)["step"])
    return _Seen(state, step, rates_in([optimizer]))


def _is_optimizer(value: Any) -> bool:
    return hasattr(type(value), "step") and hasattr(value, "param_groups")


def _is_scheduler(value: Any) -> bool:
    return hasattr(type(value), "step") and is_schedule(value)


def _sets_rates_of(value: Any, optimizer: Any) -> bool:
    if not _is_scheduler(value):
        return False
    return getattr(bare_schedule(value).optimizer, "param_groups", None) is optimizer.param_groups


def _schedules_of(optimizers: Sequence[Any]) -> list[Any]:
    """Ask the garbage collector, since an optimizer does not know its schedulers. An object refers to its class."""
    classes: list[type] = [LRScheduler]
    for each in classes:
        classes += each.__subclasses__()
    referrers = gc.get_referrers(*optimizers, *classes)
    # A scheduler of another base class may hold its optimizer through its `__dict__`. A module's has a `__name__`.
    if attributes := [
        each for each in referrers if type(each) is dict and "optimizer" in each and "__name__" not in each
    ]:
        referrers += gc.get_referrers(*attributes)
    candidates = [each for each in referrers if hasattr(type(each), "__weakref__")]
    return [each for each in candidates if any(_sets_rates_of(each, optimizer) for optimizer in optimizers)]


def _counters(schedule: Any) -> dict[str, int]:
    return {name: value for name, value in vars(schedule).items() if type(value) is int}


def _inside(wrappers: Iterable[Any], is_kind: Callable[[Any], bool]) -> set[int]:
    """Return the ids of the objects of a kind that these hold, also in lists or dicts, and inside each other."""
    inner: set[int] = set()
    waiting = list(wrappers)
    while waiting:
        wrapper = waiting.pop()
        for attribute in getattr(wrapper, "__dict__", {}).values():
            for each in (attribute, *_items(attribute)):
                if each is not wrapper and id(each) not in inner and is_kind(each):
                    inner.add(id(each))
                    waiting.append(each)
    return inner


def _items(value: Any) -> Iterator[Any]:
    if isinstance(value, dict):
        return islice(value.values(), _MAX_ITEMS)
    return islice(value if isinstance(value, list | tuple) else (), _MAX_ITEMS)


def _kinds_in(state: Any) -> Iterator[str]:
    """Yield a word for each optimizer's and scheduler's state in a nested one."""
    if isinstance(state, dict):
        # torch.distributed.checkpoint may flatten the keys, as in "param_groups.weight.lr".
        if any(str(key).startswith("param_groups") for key in state):
            yield "optimizer"
        if "last_epoch" in state and "_last_lr" in state:
            yield "scheduler"
    for item in _items(state):
        yield from _kinds_in(item)
