"""The check of a script's files and model at its end. Warnings are errors, so silence is checked, too."""

import copy
import gc
import io
import pickle
import shutil
import tempfile
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from torch import nn

import p2pfl
from p2pfl.script.frameworks import weights_of
from p2pfl.script.mistakes import end_check
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.mistakes.saves_log import logging_saves
from p2pfl.script.mistakes.written_files import WRAPPED, WrittenFiles
from tests.script.inputs.processes import first_copy, member_of
from tests.script.stand_in import Crash, StandIn


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")


def network():
    torch.manual_seed(0)
    return nn.Conv2d(3, 4, 3, bias=False)


def train(model):
    for parameter in model.parameters():
        parameter.data += 0.1 * torch.randn_like(parameter)


def steps(model, topology="groups"):
    """Yield the number and the result of each of 4 steps, in 2 rounds."""
    with StandIn(model, 2, lambda _, trained: trained + 0.1 * torch.randn_like(trained)).as_peer(topology=topology):
        federation = p2pfl.join("bank", model, total_steps=4)
        for step in federation:
            train(model)
            yield step, federation.step()


def through_memory(model, path):
    torch.save(model.state_dict(), buffer := io.BytesIO())
    Path(path).write_bytes(buffer.getvalue())


def through_file(model, path):
    with Path(path).open("wb") as file:
        torch.save(model.state_dict(), file)


def moved_by(move):
    def save(model, path):
        torch.save(model.state_dict(), "temporary")
        move("temporary", path)
        Path("temporary").unlink(missing_ok=True)

    return save


SAVES = {
    "nested": lambda model, path: torch.save({"all": [{"other name": model.weight}], "loss": 0.5}, path),
    "module": lambda model, path: torch.save(obj=model, f=Path(path)),
    "legacy": lambda model, path: torch.save(model, path, _use_new_zipfile_serialization=False),
    "half": lambda model, path: torch.save(copy.deepcopy(model).half(), path),
    "bfloat16": lambda model, path: torch.save(model.weight.bfloat16(), path),
    "memory": through_memory,
    "file": through_file,
    "renamed": moved_by(shutil.move),
    "copied": moved_by(shutil.copy),
    "pickle": lambda model, path: Path(path).write_bytes(pickle.dumps(model)),
    "safetensors": lambda model, path: safetensors.torch.save_file(model.state_dict(), path),
    "npy": lambda model, path: np.save(path, model.weight.detach().double().numpy()),
    "npz": lambda model, path: np.savez_compressed(path, model.weight.detach().numpy()),
    "p2pfl": p2pfl.save_model,
}


@pytest.mark.parametrize("how", SAVES)
@pytest.mark.parametrize(
    ("last", "warning"),
    [(1, "not saved the job's result: .*best"), (2, r"best.* at test_end_check.py:\d+\) has .* local"), (3, None)],
    ids=["earlier", "local", "result"],
)
def test_what_a_file_has_at_the_end_decides(how, last, warning):
    model = network()
    for step, is_global in steps(model):
        if not is_global:
            train(model)  # No step sees these weights.
        if step <= last:
            SAVES[how](model, "../best")
        if step == 1 and last == 3:
            SAVES[how](model, "earlier")
        if not is_global:
            train(model)
    with pytest.warns(p2pfl.ScriptWarning, match=warning) if warning else nullcontext():
        check_last_join()


@pytest.mark.parametrize(("own", "best_step"), [("ab", 1), ("abc", 1), ("ab", 3)])
def test_an_earlier_best_model_is_named_at_a_member_that_lacks_a_class(tmp_path, own, best_step):
    with first_copy(tmp_path):
        p2pfl.union(list("abc"))
    with member_of(tmp_path):
        p2pfl.union(list(own))
        model = network()
        for step, is_global in steps(model):
            if is_global:
                torch.save(model, "last.pt")
            if step == best_step:
                torch.save(model, "model_best.pt")
        is_doubtful = (own, best_step) == ("ab", 1)
        with pytest.warns(p2pfl.ScriptWarning, match=r"model_best.*lack 'c'") if is_doubtful else nullcontext():
            check_last_join()


