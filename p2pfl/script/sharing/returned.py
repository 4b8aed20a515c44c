"""One result of `evaluate=`, added up over the member's ranks."""

import math
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.metrics import Mode
from p2pfl.core.terms.shared import EXAMPLES, SharedMetric
from p2pfl.node.jobs.training.script.values import (
    LARGEST_COUNT,
    Values,
    describe_statistics,
    encode_values,
    range_fault,
    state_name,
    summed_for,
)
from p2pfl.script.sharing.metric_kinds import Additive, CountedExamples, Local, results_of
from p2pfl.script.sharing.numbers import number_of, verify_names, verify_shapes
from p2pfl.script.sharing.torch_metrics import is_collection, is_metric, read_metric
from p2pfl.script.warning import Mistake
from p2pfl.script.window import Ranks

CALLER = "p2pfl.join"
Entry = float | Additive | Local
_FEW_COUNTS = 8
"""So many counts may be equal at two ranks by chance. A guess."""


class Returned:
    """Reads what `evaluate=` has returned. All ranks make one together.

    Args:
        returned: the result.
        ranks: None in a single process.
        means: the names that the job lists as plain numbers.

    Attributes:
        entries: this rank's metrics by name, without `examples`.
        local: the single numbers, over this member's examples; and `examples` as the script has returned it.
        failures: a line for each metric that could not be computed from these alone.
        is_repeated: whether there are several ranks, which seem to have evaluated the same examples.

    Raises:
        InvalidConfig: it is no dict of numbers and metrics.
    """

    def __init__(self, returned: object, ranks: Ranks | None, means: Collection[str] = ()) -> None:
        given = by_name(returned)
        is_counted = isinstance(given.get(EXAMPLES), CountedExamples)
        self._examples = _number(EXAMPLES, given.pop(EXAMPLES)) if EXAMPLES in given else None
        self.entries = {name: _entry(name, value, is_mean=name in means) for name, value in given.items()}
        own = self._own_values()
        self._of_ranks = [own] if ranks is None else ranks.gather(own)
        self._values = self._added()
        self.is_repeated = _are_repeated(self._of_ranks)
        self.local: dict[str, float] = {}
        self.failures: list[str] = []
        for name in self.entries:
            self._compute_locally(name)
        if self._examples is not None and not is_counted:
            self.local[EXAMPLES] = self._examples

    @property
    def counted(self) -> dict[str, float]:
        """`local` with the examples, also if only a callback has counted them."""
        return self.local if self._examples is None else {**self.local, EXAMPLES: self._examples}

    @property
    def directions(self) -> dict[str, Mode]:
        """Which values are better, as far as the metrics' objects say."""
        objects = {name: entry for name, entry in self.entries.items() if isinstance(entry, Additive | Local)}
        return {name: entry.better for name, entry in objects.items() if entry.better is not None}

    def describe(self, names: Collection[str]) -> dict[str, SharedMetric]:
        """Return these metrics as a job lists them. Raises `InvalidConfig` for one that cannot be shared."""
        entries = {name: self.entries[name] for name in sorted(names)}
        verify_names(entries, CALLER)
        described = {}
        arrays: Values = {}
        for name, entry in entries.items():
            if isinstance(entry, Local):
                raise InvalidConfig(f"{CALLER}: evaluate's {name!r} cannot be shared: it {entry.reason}")
            if isinstance(entry, Additive):
                states = _states_in(self._values, name, entry) or entry.states
                arrays |= {state_name(name, state): array for state, array in states.items()}
                verify_shapes(arrays, CALLER)
                layout = describe_statistics(states)
                described[name] = SharedMetric(kind=entry.kind, states=layout, thresholds=entry.settings)
            elif self._count() is None:
                raise InvalidConfig(
                    f"{CALLER}: to average {name!r} across sites, evaluate() must also return "
                    '"examples": len(validation_set)'
                )
            else:
                described[name] = SharedMetric()
        return described

    def values_for(self, metrics: Mapping[str, SharedMetric]) -> Values:
        """Return what this member adds to the sum. Call `why_withheld` first."""
        return {name: self._values[name] for name in sorted(summed_for(metrics))}

    @property
    def has_examples(self) -> bool:
        """Whether any rank has evaluated anything."""
        return EXAMPLES in self._values or (bool(self.entries) and self._examples != 0)

    def why_withheld(self, metrics: Mapping[str, SharedMetric]) -> str | None:
        """Return why this member must add nothing. With its zeros, the total would be that of the others alone."""
        if not self.has_examples:
            return "evaluate has had no examples; give this member validation data"
        for name, metric in metrics.items():
            if summed_for({name: metric}).keys() - self._values.keys():
                return f"{name!r} has seen no example; update it in evaluate, and leave its reset to p2pfl"
        return range_fault(self.values_for(metrics))

    def compute(self, totals: Values) -> Values:
        """Return the results of those metrics whose totals these are."""
        results: Values = {}
        for name, entry in self.entries.items():
            if isinstance(entry, Additive) and (states := _states_in(totals, name, entry)):
                results |= results_of(name, entry.compute(states))
            elif name in totals:
                examples = totals[EXAMPLES]
                results[name] = np.array(totals[name] / examples if examples > 0 else math.nan)  # A member may lie.
        return results

    def doubts(self, totals: Values | None = None) -> dict[str, Mistake]:
        """Return by name why a metric may be wrong: that of these totals, or else this member's own."""
        doubts = {}
        for name, entry in self.entries.items():
            if isinstance(entry, Additive) and (states := _states_in(totals or self._values, name, entry)):
                doubts[name] = entry.doubt(states)
            elif isinstance(entry, Local) and totals is None:
                doubts[name] = entry.doubt
        return {name: doubt for name, doubt in doubts.items() if doubt is not None}

    def _count(self) -> int | None:
        examples = self._examples
        return (
            int(examples) if examples is not None and examples.is_integer() and 0 <= examples < LARGEST_COUNT else None
        )

    def _own_values(self) -> Values:
        """Return this rank's part of the sums. What has had no example is left out; a `Local` counts its ranks."""
        count = self._count()
        values: Values = {EXAMPLES: np.array(count, np.int64)} if count else {}
        for name, entry in self.entries.items():
            if isinstance(entry, Local):
                values[name] = np.array(1, np.int64)
            elif isinstance(entry, Additive):
                states = {state_name(name, state): array for state, array in entry.states.items()}
                if taken := states.keys() & self.entries.keys():
                    raise InvalidConfig(
                        f"{CALLER}: evaluate's {min(taken)!r} also names a state of {name!r}; rename it"
                    )
                values |= {} if entry.is_empty else states
            elif count:
                values[name] = np.array(entry * count)
        return values

    def _added(self) -> Values:
        total: Values = {}
        for values in self._of_ranks:
            for name, array in values.items():
                if name in total and total[name].shape != array.shape:
                    raise InvalidConfig(f"{CALLER}: {name!r} has another shape at each rank; give all the same metric")
                total[name] = np.asarray(total.get(name, 0) + array)
        for name, entry in self.entries.items():
            if isinstance(entry, float) and any(EXAMPLES in each and name not in each for each in self._of_ranks):
                total[name] = np.array(math.nan)  # That rank's examples would count as zeros.
        return total

    def _compute_locally(self, name: str) -> None:
        entry = self.entries[name]
        if isinstance(entry, float):
            is_added = len(self._of_ranks) > 1 and np.isfinite(self._values.get(name, math.nan))
            self.local[name] = float(self._values[name] / self._values[EXAMPLES]) if is_added else entry
            return
        results = {}
        try:
            if isinstance(entry, Local):
                results = results_of(name, entry.compute(int(self._values[name]) == len(self._of_ranks)))
            elif states := _states_in(self._values, name, entry):
                results = results_of(name, entry.compute(states))
        except (TypeError, ValueError, RuntimeError) as error:  # R2 needs two examples, but one may still be shared.
            self.failures.append(f"{name!r} cannot be computed on this member's own examples: {error!r}")
        self.local |= single_numbers(results)


