"""Large states of `keep`, from a script's socket into the checkpoints and back."""

import errno
import mmap
import os
import socket
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from io import FileIO
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from p2pfl.core.errors import StoreFailed
from p2pfl.core.upload_log import Checkpoint
from p2pfl.node.disk import kept_file
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.jobs.training.script import channel
from p2pfl.node.jobs.training.script.channel import KEPT_IN_MEMORY, Channel

MODEL = np.zeros(3, np.float32)


def opened(folder):
    return Checkpoints.open(folder, bytes(32), "one", MODEL)


def train(folder, states):
    with closing(opened(folder).checkpoints) as checkpoints:
        for round, state in enumerate(states, start=1):
            if state is not None:  # else the member has missed that round
                kept = KeptFile.receive(folder, [state])
            checkpoints.persist(Checkpoint(round, MODEL, None), kept.digest.encode(), kept)


def stored(folder):
    return {path.read_bytes(): path for path in folder.iterdir() if "keep" in path.name}


def test_a_large_state_is_never_in_memory_and_leaves_no_file_without_a_checkpoint(tmp_path):
    state = np.random.default_rng(0).bytes(8 * KEPT_IN_MEMORY + 5)
    script, peer = map(Channel, socket.socketpair())
    with ThreadPoolExecutor() as pool:
        pool.submit(script.send, {"kept": [state[:7], state[7:]]})
        tracemalloc.start()
        kept = peer.receive(tmp_path)["kept"].result()
        content = kept.content()
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert peak < 2 * KEPT_IN_MEMORY
    assert content == state
    del kept
    peer.close()
    assert not stored(tmp_path)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems have no memory without a file")
def test_the_shared_model_is_on_no_disk(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in conda's Python
    with FileIO(channel._new_memory(1)) as memory:
        assert Path(f"/proc/self/fd/{memory.fileno()}").readlink().name.startswith("memfd:")
        assert not os.get_inheritable(memory.fileno())


@pytest.mark.parametrize("cuts", [(), (mmap.PAGESIZE,), (1,), (mmap.PAGESIZE + 1, 2 * mmap.PAGESIZE)])
def test_a_state_is_written_whole_wherever_its_pieces_begin(tmp_path, cuts):
    state = mmap.mmap(-1, 3 * mmap.PAGESIZE + 5)
    state.write(np.random.default_rng(0).bytes(len(state)))
    pieces = (memoryview(state)[start:end] for start, end in pairwise((0, *cuts, None)))
    assert KeptFile.receive(tmp_path, pieces).content() == state[:]


def test_a_script_that_freezes_amid_its_state_counts_as_gone(tmp_path, monkeypatch):
    class Frozen:
        def __len__(self):
            return KEPT_IN_MEMORY

        def __buffer__(self, _):
            assert peer.receive(tmp_path)["kept"].result() is None
            return memoryview(bytes(KEPT_IN_MEMORY))

    monkeypatch.setattr(channel, "KEPT_SECONDS", 0.001)
    script, peer = map(Channel, socket.socketpair())
    with pytest.raises(ConnectionError):
        script.send({"kept": [b"a", Frozen()]})
    with pytest.raises(ConnectionError):
        peer.receive(tmp_path)
    assert not stored(tmp_path)


@pytest.mark.parametrize(
    ("states", "left"),
    [([b"a", b"b", b"c"], {b"b", b"c"}), ([b"a", b"b", None, None], {b"b"}), ([b"a", b"b", b"a"], {b"a", b"b"})],
)
def test_only_the_states_of_two_checkpoints_stay(tmp_path, states, left):
    train(tmp_path, states)
    assert stored(tmp_path).keys() == left
    KeptFile.receive(tmp_path, [b"the peer crashed before its checkpoint"]).make_durable()
    opened(tmp_path).checkpoints.close()
    assert stored(tmp_path).keys() == left


@pytest.mark.parametrize("spoil", [lambda path: path.unlink(), lambda path: path.write_bytes(b"x")])
def test_a_checkpoint_without_its_state_gives_way_to_the_spare(tmp_path, spoil):
    train(tmp_path, [b"a", b"b"])
    spoil(stored(tmp_path)[b"b"])
    found = opened(tmp_path)
    found.checkpoints.close()
    assert KeptFile(tmp_path, found.trainer.decode()).content() == b"a"
    assert found.notes[0].endswith("using round-1.checkpoint")


def test_a_lost_script_and_a_full_disk_are_told_apart_and_leave_no_file(tmp_path, monkeypatch):
    def cut():
        yield b"a"
        raise ConnectionError

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with pytest.raises(ConnectionError):
        KeptFile.receive(tmp_path, cut())
    monkeypatch.setattr(kept_file, "write_past_cache", full)
    with pytest.raises(StoreFailed, match="make room") as failure:
        KeptFile.receive(tmp_path, [b"a"])
    assert not isinstance(failure.value, OSError)
    assert not stored(tmp_path)


def test_the_descriptor_that_wrote_a_state_syncs_it(tmp_path, monkeypatch):
    used = []
    monkeypatch.setattr(kept_file, "write_past_cache", lambda descriptor, _: used.append(descriptor))
    monkeypatch.setattr(kept_file, "sync_file", used.append)
    kept = KeptFile.receive(tmp_path, [b"a"])
    with (tmp_path / "other").open("wb"):  # It would get the number of a closed descriptor.
        kept.make_durable()
    assert used[0] == used[1]
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(used[0])
