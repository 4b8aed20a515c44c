"""Notices a schedule that is sized by the script's own epochs, while the job's rounds decide how long it trains."""

from collections.abc import Sequence
from typing import Any

from p2pfl.core.text import counted
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.optimizers.schedules import bare_schedule
from p2pfl.script.warning import Mistake

OTHER_LENGTH = Mistake(
    "schedule-length",
    "the schedule {kind} ends after {length}, but the job has {rounds}",
    "give p2pfl.join total_steps, the number of epochs that the schedule is made for, or size it for the job's rounds",
)
_TOLERANCE = 0.2
"""A schedule may miss the last round by this share of the rounds, as after a warm-up of the script's own. A guess."""
_FAR = 0.5
"""One that ends before this share leaves most rounds without training, or with a rate that rises again."""
_ENDS = ("T_max", "total_steps", "total_iters", "_schedule_phases")
_SCHEDULERS = "torch.optim.lr_scheduler"


class ScheduleLengths:
    """Measures how fast the schedules in `keep` move. Each is judged once, when it has first moved."""

    def __init__(self, keep: Sequence[Any]) -> None:
        schedules = [each for each in map(bare_schedule, keep) if length_of(each)]
        self._own = [(each, length_of(each), _ends_of(each)) for each in schedules]
        self._starts = [(each, each.last_epoch) for each in schedules]
        self._passes = 0

    def note_restored(self) -> None:
        """Note that `keep` has its stored states. A schedule that has been made far longer keeps its new length."""
        self._starts = [(each, each.last_epoch) for each, _ in self._starts]
        for schedule, length, ends in self._own:
            if length_of(schedule) < _FAR * length:
                for part, settings in ends:
                    vars(part).update(settings)

    def after_pass(self, rounds: int) -> tuple[Mistake, bool] | None:
        """Return the mistake of a loop with one pass for each of so many `rounds`, and whether it is certain."""
        self._passes += 1
        moved = [(each, each.last_epoch - start) for each, start in self._starts if each.last_epoch > start]
        self._starts = [(each, start) for each, start in self._starts if each.last_epoch <= start]
        found = []
        for schedule, steps in moved:
            # A first pause may be a warm-up, or the schedule's pace. Neither reading may fit.
            lengths = (length_of(schedule) / steps + self._passes - 1, length_of(schedule) / steps * self._passes)
            if all(abs(length - rounds) > _TOLERANCE * rounds for length in lengths):
                kind, length = type(schedule).__name__, counted(max(round(lengths[0]), 1), "round")
                is_certain = max(lengths) < _FAR * rounds and not getattr(schedule, "end_factor", 0)
                found.append((OTHER_LENGTH.format(kind=kind, length=length, rounds=rounds), is_certain))
        return max(found, key=lambda each: each[1], default=None)


def _ends_of(schedule: Any) -> list[tuple[Any, dict[str, Any]]]:
    parts = getattr(schedule, "_schedulers", [schedule])
    return [(part, {name: vars(part)[name] for name in _ENDS if name in vars(part)}) for part in parts]


def length_of(schedule: Any) -> float:
    """Return the steps after which a schedule of torch or transformers has decayed; 0 if it tells of no such end."""
    if not is_instance(schedule, _SCHEDULERS, "LRScheduler") or is_instance(schedule, _SCHEDULERS, "ConstantLR"):
        return 0
    if is_instance(schedule, _SCHEDULERS, "SequentialLR"):
        last = length_of(schedule._schedulers[-1])
        return last and last + float(max(schedule._milestones, default=0))
    settings = vars(schedule)
    if settings.get("end_factor", 0) >= settings.get("start_factor", 1):  # a warm-up
        return 0
    for function in settings.get("lr_lambdas", ()):
        settings = settings | getattr(function, "keywords", {})
    return max(float(settings.get(name) or 0) for name in ("T_max", "total_steps", "total_iters", "num_training_steps"))
