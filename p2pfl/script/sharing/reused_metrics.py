"""Keeps other models' predictions out of the torchmetrics objects that a script makes once and uses many times."""

from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

from p2pfl.script.sharing.returned import by_name
from p2pfl.script.sharing.torch_metrics import is_collection, is_metric, live_objects, with_inner
from p2pfl.script.window import Ranks


class ReusedMetrics:
    """Resets what `evaluate=` returns, and finds the metrics that the script also updates between two calls.

    A metric that only the training loop updates, such as its mean loss, keeps its states until it is returned.
    """

    def __init__(self, ranks: Ranks | None) -> None:
        self._ranks = ranks
        self._calls = 0
        # By `id`, because `==` of two metrics makes a third.
        self._known: WeakValueDictionary[int, Any] = WeakValueDictionary()
        self._mixed: WeakValueDictionary[int, Any] = WeakValueDictionary()
        """The metrics that were updated both before and in a call. They are reset before each further one."""

    def call(self, evaluate: Callable[[], object]) -> dict[str, Any]:
        """Return the results by name. If a metric turns out to have held earlier updates, all ranks evaluate again."""
        if self._calls < 2:  # A script may make its objects in the first call, or in the first round.
            self._known.update({id(each): each for each in live_objects()})
        self._calls += 1
        self.reset(self._mixed.values())
        before = {key: each.update_count for key, each in self._known.items() if is_metric(each)}
        given = by_name(evaluate())
        sources = self._sources(given.values())
        self._known.update(sources)
        mixed = {key: each for key, each in sources.items() if 0 < before.get(key, 0) < each.update_count}
        self._mixed.update(mixed)
        own = {"mixed": np.array(len(mixed), np.int64)}
        if not any(each["mixed"] for each in ([own] if self._ranks is None else self._ranks.gather(own))):
            return given
        self.reset(each for key, each in sources.items() if each.update_count != before.get(key, 0))
        return by_name(evaluate())

    def reset(self, values: Iterable[object]) -> None:
        """Reset the metrics among these values."""
        for metric in self._sources(values).values():
            metric.reset()

    def _sources(self, values: Iterable[object]) -> dict[int, Any]:
        """Return the metrics that hold these values' states. In a collection, a compute group has common ones."""
        sources = {id(each): each for metric in filter(is_metric, values) for each in with_inner(metric)}
        for collection in filter(is_collection, self._known.values()):
            for names in collection.compute_groups.values():
                group = {id(each): each for name, each in collection.named_children() if name in names}
                if group.keys() & sources.keys():
                    sources |= group
        return sources
