"""Leaves the average in a script's model while it validates, and adds the outer step when it goes on training.

p2pfl reports the metrics of the average, so that is what the script must validate and save. A loop that gives no sign
of where its training begins gets the round's start at once.

Invariant: the step is added before the round's update is sent, so that the update is measured from the start.
"""

import json
from collections.abc import Mapping
from typing import Any

from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.jobs.training.script.messages import Train
from p2pfl.script.links.link import Link
from p2pfl.script.loaders.batches import of_each_rank
from p2pfl.script.mistake_watch import MistakeWatch
from p2pfl.script.model.weights import Weights
from p2pfl.script.window import Ranks


class OuterStep:
    """The step of the round under way. All ranks call `add` together.

    Attributes:
        can_wait: whether the loop will call `add` before it trains in the next round.
    """

    def __init__(self, link: Link, weights: Weights, watch: MistakeWatch, ranks: Ranks | None) -> None:
        self._link = link
        self._weights = weights
        self._watch = watch
        self._ranks = ranks
        self.can_wait = False
        self._due: tuple[Train, Mapping[str, str]] | None = None

    def state_dict(self) -> dict[str, Any]:
        """Return what must survive a restart, so that pruned weights stay 0."""
        changed = self._weights.changed_after_step
        return {"changed_after_step": sorted(changed)} if changed else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._weights.changed_after_step.update(state.get("changed_after_step", ()))

    def expect(self, request: Train, key_of_name: Mapping[str, str]) -> None:
        """Note that the model has just got the tensors of this request. Only those in `key_of_name` will move."""
        self._due = (request, key_of_name) if request.has_start else None
        if not self.can_wait:  # as at the script's start, or if a new connection over ssh has repeated an answer
            self.add()

    def forget(self) -> None:
        """Note that the round's update will not be sent."""
        self._due = None

    def add(self) -> None:
        """Give the model the round's start, unless it has that. It waits until the peer has computed it."""
        if self._due is None:
            return
        (request, key_of_name), self._due = self._due, None
        tied = self._weights.tied()
        moved: set[str] = set()
        are_exact = []

        def move(average: Mapping[str, RawTensor], start: Mapping[str, RawTensor]) -> None:
            keys = {tied.get(key_of_name[name], key_of_name[name]): name for name in start if name in key_of_name}
            names = {key: name for key, name in keys.items() if key not in moved}  # A tied tensor moves once.
            moved.update(names)
            by_key = ({key: tensors[name] for key, name in names.items()} for tensors in (average, start))
            are_exact.append(self._weights.add_outer_step(*by_key))

        self._watch.before_outer_step()
        with self._watch.outer_step():
            self._link.load_start(request, move)
        changed = self._weights.changed_after_step
        # Ranks whose kept states differ could not be restarted in another number.
        changed.update(*map(json.loads, of_each_rank(sorted(changed), self._ranks)))
        self._watch.after_outer_step(request, is_exact=all(are_exact))
