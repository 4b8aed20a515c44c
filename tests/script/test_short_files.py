"""A script's `model.*` that was not written whole is found, and no whole one is blamed."""

import pickle
from compression import zstd

import joblib
import numpy as np
import pytest
import safetensors.torch
import scipy.sparse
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


def as_hdf5(superblock):
    """Return what saves a stand-in for a file of 2072 bytes, with the superblock that h5py has written for one."""
    return lambda path, _: path.write_bytes(bytes.fromhex("894844460d0a1a0a" + superblock).ljust(2072, b"\0"))


SMALL_SAVES = {
    "npz": ("model.npz", np.savez_compressed),
    "scipy": ("model.npz", lambda path, weight: scipy.sparse.save_npz(path, scipy.sparse.csr_array(weight[None]))),
    "sparse": ("model.pt", lambda path, weight: torch.save(torch.from_numpy(weight).to_sparse(), path)),
    "zstd": ("model.pkl", lambda path, weight: path.write_bytes(zstd.compress(pickle.dumps(weight)))),
    "hdf5 0": ("model.h5", as_hdf5("000000000008080004001000000000000000000000000000ffffffffffffffff1808")),
    "hdf5 3": ("model.h5", as_hdf5("030808000000000000000000ffffffffffffffff1808")),
    **{
        way: ("model.joblib", lambda path, weight, way=way: joblib.dump(weight, path, compress=way))
        for way in ("zlib", "gzip", "bz2", "xz", "lzma")
    },
}


@pytest.mark.parametrize("how", SMALL_SAVES)
def test_a_whole_file_passes_however_well_it_compresses_and_a_cut_one_does_not(tmp_path, how):
    weight = np.zeros(2**18, "f4")
    weight[::4000] = 1
    name, save = SMALL_SAVES[how]
    save(path := tmp_path / name, weight)
    whole = path.read_bytes()
    assert len(whole) < weight.size / 4
    assert failed_save(tmp_path, weight.size) is None
    for length in (9, len(whole) // 2, len(whole) - 2):
        path.write_bytes(whole[:length])
        assert failed_save(tmp_path, 0) is not None


@pytest.mark.parametrize("start", [b"x\x9c", b"BZh", b"]\0\0", b"raw"])
def test_a_raw_file_is_judged_by_its_size_even_if_it_begins_like_a_compressed_one(tmp_path, start):
    (tmp_path / "model.bin").write_bytes(start + b"\xff" * VALUES)
    assert failed_save(tmp_path, VALUES) is None
    assert failed_save(tmp_path, 100 * VALUES) is not None
