"""Counts a round's steps. Trials and `p2pfl run --alone` count alike, since one's steps take the other's seconds."""

from collections import Counter

from p2pfl.node.jobs.training.script.messages import TrainAnswer


class RoundSteps:
    """The steps of torch's optimizers since `clear`."""

    def __init__(self) -> None:
        self._by_optimizer: Counter[int] = Counter()

    def count(self, optimizer: object, *_: object) -> None:
        """Count a step; a hook for `register_optimizer_step_post_hook`."""
        self._by_optimizer[id(optimizer)] += 1

    def of(self, answer: TrainAnswer) -> int:
        """Return the steps that p2pfl has drawn, or else the busiest optimizer's; 0 if the framework does not tell."""
        return answer.steps or max(self._by_optimizer.values(), default=0) or answer.most_steps or 0

    def clear(self) -> None:
        self._by_optimizer.clear()
