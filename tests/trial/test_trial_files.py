"""What a trial says about files that its copies write into their common working folder."""

import os
from pathlib import Path

from p2pfl.trial.shared_files import Phases, shared_files

SECOND = 10**9


def write_at(path, seconds):
    path.touch()
    os.utime(path, ns=(seconds * SECOND, seconds * SECOND))


def files_in(folder, times, written=((),) * 4, joins=(10,) * 4):
    for name, seconds in times.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_at(folder / name, seconds)
    phases = Phases(10 * SECOND, 15 * SECOND, 20 * SECOND, [each * SECOND for each in joins])
    return shared_files(folder, phases, [set(map(Path, names)) for names in written])


def test_each_shared_file_is_named_with_its_last_writer(tmp_path):
    times = {"download.pt": 5, "best.txt": 12, "epoch.pt": 19, "model.pt": 20}
    files = files_in(tmp_path, times, [["best.txt"]] * 4)
    assert files.notes == [
        "Last written by federated-0, after its training: model.pt",
        "Last written by any of the federated copies, before the final model: epoch.pt",
    ]
    [warning] = files.warnings
    assert "a baseline, and not the federation, has last written best.txt in" in warning


def test_a_cache_that_a_later_site_makes_before_it_trains_is_not_named(tmp_path):
    times = {"labels.cache": 11, "best.txt": 13}
    [warning] = files_in(tmp_path, times, [[], times, [], []], joins=(10, 12, 16, 16)).warnings
    assert "written best.txt in" in warning


def test_the_file_of_another_program_is_not_named(tmp_path):
    assert files_in(tmp_path, {"output.txt": 12, "notes.md": 21}) == ([], [])


def test_a_folder_of_each_copy_is_not_shared_but_one_that_only_the_first_has_made_is(tmp_path):
    times = {f"logs/{index}/last.ckpt": 12 for index in range(4)} | {"saved/best.pt": 12}
    written = [["logs", "logs/0", "saved"], ["logs/1"], ["logs/2"], ["logs/3"]]
    [warning] = files_in(tmp_path, times, written).warnings
    assert "written saved/best.pt in" in warning
