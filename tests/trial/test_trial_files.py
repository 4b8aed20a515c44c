"""What a trial says about files that its copies write into their common working folder."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from p2pfl.script.mistakes import written_files
from p2pfl.trial.shared_files import Phases, collision, shared_files

SECOND = 10**9


def write_at(path, seconds):
    path.touch()
    os.utime(path, ns=(seconds * SECOND, seconds * SECOND))


def files_in(folder, times, written=((),) * 4, joins=(10,) * 4, sites=""):
    for name, seconds in times.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        write_at(folder / name, seconds)
    phases = Phases(10 * SECOND, 15 * SECOND, 20 * SECOND, [each * SECOND for each in joins], sites, sites[:1])
    return shared_files(folder, phases, [set(map(Path, names)) for names in written])


def test_a_copy_reports_each_path_that_it_changes_in_the_working_folder_once(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(written_files, "_reports", [])
    Path("old").touch()
    told = []
    written_files.report_to_launcher(SimpleNamespace(trial="trial", site="", tell=lambda _, path: told.append(path)))
    Path("trial").mkdir()
    for _ in range(2):
        torch.save(torch.ones(1), "best")
    Path("latest").symlink_to("best")
    Path("log").open("a").close()
    Path("old").unlink()
    assert told == ["best", "latest", "log", "old"]


def test_each_shared_file_is_named_with_its_last_writer(tmp_path):
    times = {"download.pt": 5, "best.txt": 12, "epoch.pt": 19, "model.pt": 20}
    files = files_in(tmp_path, times, [["best.txt"]] * 4)
    assert files.notes == [
        "Several copies wrote model.pt. It now has the federated model.",
        "Several copies wrote epoch.pt. What is there now may be older than the final model.",
    ]
    [warning] = files.warnings
    assert "a baseline, and not the federation, has last written best.txt in" in warning


def test_with_sites_only_files_of_several_sites_are_named_and_none_is_said_to_hold_the_model(tmp_path):
    times = {"metrics.json": 20, "log.txt": 18, "a.pt": 20, "b.pt": 19, "c.pt": 18, "b.safetensors": 19}
    written = [["metrics.json", "log.txt", f"{site}.pt"] for site in "abcabc"]
    notes, warnings = files_in(tmp_path, times, written, joins=(10,) * 6, sites="abcabc")
    assert notes == [
        "Several sites wrote metrics.json. The federated copy of a was the last, after training.",
        "Several sites wrote log.txt. Any of them may have been the last, perhaps during training.",
    ]
    assert not warnings


def test_a_sites_own_file_that_only_its_baseline_has_written_is_warned_of(tmp_path):
    written = [[], ["best-b.pt"], [], [], [], []]
    notes, [warning] = files_in(tmp_path, {"best-b.pt": 12}, written, joins=(10,) * 6, sites="abcabc")
    assert not notes
    assert "a baseline, and not the federation, has last written best-b.pt in" in warning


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


def test_temporary_names_do_not_hide_the_highest_checkpoint_of_a_baseline(tmp_path):
    times = {f"saved/step-{step}": 12 for step in (20, 40, 60, 80, 100)}
    written = [["saved/tmp0", *times], ["saved/tmp1"], ["saved/tmp2"], ["saved/tmp3"]]
    [warning] = files_in(tmp_path, times, written).warnings
    assert "saved/step-100 and 2 more" in warning


def test_checkpoints_that_are_named_by_their_scores_are_shared_but_logs_of_each_copy_are_not(tmp_path):
    written = [[f"0.{9 - index}.npy", f"{index}.log"] for index in range(4)]
    times = {name: 16 if index else 12 for index, names in enumerate(written) for name in names}
    [warning] = files_in(tmp_path, times, written).warnings
    assert "written 0.9.npy in" in warning


def test_logs_that_each_copy_writes_into_its_sites_folder_are_not_shared(tmp_path):
    times = {f"out-{site}/events.{seconds}": seconds for seconds in (12, 16) for site in "abc"}
    assert files_in(tmp_path, times, [[name] for name in times], joins=(10,) * 6) == ([], [])


@pytest.mark.parametrize(
    ("output", "named"),
    [
        ("FileExistsError: [Errno 17] File exists: './out/'", "out"),
        ("RuntimeError: out of memory", None),
        ("EOFError: Ran out of input", "last.pt"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'out/north.csv'", None),
        ("    save(1 / 0, 'last.pt')\nZeroDivisionError: division by zero", None),
    ],
)
def test_only_a_failure_over_a_shared_file_gets_advice(tmp_path, output, named):
    write_at(tmp_path / "last.pt", 12)
    advice = collision(tmp_path, SECOND, {Path("out")}, output)
    assert f"changed {named};" in advice if named else not advice
