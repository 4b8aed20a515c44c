"""What a trial says about files that its copies write into their common working folder."""

import os

from p2pfl.demo.trial.shared_files import shared_files

SECOND = 10**9


def write_at(path, seconds):
    path.touch()
    os.utime(path, ns=(seconds * SECOND, seconds * SECOND))


def test_a_model_that_is_saved_after_training_is_named_without_a_warning(tmp_path):
    write_at(tmp_path / "download.npz", 5)
    write_at(tmp_path / "model.pt", 20)
    files = shared_files(tmp_path, since_ns=10 * SECOND, alone_ns=20 * SECOND)
    assert files.notes == ["last written by federated-0, after its training: model.pt"]
    assert not files.warnings


def test_a_checkpoint_from_within_the_loop_gets_a_warning(tmp_path):
    write_at(tmp_path / "best.pt", 19)
    write_at(tmp_path / "model.pt", 21)
    [warning] = shared_files(tmp_path, since_ns=10 * SECOND, alone_ns=20 * SECOND).warnings
    assert warning.startswith("best.pt changed in the working folder")