@pytest.mark.parametrize(("topology", "step"), [("groups", 0), ("ring", 1)])
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
def test_a_local_copy_that_is_saved_after_the_loop_is_found(topology, step, layout):
    model = network().to(memory_format=layout)
    copies = [copy.deepcopy(model) for _ in steps(model, topology)]
    torch.save(copies[step], "../best.pt")
    torch.save(model, "last.pt")
    with pytest.warns(p2pfl.ScriptWarning, match=r"best\.pt .* local weights"):
        check_last_join()


@pytest.mark.parametrize("best_step", [0, 1], ids=["local", "global"])
def test_files_from_before_a_restart_count(tmp_path, best_step):
    def script():
        with logging_saves(tmp_path), p2pfl.join("bank", model := network(), total_steps=4) as federation:
            for step in federation:
                model.weight.data += 0.1
                federation.step()
                torch.save(model, "../best.pt" if step == best_step else "last.pt")
                yield

    with StandIn(network(), 2, lambda _, trained: trained + 0.03).as_peer():
        first = script()
        for _ in range(3):
            next(first)
        with pytest.raises(Crash):
            first.throw(Crash)
        with (log := tmp_path / "saves.jsonl").open("a") as file:
            file.write('\n["cut')
        list(script())
    with nullcontext() if best_step else pytest.warns(p2pfl.ScriptWarning, match=r"best\.pt \(written .* local"):
        check_last_join()
    assert not log.exists()


@pytest.mark.parametrize("folder", ["../out", "../out/final"])
def test_a_result_is_found_although_its_writer_is_no_longer_wrapped(folder):
    model = network()
    Path("../out/epochs").mkdir(parents=True)
    for step, _ in steps(model):
        if step == 1:
            SAVES["safetensors"](model, "../out/epochs/1.safetensors")
    if not Path(folder).exists():
        Path(folder).mkdir()
    SAVES["safetensors"](model, f"{folder}/model.safetensors")
    check_last_join()


@pytest.mark.parametrize("temporary_file", [tempfile.TemporaryFile, tempfile.NamedTemporaryFile])
def test_a_result_below_the_folder_of_a_temporary_file_excuses_no_local_weights(tmp_path, temporary_file):
    (tmp_path / "other-member").mkdir()
    model = network()
    for step, _ in steps(model):
        temporary_file(dir=tmp_path).close()
        if step == 2:
            torch.save(model, "model.pt")
    with ThreadPoolExecutor() as other_member:  # Only the script's own thread is watched.
        other_member.submit(torch.save, model, tmp_path / "other-member" / "model.pt").result()
    (check,) = end_check._due.values()
    with pytest.warns(p2pfl.ScriptWarning, match="model.pt .* local weights"):
        check_last_join()
    assert check.run() == end_check.Saved(has_result=False, is_wrong=True)


def test_removed_initial_fine_tuned_and_the_peers_files_are_no_mistake():
    model = network()
    Path("run").mkdir()
    Path("run/script.lock").touch()
    copies = [copy.deepcopy(model) for _ in steps(model)]
    SAVES["safetensors"](copies[0], "run/state")
    torch.save(copies[0], "removed.pt")
    Path("removed.pt").unlink()
    train(model)
    torch.save([model, network(), torch.zeros(99), torch.eye(3).to_sparse()], "tuned.pt")
    check_last_join()


def test_an_averaged_ema_may_be_copied_into_the_model_to_save_it():
    both = nn.ModuleDict({"model": network(), "ema": network()})
    for step, is_global in steps(both):
        if is_global:
            both.model.load_state_dict(both.ema.state_dict())
            torch.save(both.model, f"{step}.pt")
    check_last_join()


