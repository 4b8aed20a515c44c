"""The invariant that nobody adopts a median or a mean that is not one over the groups' averages."""

from itertools import combinations, islice

import numpy as np

from p2pfl.core.machine import Vector
from p2pfl.core.upload_log import Checkpoint
from p2pfl.simulation.averages import AveragesComputed
from p2pfl.simulation.invariants import InvariantViolated, PeerView


class MediansComputed(AveragesComputed):
    """The same as `AveragesComputed`, where members take the median over the groups' averages.

    Each value of such a base is the median of that value over the averages of more than half of the round's groups.
    Peers may differ in which groups these are.

    Attributes:
        groups: how many groups there are in a round.
        training: the number of rounds with medians.
    """

    groups = 0
    training = 0

    def _checkpoint(self, peer: PeerView, checkpoint: Checkpoint) -> None:
        base = checkpoint.base.tobytes()
        before = self._bases.get(peer.place, self._initial)
        is_from_training = 0 <= checkpoint.released < self.training  # `released` is the round of the base.
        if is_from_training and base not in {before.tobytes(), *self._released}:
            averages = [
                np.concatenate([sums.results[chunk][1] for chunk in range(sums.chunks)])
                for sums in self._sessions.values()
                if sums.round == checkpoint.released and 0 < sums.chunks == len(sums.results)
            ]
            if not self._is_median(checkpoint.base, averages):
                raise InvariantViolated(f"{peer.name} adopts a base in round {checkpoint.released} that is no median")
            self._released.add(base)
        super()._checkpoint(peer, checkpoint)

    def _is_median(self, base: Vector, averages: list[Vector]) -> bool:
        is_median = np.zeros(len(base), bool)
        for count in range(len(averages), self.groups // 2, -1):
            for chosen in combinations(averages, count):
                is_median |= np.median(np.stack(chosen), axis=0) == base
                if is_median.all():
                    return True
        return False


class MeansComputed(AveragesComputed):
    """The same as `AveragesComputed`, where members take the weighted mean of the averages of some groups.

    Attributes:
        rounds: the rounds with means.
        is_masked: whether the weight in a result is an integer.
    """

    rounds: frozenset[int] = frozenset()
    is_masked = True
    _TRIED = 1024
    """How many sets of groups are tried, the largest first: all sets of 10 groups, or all but two of 32."""

    def _checkpoint(self, peer: PeerView, checkpoint: Checkpoint) -> None:
        base = checkpoint.base
        if checkpoint.released in self.rounds and base.tobytes() not in self._released:
            sums = [each for each in self._sessions.values() if each.round == checkpoint.released]
            # The results of the groups that have one for each chunk: by chunk, (its bytes, its values).
            whole = [each.results for each in sums if 0 < each.chunks == len(each.results)]
            averages = np.array([np.concatenate([each[chunk][1] for chunk in sorted(each)]) for each in whole])
            word = "<u4" if self.is_masked else "<f4"
            # A group's weight is the first word in the bytes of its first chunk.
            weights = np.array([np.frombuffer(each[0][0], word, 1)[0] for each in whole], np.float64)
            sets = (list(each) for size in range(len(whole), 0, -1) for each in combinations(range(len(whole)), size))
            means = (np.average(averages[each], 0, weights[each]) for each in islice(sets, self._TRIED))
            # Such a mean counts as released, so that the check below accepts it.
            if any(np.allclose(mean, base, 1e-6, 1e-9) for mean in means):
                self._released.add(base.tobytes())
        super()._checkpoint(peer, checkpoint)
