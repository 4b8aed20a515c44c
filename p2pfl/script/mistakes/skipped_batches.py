"""Notices a script's own count or order of batches, in a pass of `federation.epoch` that has skipped some."""

import gc
import inspect
import linecache
import re
from collections.abc import Iterable, Iterator, Sequence
from traceback import walk_stack
from typing import Any

import numpy as np

from p2pfl.script.loaders.loader_place import parts_of
from p2pfl.script.model.leaves import is_instance
from p2pfl.script.optimizers.schedules import checksum_of, counters_in, is_schedule, rates_in
from p2pfl.script.stops import stop
from p2pfl.script.warning import Mistake, is_library, warn

SHIFTED_PAIRS = Mistake(
    "shifted-pairs",
    "the pass has skipped to the job's round, but the rest of the zip around it has not, so it pairs other batches",
    "put the zip inside, as in federation.epoch(zip(inputs, targets))",
    caller="federation.epoch",
)
SHIFTED_RATES = Mistake(
    "shifted-rates",
    "the pass has skipped to the job's round, so a learning rate from the script's own count of batches is wrong",
    "compute it from the numbers of enumerate(federation.epoch(loader)), or from a count in keep",
    caller="federation.epoch",
)
SHIFTED_END = Mistake(
    "shifted-end",
    "the pass has moved to the job's round, so the script's own count of batches cannot find the last, shorter step",
    "count with enumerate(federation.epoch(loader, accumulate)), and put any progress bar inside",
    caller="federation.epoch",
)
OTHER_ORDER = Mistake(
    "other-order",
    "the data has another order than before the restart, so this epoch repeats some rows and skips others",
    "shuffle a fresh copy in each epoch, as with random.sample(rows, len(rows)), and put your own generator into keep",
    caller="federation.epoch",
)
NO_BATCH_LEFT = Mistake(
    "no-batch-left",
    "the loader has a len of {length}, but no batch was left for {round}, so this member has not trained in it",
    "correct its len, or use fewer rounds; later epochs are divided by the batches that were counted",
    caller="federation.epoch",
)
_SHUFFLE = re.compile(r"\bshuffle\((\w+)")
_ORDER_SAMPLES = 16


def order_of(loader: Iterable[Any]) -> int:
    """Return a checksum of a few items of each list or array that is in a loader, or that the script has shuffled."""
    lists = [
        each
        for each in (*parts_of(loader), *_shuffled_variables())
        if (type(each) in (list, tuple, np.ndarray) or is_instance(each, "torch", "Tensor"))
        and getattr(each, "ndim", None) != 0
    ]
    return checksum_of(
        [[each[index] for index in range(0, len(each), len(each) // _ORDER_SAMPLES + 1)] for each in lists]
    )


def _shuffled_variables() -> Iterator[Any]:
    """Yield the arguments of `shuffle` in the callers' lines so far. A pass over a range does not show its rows."""
    for frame, line in walk_stack(inspect.currentframe()):
        code = frame.f_code
        if not is_library(code.co_filename):
            for name in _SHUFFLE.findall("".join(linecache.getlines(code.co_filename)[code.co_firstlineno - 1 : line])):
                yield frame.f_locals.get(name, frame.f_globals.get(name))


class SkipWatch:
    """Watches the round after a skip. `batches` is the iterator that the script reads."""

    def __init__(self, batches: object, keep: Sequence[Any]) -> None:
        self._keep = keep
        self._counts = self._kept_counts()
        self._rates: set[tuple[float, ...]] = set()
        tuples = [each for each in gc.get_referrers(batches) if type(each) is tuple]  # A zip has its sources in one.
        if any(type(each) is zip for each in gc.get_referrers(*tuples)):
            stop(SHIFTED_PAIRS)

    def note_step(self) -> None:
        if len(self._rates) < 2:
            self._rates.add(rates_in(self._keep))
            if len(self._rates) == 2 and self._kept_counts() == self._counts:
                warn(SHIFTED_RATES)

    def _kept_counts(self) -> object:
        # The mark of a scheduler has its rates, which timm's take from the script's count.
        return counters_in([each.state_dict() if is_schedule(each) else each for each in self._keep])