@pytest.mark.parametrize("how", ["file", "safetensors"])
@pytest.mark.parametrize("changed", [copy.deepcopy, lambda model: model], ids=["a copy", "the model"])
def test_a_model_from_inside_the_loop_that_matches_no_global_one_is_named(how, changed):
    model = network()
    for _ in steps(model):
        train(saved := changed(model))
        SAVES[how](saved, "last")
    with pytest.warns(p2pfl.ScriptWarning, match=r"last \(written at .* matches no global model"):
        check_last_join()


HARMLESS = {
    "cast": lambda model: model.half().state_dict(),
    "cast and back": lambda model: copy.deepcopy(model).bfloat16().float().state_dict(),
    "rounded": lambda model: {"weight": model.weight.data.mul_(1 + 1e-7)},
    "quantized": lambda model: {"weight": (100 * model.weight).to(torch.int8)},
    "merged": lambda model: {"base": model.weight + 1},
}


@pytest.mark.parametrize("save", [torch.save, safetensors.torch.save_file])
@pytest.mark.parametrize("kind", HARMLESS)
def test_casts_and_merged_adapters_are_no_mistake(kind, save):
    model = network()
    for step, _ in steps(model):
        if step == 3:
            save(HARMLESS[kind](model), "last")
    check_last_join()


def test_unread_files_may_have_the_result(monkeypatch):
    model = network()
    copies = [copy.deepcopy(model) for _ in steps(model)]
    torch.save([model, torch.zeros(9999)], "last.pt")
    torch.save(copies[1], "best.pt")
    monkeypatch.setattr(end_check, "MAX_BYTES", 9999)
    check_last_join()


def test_a_model_with_local_weights_is_freed_and_named_by_the_next_join():
    model = network()
    copies = [copy.deepcopy(model.state_dict()) for _ in steps(model)]
    model.load_state_dict(copies[2])
    weight = weakref.ref(model.weight)
    del model
    gc.collect()
    assert weight() is None
    with pytest.warns(p2pfl.ScriptWarning, match="local weights from inside round 2"):
        list(steps(network()))


def test_wrapped_functions_are_restored_and_listed():
    def functions():
        return torch.save, nn.Module.load_state_dict, safetensors.torch.serialize_file

    before = functions()
    assert [functions() == before for _ in steps(network())] == [False] * 4
    assert functions() == before
    page = (Path(__file__).parents[2] / "docs/reference/training.md").read_text()
    assert all(f"`{'.'.join(filter(None, each))}`" in page for each in WRAPPED)


def test_a_join_that_goes_on_after_its_check_wraps_nothing_again():
    before = safetensors.torch.serialize_file
    loop = steps(network())
    next(loop)
    check_last_join()
    assert [safetensors.torch.serialize_file is before for _ in loop] == [True] * 3


def check_of(model):
    return end_check.EndCheck(weights_of(model, []), ["weight"], is_continued=False, checks_files=True)


def test_a_check_that_replaces_an_unfinished_one_undoes_its_wrappers():
    before = safetensors.torch.serialize_file
    for _ in range(2):
        check_of(network()).begin_round(0, is_global=True)
    check_last_join()
    assert safetensors.torch.serialize_file is before


@pytest.mark.parametrize(("saved_in", "warning"), [(1, "has this member's local weights"), (None, None)])
def test_a_file_is_recognized_after_thousands_of_rounds(saved_in, warning):
    model = network()
    check = check_of(model)
    for round in range(2100):
        check.begin_round(round, is_global=True)
        train(model)
        if round == saved_in:
            torch.save(model.state_dict(), "best")
        check.end_round()
        train(model)
    check.note_result()
    torch.save(model.state_dict(), "last")
    check.close(has_failed=False)
    with pytest.warns(p2pfl.ScriptWarning, match=warning) if warning else nullcontext():
        check_last_join()


@pytest.mark.parametrize("is_run_folder", [True, False])
def test_the_kept_statistics_of_batch_norm_are_no_file_of_the_script(is_run_folder):
    if is_run_folder:
        Path("script.lock").touch()
    written = WrittenFiles(lambda *_: None)
    Path("batch-norm").mkdir()
    Path("batch-norm/1.safetensors").touch()
    written.stop()
    assert bool(written.existing()) != is_run_folder
