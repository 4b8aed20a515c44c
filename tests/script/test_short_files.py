"""A script's `model.*` that was not written whole is found, and no whole one is blamed."""

import pickle

import joblib
import numpy as np
import pytest
import safetensors.torch
import torch

from p2pfl.script.mistakes.short_files import failed_save

VALUES = 4000
STATE = {"weight": torch.linspace(-1, 1, VALUES)}
SAVES = {
    "torch": ("model.pt", lambda path: torch.save(STATE, path)),
    "safetensors": ("model.safetensors", lambda path: safetensors.torch.save_file(STATE, path)),
    "pickle": ("model.pt", lambda path: path.write_bytes(pickle.dumps(STATE["weight"].numpy()))),
    "joblib": ("model.joblib", lambda path: joblib.dump({"weight": STATE["weight"].numpy()}, path)),
    "array": ("model.npy", lambda path: np.save(path, STATE["weight"].numpy())),
    "objects": ("model.npy", lambda path: np.save(path, {"weight": STATE["weight"].numpy()})),
    "compressed": ("model.npz", lambda path: np.savez_compressed(path, STATE["weight"].numpy())),
}


@pytest.mark.parametrize("how", SAVES)
@pytest.mark.parametrize("share", [0, 0.001, 0.5, 0.95])
def test_a_file_whose_end_is_missing_is_found(tmp_path, how, share):
    name, save = SAVES[how]
    save(path := tmp_path / name)
    assert failed_save(tmp_path, VALUES) is None
    whole = path.read_bytes()
    path.write_bytes(whole[: int(share * len(whole))])
    assert f"{name} has only" in failed_save(tmp_path, VALUES).text


def test_a_whole_file_without_the_model_is_found(tmp_path):
    torch.save({}, tmp_path / "model.pt")
    assert failed_save(tmp_path, 1_000_000) is not None


def test_other_formats_and_files_that_are_no_model_pass(tmp_path):
    torch.save(STATE, tmp_path / "model.pth", _use_new_zipfile_serialization=False)
    torch.save({"weight": STATE["weight"].to(torch.int8)}, tmp_path / "model.pt")
    (tmp_path / "model.onnx").write_bytes(b"\x08graph")
    (tmp_path / "model.onnx.data").write_bytes(bytes(4 * VALUES))
    (tmp_path / "model.ckpt").mkdir()
    (tmp_path / "model.bin").write_bytes(np.int32(640).tobytes() + STATE["weight"].numpy().tobytes())
    for name in ("model.done", "model.json", "best.pt"):
        (tmp_path / name).touch()
    assert failed_save(tmp_path, VALUES) is None
