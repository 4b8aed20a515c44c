"""Finds a torch model's optimizers, schedulers and scaler that `keep` does not list, so that they are kept too.

Those that exist when the script connects can be restored. One that it makes later matters only if it carries a state
from one round into another: what is made anew or reset in each round needs no `keep`.
"""

import gc
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, NamedTuple
from weakref import ref

from torch import nn
from torch.amp.grad_scaler import GradScaler

from p2pfl.script.optimizers.schedules import bare_schedule, held_by, is_schedule, rates_in
from p2pfl.script.optimizers.state import optimizers_of, steps_of
from p2pfl.script.warning import Mistake

MADE_LATE = Mistake(
    "incomplete-keep",
    "a restart cannot restore the state of {names}, which the script makes after p2pfl.join",
    "make each optimizer and scheduler before p2pfl.join",
)
NOT_STORED = Mistake(
    "incomplete-keep",
    "a restart cannot restore {names}, whose state cannot be stored",
    "for the next job, let its state_dict return only numbers, strings and tensors",
)
_MAX_SEARCHES = 3
"""After the start. Each visits all objects of the process."""


def unlisted(model: nn.Module, keep: Sequence[Any]) -> list[Any]:
    """Return the optimizers, schedulers and scaler for which nothing in `keep` stands, in one order at each start."""
    objects = gc.get_objects()  # Neither does a parameter know its optimizers, nor an optimizer its schedulers.
    types = list(map(type, objects))
    ids = list(map(id, types))  # A metaclass may forbid hashing.
    kinds = {key for key, kind in dict(zip(ids, types, strict=True)).items() if _steps_and_loads(kind)}
    steppers = list(compress(objects, map(kinds.__contains__, ids)))
    place_of = {id(each): place for place, each in enumerate(model.parameters())}

    def trained_by(optimizer: Any) -> list[int]:
        groups = getattr(optimizer, "param_groups", ())
        return [place_of[id(each)] for group in groups for each in group["params"] if id(each) in place_of]

    optimizers = [each for each in steppers if trained_by(each)]
    optimizers.sort(key=lambda each: (type(each).__name__, trained_by(each), rates_in([each])))
    schedules = [each for each in steppers if is_schedule(each) and trained_by(_optimizer_of(each))]
    schedules.sort(key=lambda each: (type(each).__name__, trained_by(_optimizer_of(each)), _settings(each)))
    kept_optimizers = [each for each in keep if hasattr(each, "param_groups")]
    kept_schedules = list(filter(is_schedule, keep))
    # Nothing ties a scaler to its model, or tells two of them apart.
    scalers = [each for each in steppers if isinstance(each, GradScaler) and each.is_enabled()]
    if len(scalers) > 1 or any(isinstance(each, GradScaler) for each in keep):
        scalers = []
    return [*_outermost(optimizers, kept_optimizers), *_outermost(schedules, kept_schedules), *scalers]


class _Seen(NamedTuple):
    """An object at the end of a round.

    Attributes:
        steps: an optimizer's steps, or the sum of a scheduler's counters.
        state: the state of an optimizer's first parameter itself, if it has one.
        step: the count in that.
    """

    steps: int
    state: object
    step: float | None
    rates: tuple[float, ...]


class LateWatch:
    """Follows what the script makes after it has connected, without keeping it alive."""

    def __init__(self, model: nn.Module, keep: Sequence[Any]) -> None:
        self._model = model
        self._keep = keep
        self._seen: list[tuple[ref[Any], _Seen]] = []
        self._searches = 0
        self._rates: tuple[float, ...] = ()

    def lasting(self) -> list[Any]:
        """At a round's end, return those that have gone on with the state of an earlier round."""
        stepped = [each for each in optimizers_of(self._model, self._keep) if steps_of(each)]
        alive = [(each, seen) for reference, seen in self._seen if (each := reference()) is not None]
        moved = [each for each, seen in alive if _has_gone_on(seen, _look_at(each, stepped))]
        scheduled = [_optimizer_of(each).param_groups for each in moved if is_schedule(each)]
        lasting = [each for each, _ in alive if _is_in(each, moved) or _is_in(_groups_of(each), scheduled)]
        watched = [each for each, _ in alive if not _is_in(each, lasting)]
        known = [*self._keep, *lasting, *watched]
        has_other_optimizer = any(not _is_in(each.param_groups, map(_groups_of, known)) for each in stepped)
        rates, self._rates = self._rates, rates_in(stepped)
        may_have_schedule = (rates != self._rates or not self._searches) and not any(map(is_schedule, known))
        if stepped and (has_other_optimizer or may_have_schedule) and self._searches < _MAX_SEARCHES:
            self._searches += 1
            made_late = unlisted(self._model, [*self._keep, *lasting])
            watched = [each for each in made_late if not isinstance(each, GradScaler)]  # It finds its scale again.
        self._seen = [(ref(each), _look_at(each, stepped)) for each in watched if hasattr(each, "__weakref__")]
        return lasting


def _look_at(watched: Any, stepped: Sequence[Any]) -> _Seen:
    if is_schedule(watched):  # timm's schedulers count nothing, since the script tells them the epoch.
        counters = [each for each in vars(bare_schedule(watched)).values() if type(each) is int]
        return _Seen(sum(counters), watched.__class__, None, ())
    # Torch counts the steps of the optimizer inside a wrapper.
    count = sum(steps_of(each) for each in stepped if each.param_groups is watched.param_groups)
    states = (each for each in getattr(watched, "state", {}).values() if isinstance(each, Mapping))
    state = next((each for each in states if any(value is not None for value in each.values())), None)
    step = None
    with suppress(KeyError, RuntimeError, TypeError, ValueError):  # The entry may be missing, or no number.
        step = float(dict(state or {})["step"])
    return _Seen(count, state, step, rates_in([watched]))


def _has_gone_on(earlier: _Seen, now: _Seen) -> bool:
    was_reset = now.step is not None and earlier.step is not None and now.step <= earlier.step
    has_state = now.state is not None and now.state is earlier.state and not was_reset
    return now.steps > earlier.steps and (has_state or now.rates != earlier.rates)


def _steps_and_loads(kind: type) -> bool:
    """Read only the classes' own dicts, since a metaclass may compute any attribute, or warn."""
    return all(any(name in vars(each) for each in kind.__mro__) for name in ("step", "load_state_dict"))


def _optimizer_of(schedule: Any) -> Any:
    return bare_schedule(schedule).optimizer


def _groups_of(each: Any) -> object:
    """Return what a wrapper has in common with the object inside: an optimizer's groups, or the bare scheduler."""
    return getattr(each, "param_groups", None) or bare_schedule(each)


def _settings(schedule: Any) -> list[tuple[str, float]]:
    return sorted(each for each in vars(bare_schedule(schedule)).items() if isinstance(each[1], int | float))


def _is_in(each: object, others: Iterable[object]) -> bool:
    return any(each is other for other in others)


def _outermost(candidates: Sequence[Any], kept: Sequence[Any]) -> list[Any]:
    """Return those that are neither kept nor inside another. A wrapper's state stands for that of what it holds."""
    inner = [each for wrapper in (*kept, *candidates) for each in held_by(wrapper) if each is not wrapper]
    listed = [*kept, *map(_groups_of, kept)]
    return [each for each in candidates if not (_is_in(each, (*kept, *inner)) or _is_in(_groups_of(each), listed))]
