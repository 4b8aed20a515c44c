"""The tier "loop": trains one simulated peer after the other with plain torch, so that it supports every task.

The other tiers stack the models of many peers, which pays only for small models, and works only for pure functions of
their parameters. Here each peer has a model, a task and an optimizer of its own (`loop_peer.py`). A call copies a
peer's values from a flat tensor into its model, trains, and copies the result back.
"""

import math
import random
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.kernels.base import threads_for, work_of
from p2pfl.lab.dense.kernels.kernel import Kernel, Pulls
from p2pfl.lab.dense.kernels.loop_peer import LoopPeer, Steering, model_maker
from p2pfl.lab.dense.kernels.optimizers import OPTIMIZER_PREFIX, OwnOptimizer
from p2pfl.lab.dense.sampling import Batches, Shares, derived, unpadded
from p2pfl.learning.algorithms.engine import Steps
from p2pfl.learning.constants import float_buffers
from p2pfl.learning.nested import tensors
from p2pfl.learning.seeding import seeded
from p2pfl.learning.space import CPU, Block, Space
from p2pfl.learning.task import Examples, Task, blame
from p2pfl.learning.vector import layout

_PEER_PREFIX = f"{OPTIMIZER_PREFIX}peer/"


class LoopKernel(Kernel):
    """Local steps of any task, one peer after the other.

    Each peer draws from the global generators of torch, numpy and Python, seeded for it alone. So its dropout and its
    augmented examples do not depend on the other peers.

    Args:
        task: gives the model, the loss, and the optimizer if steps are to use it.
        pool: the examples of all peers, of any kind. Only minibatches are moved to the device.
    """

    tier = "loop"
    draws = True

    def __init__(self, task: Task, pool: Examples) -> None:
        self._task = task
        self._pool = pool
        self._make_model = model_maker(task, pool)
        with drawing_from(0):
            model = self._make_model(task)
            with blame(task, "data"):
                inputs, _ = pool.take(torch.arange(1))
        order = layout(model)
        self.blocks = tuple(Block(name, shape, shape) for name, shape in zip(order.names, order.shapes, strict=True))
        self.buffers = tuple(float_buffers(model))
        self._work = work_of(self.blocks, next(tensors(inputs), torch.ones(1)))
        self._peers: dict[int, LoopPeer] = {}
        """By number. A peer is made when it first trains."""
        self._saved: dict[int, Tensor] = {}
        """The states from `restore` of the peers that have not been made yet."""
        self._own: OwnOptimizer | None = None

    def gradient(self, space: Space, x: Tensor, batches: Batches) -> tuple[Tensor, Tensor]:
        """See `Kernel`."""
        result = space.zeros()
        losses = torch.full((space.n,), math.nan, dtype=space.dtype, device=space.device)
        gradients = _by_name(space, result)

        def turn(number: int, peer: LoopPeer) -> None:
            losses[number] = peer.gradient(self._pool, unpadded(batches[number]), _of_peer(gradients, number))

        self._for_each_peer(space, _by_name(space, x), batches.shape[1], turn)
        return result, losses

    def steps(self, space: Space, x: Tensor, batches: Batches, lr: float, pulls: Pulls, out: Tensor | None) -> Steps:
        """See `Kernel`."""
        pulls.verify(out)
        result = x.clone() if out is None else out.copy_(x)
        losses = torch.full((space.n,), math.nan, dtype=space.dtype, device=space.device)
        models = _by_name(space, result)
        terms = [_by_name(space, flat) for flat in (pulls.correction, pulls.anchor, pulls.momentum)]

        def turn(number: int, peer: LoopPeer) -> None:
            steering = Steering(*(_of_peer(term, number) for term in terms))
            losses[number] = peer.steps(self._pool, unpadded(batches[number]), lr, pulls, steering)
            peer.store(_of_peer(models, number))

        self._for_each_peer(space, models, batches.shape[2], turn)
        return Steps(result, losses, pulls.momentum)

    def measure(self, space: Space, x: Tensor, shares: Shares) -> bool:
        """Call `Task.measure` for each peer with the examples of its share; return whether any wrote statistics."""
        have_written = []

        def turn(number: int, peer: LoopPeer) -> None:
            share = shares.order[shares.starts[number] :][: shares.counts[number]]
            have_written.append(peer.measure(self._pool.subset(torch.from_numpy(share))))

        self._for_each_peer(space, _by_name(space, x), batch=1, turn=turn)
        return any(have_written)

    def state(self, own: OwnOptimizer | None) -> dict[str, Tensor]:
        """See `Kernel`. Each peer's state is one tensor of bytes."""
        del own
        by_peer = self._saved | {number: peer.state() for number, peer in self._peers.items()}
        return {f"{_PEER_PREFIX}{number}": saved for number, saved in sorted(by_peer.items())}

    def restore(self, state: Mapping[str, Tensor], own: OwnOptimizer | None) -> None:
        """See `Kernel`.

        Raises:
            InvalidConfig: the state is that of another tier.
        """
        if not all(name.startswith(_PEER_PREFIX) for name in state):
            raise InvalidConfig("the state has stacked optimizers, and the tier is loop; begin the run anew")
        self._own = own
        self._peers = {}
        self._saved = {int(name.removeprefix(_PEER_PREFIX)): saved for name, saved in state.items()}

    def _for_each_peer(
        self, space: Space, models: Mapping[str, Tensor], batch: int, turn: Callable[[int, LoopPeer], None]
    ) -> None:
        """Call `turn` for each working peer, with its model and random numbers set; then keep its statistics."""
        numbers = range(space.n) if self.working is None else self.working.cpu().nonzero()[:, 0].tolist()
        seeds = self.seeds or [int(torch.randint(2**62, (), device=CPU))]
        with drawing_from(0), threads_for(batch * self._work):
            for number in numbers:
                peer = self._peer(number, space.device)
                statistics = _of_peer(self.statistics, number)
                peer.load(_of_peer(models, number) | statistics)
                variant, place = divmod(number, space.n // len(seeds))
                seed = derived(seeds[variant], "peer", place)
                _seed_other_libraries(seed)
                with seeded(seed, space.device):
                    turn(number, peer)
                peer.store(statistics)
                peer.verify_constants()

    def _peer(self, number: int, device: torch.device) -> LoopPeer:
        if number not in self._peers:
            with drawing_from(0):  # A run that goes on makes its peers in another round.
                peer = LoopPeer(self._task, self._make_model, device)
                if number in self._saved:
                    peer.restore(self._saved.pop(number), self._own)
            self._peers[number] = peer
        return self._peers[number]


@contextmanager
def drawing_from(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Seed the global generators of torch, numpy and Python, all of which datasets use; restore them afterwards."""
    of_python, of_numpy = random.getstate(), np.random.get_state()
    _seed_other_libraries(seed)
    try:
        with seeded(seed, device):
            yield
    finally:
        random.setstate(of_python)
        np.random.set_state(of_numpy)


def _seed_other_libraries(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed % 2**32)


def _by_name(space: Space, flat: Tensor | None) -> dict[str, Tensor]:
    """Return views of a flat tensor's blocks by name, [n, *shape] each; none without a tensor."""
    if flat is None:
        return {}
    return {block.name: view for block, view in zip(space.blocks, space.views(flat), strict=True)}


def _of_peer(blocks: Mapping[str, Tensor], number: int) -> dict[str, Tensor]:
    return {name: view[number] for name, view in blocks.items()}
