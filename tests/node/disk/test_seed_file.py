"""Each training has a secret seed of its own, and keeps it."""

from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.seed_file import keep_seed, seed_for
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE


def test_the_default_is_a_new_seed_that_a_training_keeps(tmp_path):
    seed = seed_for(tmp_path, 0)
    assert seed not in (0, seed_for(tmp_path, 0))
    assert keep_seed(tmp_path, seed, 0) == []
    assert seed_for(tmp_path, 0) == seed_for(tmp_path, 7) == seed
    assert "next training" in keep_seed(tmp_path, seed, 7)[0]


def test_another_seed_is_honored_with_a_warning(tmp_path):
    assert seed_for(tmp_path, 7) == 7
    assert "single out an update" in keep_seed(tmp_path, 7, 7)[0]


def test_a_training_that_release_0_1_began_keeps_the_seed_0(tmp_path):
    (tmp_path / STATE_FOLDER).mkdir()
    (tmp_path / STATE_FOLDER / UPLOAD_LOG_FILE).touch()
    assert seed_for(tmp_path, 0) == 0
