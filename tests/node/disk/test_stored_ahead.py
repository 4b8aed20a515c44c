"""A round's start and the best model are written beside the training. A crash at any point leaves a state to resume."""

import os
import shutil
import threading
from contextlib import closing

import numpy as np
import pytest

from p2pfl.core.errors import StoreFailed
from p2pfl.core.upload_log import SESSION_BYTES, Checkpoint, Uploading
from p2pfl.node.disk import kept_file
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.run_files import BEST_FILE
from p2pfl.node.jobs.training import best_average
from p2pfl.node.jobs.training.run import LocalTraining
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.memory import LARGE
from tests.node.jobs.peers import found

MODEL = np.zeros(3, np.float32)
ROUNDS = 3


def opened(folder):
    return Checkpoints.open(folder, bytes(32), "one", MODEL)


def start_of(round):
    return np.full(LARGE // 4, round, np.float32)


def parts_of(round, start):
    return [b"before %d" % round, start.data.cast("B"), b"after"]


def train(folder, uploaded):
    with closing(opened(folder).checkpoints) as checkpoints:
        for round in range(ROUNDS):
            checkpoints.store_ahead(start := start_of(round))
            checkpoints._ahead[1].exception()  # Let only one thread write at a time.
            kept = KeptFile.receive(folder, [b"keep %d" % round]).synced()
            checkpoints.persist(Uploading(round, bytes(SESSION_BYTES), 0.0))
            uploaded.append(round)
            checkpoints.persist(Checkpoint(round + 1, MODEL, None), parts_of(round, start), kept)


def starts_in(folder):
    return {
        int(np.fromfile(path, np.float32)[0]): path for path in folder.glob("*.keep") if path.stat().st_size == LARGE
    }


def test_a_start_is_stored_once_and_goes_with_its_checkpoint(tmp_path):
    train(tmp_path, [])
    assert starts_in(tmp_path).keys() == {1, 2}
    assert all(path.stat().st_size < LARGE for path in tmp_path.glob("*.checkpoint"))


def test_a_crash_between_any_two_writes_resumes_and_repeats_no_upload(tmp_path, monkeypatch):
    folder = tmp_path / "state"
    uploaded, crashes = [], []
    one_thread = threading.RLock()

    def with_crash_before(function):
        def call(*arguments, **options):
            with one_thread:
                if folder.exists():
                    copy = shutil.copytree(folder, tmp_path / str(len(crashes)))
                    crashes.append((copy, max(uploaded, default=-1)))
                return function(*arguments, **options)

        return call

    with monkeypatch.context() as patch:
        for name in ("fsync", "replace", "unlink"):
            patch.setattr(os, name, with_crash_before(getattr(os, name)))
        train(folder, uploaded)
    resumed_at = set()
    for copy, last_upload in crashes:
        resumed = opened(copy)
        resumed.checkpoints.close()
        round = 0 if resumed.resume is None else resumed.resume.checkpoint.round
        resumed_at.add(round)
        assert resumed.trainer == (b"".join(parts_of(round - 1, start_of(round - 1))) if round else None)
        assert last_upload <= (-1 if resumed.resume is None else resumed.resume.above)
        assert not resumed.notes
        assert not list(copy.glob(".*.tmp"))
        assert round not in starts_in(copy)
    assert resumed_at == set(range(ROUNDS + 1))


@pytest.mark.parametrize("spoil", [lambda path: path.unlink(), lambda path: path.write_bytes(b"x")])
def test_a_checkpoint_without_its_start_gives_way_to_the_spare(tmp_path, spoil):
    train(tmp_path, [])
    spoil(starts_in(tmp_path)[2])
    resumed = opened(tmp_path)
    resumed.checkpoints.close()
    assert resumed.trainer == b"".join(parts_of(1, start_of(1)))


def test_the_state_of_an_earlier_round_does_not_get_a_later_start(tmp_path):
    with closing(opened(tmp_path).checkpoints) as checkpoints:
        checkpoints.store_ahead(start_of(1))
        checkpoints.persist(Checkpoint(1, MODEL, None), parts_of(0, start_of(0)))
    resumed = opened(tmp_path)
    resumed.checkpoints.close()
    assert resumed.trainer == b"".join(parts_of(0, start_of(0)))


def test_a_full_disk_during_the_training_fails_the_checkpoint(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(kept_file, "write_past_cache", full)
    with closing(opened(tmp_path).checkpoints) as checkpoints:
        checkpoints.store_ahead(start := start_of(0))
        with pytest.raises(StoreFailed, match="make room"):
            checkpoints.persist(Checkpoint(1, MODEL, None), parts_of(0, start))
    assert not list(tmp_path.glob("*.checkpoint"))


@pytest.mark.long
def test_the_steps_do_not_wait_for_the_best_model_but_the_checkpoint_does(tmp_path, monkeypatch):
    has_trained = threading.Event()

    def fail_after_training(*_):
        assert has_trained.wait(60)
        raise StoreFailed(BEST_FILE)

    monkeypatch.setattr(best_average, "LARGE", 0)
    monkeypatch.setattr(best_average, "replace_durably", fail_after_training)
    peer = Peer.prepare(found(tmp_path, 3, "digits", {"training": {"rounds": 3}})[0])
    worker = LocalTraining(peer.trainer, 1, best=best_average.OwnBest(peer))
    worker.train(0, peer.initial.take(), np.inf, False)
    has_trained.set()
    with closing(opened(tmp_path / "state").checkpoints) as checkpoints, pytest.raises(StoreFailed, match=BEST_FILE):
        worker.persist(checkpoints, Checkpoint(1, MODEL, None))
