"""The rendezvous of a script's ranks in `p2pfl.join`, through the store of `torch.distributed`.

Ordinarily they form one member. A rank connects to a peer by itself if the ranks name different members' folders, or if
no other rank calls `p2pfl.join`.
"""

import itertools
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, Store  # `dist` has both, but does not export their types.

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.node.disk.home import open_home
from p2pfl.script.links.link import Link
from p2pfl.script.links.opening import open_link
from p2pfl.script.links.ranks.group import Group
from p2pfl.script.links.ranks.heartbeat import Heartbeat
from p2pfl.script.links.ranks.link import RanksLink
from p2pfl.script.links.remote.command import via
from p2pfl.script.model.shards import is_sharded
from p2pfl.script.stops import stop
from p2pfl.script.torch_weights import TorchWeights
from p2pfl.script.warning import Mistake

ALONE_SECONDS = 60.0
"""How long the first rank to call `p2pfl.join` waits for another rank, before it joins alone."""
SILENCE = timedelta(minutes=5)
"""After so long without a heartbeat, a rank's machine counts as gone."""
_LONGEST_WAIT = timedelta(days=30)
"""How long ranks wait for rank 0, which may itself wait for other members. The heartbeat detects failures sooner."""
_POLL_SECONDS = 0.02
_DECISION = "who"
"""The key in the store that says who joins: `_ALL_RANKS` or `_ONE_RANK`. The first value that is written stays."""
_ALL_RANKS, _ONE_RANK = "all", "one"
_NO_MEMBER = "none"
"""What a rank reports as its member if its machine does not have the member's folder."""
_calls = itertools.count()
"""Numbers the calls of `p2pfl.join` in this process. Each has keys of its own in the store."""
_sums = itertools.count()
"""The same for `p2pfl.secure_sum`."""


@contextmanager
def open_ranks_link(folder: Path, job: str | None, weights: TorchWeights) -> Iterator[Link]:
    """Yield this rank's link to the peer. All ranks call it; the arguments are those of `p2pfl.join`.

    Raises:
        InvalidConfig: the folder does not fit, or another rank has joined without this one.
        RoundFailed: another rank has failed or left.
    """
    store = _store_for(str(next(_calls)))
    rank = dist.get_rank()
    size = dist.get_world_size()
    shares_a_peer = _do_all_ranks_join(store) and _are_one_member(store, folder, rank, size)
    if shares_a_peer:
        weights.is_first_rank = rank == 0
        with _link_through_rank_0(store, folder, job, rank, size, weights) as link:
            yield link
    else:
        _verify_not_sharded(weights)
        with open_link(folder, job, weights) as link:
            yield link


def open_ranks_sum_link(folder: Path, job: str | None) -> AbstractContextManager[Link]:
    """Return the context of this rank's link for `p2pfl.secure_sum`.

    Raises:
        InvalidConfig: not all ranks call it. One rank alone might sum only its own part of the data.
    """
    store = _store_for(f"sum/{next(_sums)}")
    rank = dist.get_rank()
    size = dist.get_world_size()
    store.set(f"arrived/{rank}", "yes")
    try:
        store.wait([f"arrived/{each}" for each in range(size)], SILENCE)
    except RuntimeError as error:
        raise InvalidConfig(
            f"p2pfl.secure_sum: not all ranks have called it within {SILENCE.seconds} s; call it on every rank, after "
            "torch.distributed.barrier()"
        ) from error
    if _are_one_member(store, folder, rank, size):
        return _link_through_rank_0(store, folder, job, rank, size)
    return open_link(folder, job)


def _store_for(call: str) -> Store:
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # The store can outlive a restart by torchrun.
    return PrefixStore(f"p2pfl/{attempt}/{call}", dist.distributed_c10d._get_default_store())