def single_numbers(results: Values) -> dict[str, float]:
    """Return the results that are no arrays."""
    return {name: float(value) for name, value in results.items() if not value.ndim}


def by_name(returned: Any) -> dict[str, Any]:
    """Return a result of `evaluate=` with its collections taken apart. Raises `InvalidConfig` if it is no dict."""
    if not (isinstance(returned, Mapping) or is_collection(returned)):
        raise InvalidConfig(
            f"{CALLER}: evaluate returned {type(returned).__name__}; return a dict of numbers or torchmetrics objects"
        )
    given: dict[str, Any] = {}
    for name, value in returned.items():
        if is_collection(value):
            given |= {f"{name}/{key}": metric for key, metric in value.items()}
        else:
            given[str(name)] = value
    return given


def _entry(name: str, value: Any, *, is_mean: bool) -> Entry:
    if isinstance(value, Additive) and is_mean and value.logged is not None:
        return value.logged
    if isinstance(value, Additive | Local):
        return value
    return read_metric(value) if is_metric(value) else _number(name, value)


def _number(name: str, value: Any) -> float:
    try:
        return number_of(value)
    except (TypeError, ValueError, OverflowError, RuntimeError) as error:  # torch raises the last
        raise InvalidConfig(
            f"{CALLER}: evaluate's {name!r} is no single number; return its mean, a number for each name, or the "
            "torchmetrics object itself"
        ) from error


def _states_in(values: Values, name: str, metric: Additive) -> Values:
    """Return a metric's states among some sums; none if they are not there."""
    return {state: values[state_name(name, state)] for state in metric.states if state_name(name, state) in values}


def _are_repeated(of_ranks: list[Values]) -> bool:
    first, *others = of_ranks
    if not others or any(encode_values(other) != encode_values(first) for other in others):
        return False
    return any(array.dtype.kind == "f" or np.count_nonzero(array) > _FEW_COUNTS for array in first.values())