@contextmanager
def _link_through_rank_0(
    store: Store, folder: Path, job: str | None, rank: int, size: int, weights: TorchWeights | None = None
) -> Iterator[Link]:
    """Connect all ranks with each other, and rank 0 with the peer."""
    # `peer_stack` is entered first, so that it is left last. Stopping the peer can take a while, and the other ranks
    # should learn before that why rank 0 leaves.
    with ExitStack() as peer_stack, connected_ranks(store, rank, size) as group:
        peer = peer_stack.enter_context(open_link(folder, job, weights)) if group.rank == 0 else None
        yield RanksLink(group, peer)


def _do_all_ranks_join(store: Store) -> bool:
    """Return whether the script calls `p2pfl.join` on all ranks. If two ranks call it, we assume that all will.

    Raises:
        InvalidConfig: this rank arrives after the first has stopped waiting.
    """
    is_first_to_arrive = store.add("arrivals", 1) == 1
    if is_first_to_arrive:
        return _wait_for_second_rank(store)
    if _decide(store, _ALL_RANKS) == _ALL_RANKS:
        return True
    raise InvalidConfig(
        f"rank {dist.get_rank()} calls p2pfl.join over {ALONE_SECONDS:.0f} s after another, which has joined alone; "
        "call torch.distributed.barrier() before it"
    )


def _wait_for_second_rank(store: Store) -> bool:
    """Return whether another rank arrives within `ALONE_SECONDS`. If none does, decide that this one joins alone."""
    deadline = time.monotonic() + ALONE_SECONDS
    while not store.check([_DECISION]) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
    if _decide(store, _ONE_RANK) == _ALL_RANKS:  # Another rank has written its decision first.
        return True
    rank = dist.get_rank()
    stop(
        Mistake(
            "one-rank-joined",
            f"no other rank has joined, so only rank {rank} gets the averages",
            "call p2pfl.join on every rank",
        )
    )
    return False


def _decide(store: Store, proposal: str) -> str:
    """Write the decision on who joins, unless another rank has written it already. Return the one that holds."""
    return store.compare_set(_DECISION, "", proposal).decode()


def _are_one_member(store: Store, folder: Path, rank: int, size: int) -> bool:
    """Return whether all ranks name the folder of one member.

    Machines have different paths, and only rank 0 needs the folder. So the ranks compare the last part of the path, and
    those that have the folder also compare whose it is.
    """
    store.set(f"folder/{rank}", ascii(folder.absolute().name))
    store.set(f"member/{rank}", _member_in(folder))
    names = {store.get(f"folder/{each}") for each in range(size)}
    members = {store.get(f"member/{each}") for each in range(size)} - {_NO_MEMBER.encode()}
    return len(names) == 1 and len(members) <= 1


def _member_in(folder: Path) -> str:
    """Return the name and the addresses of a folder's member, or the command that leads to it."""
    if command := via():
        return ascii(command)
    try:
        config = open_home(folder).config
    except InvalidConfig:
        return _NO_MEMBER
    return ascii((config.name, config.announce))


def _verify_not_sharded(weights: TorchWeights) -> None:
    """Refuse a rank that joins by itself with only a part of the model: it would wait for the rest forever."""
    parameters: list[Any] = list(weights.model.parameters())
    if any(is_sharded(each) and each.device_mesh.size() > 1 for each in parameters):
        raise InvalidConfig(
            "p2pfl.join: this rank has only a shard of the model; call it on all ranks, with one folder"
        )


@contextmanager
def connected_ranks(store: Store, rank: int, size: int) -> Iterator[Group]:
    """Yield a group of all ranks, and watch meanwhile that none of them fails.

    A rank that leaves the block tells the others why. If the block breaks because another rank has ended, this raises
    `RoundFailed` with that rank's reason.
    """
    heartbeat_group = Group(PrefixStore("heartbeat", store), rank, size, SILENCE)
    group = Group(PrefixStore("rounds", store), rank, size, _LONGEST_WAIT)
    heartbeat = Heartbeat(heartbeat_group)
    try:
        yield group
    except BaseException as error:
        reason = heartbeat.leave(error)
        if reason is not None and isinstance(error, RuntimeError):  # what a collective operation raises when it breaks
            raise RoundFailed(reason) from error
        raise
    else:
        heartbeat.leave(None)
    finally:
        group.close()
