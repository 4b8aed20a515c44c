"""`p2pfl.join` with a nest of arrays. The tests with JAX and Keras are in jax_cases.py and keras_cases.py."""

import subprocess
import sys
from collections import OrderedDict, namedtuple
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_torch import raw_of
from p2pfl.script.arrays.holders import KerasModel
from p2pfl.script.frameworks import weights_of
from tests.models.joining import banks, rounds_that_add

Pair = namedtuple("Pair", "scale shift")


def nest(value=0.0):
    read_only = np.full(2, value, np.float32)
    read_only.flags.writeable = False
    return OrderedDict(
        layers=[{"weight": np.full((3, 2), value, np.float32).T, "bias": None}, (read_only, "relu")],
        norm=Pair(np.full(2, value, np.float16), np.full(1, value, ">f8")),
        half=torch.full((2,), value, dtype=torch.bfloat16),
        temperature=value,
        one=np.float32(value),
        empty=np.zeros((0, 2), np.float32),
        counts=np.array([2**60 + 1, 7]),
        key=np.array([2**32 - 1], np.uint32),
    )


def test_each_average_comes_back_in_the_form_of_the_nest(tmp_path, act):
    sent = []
    act(rounds_that_add(1, sent))
    model = nest(9.0)
    model["counts"][:] = 0
    with p2pfl.join(banks(tmp_path, nest(0.5))[0], model) as federation:
        for number in federation:
            assert repr(federation.model) == repr(nest(0.5 if number == 0 else 3.0))
            if number == 1:
                break
            assert federation.model is model
            federation.model = nest(2.0)
    assert sent == [[2.0] * 15]


def test_torch_reads_what_save_model_has_written(tmp_path):
    p2pfl.save_model(nest(1.5), tmp_path / "start.safetensors")
    tensors = load_file(tmp_path / "start.safetensors")
    assert tensors["half"].dtype == torch.bfloat16
    assert tensors["layers.0.weight"].tolist() == [[1.5] * 3] * 2
    assert tensors["norm.shift"].tolist() == tensors["layers.1.0"].tolist()[:1] == [1.5]
    assert tensors["counts"].tolist() == [2**60 + 1, 7]


def test_bfloat16_of_the_charter_reaches_numpy_exactly():
    values = torch.tensor([1e-20, -3.14, 1e30], dtype=torch.bfloat16)
    model = {"weight": np.zeros(3, np.float32)}
    weights_of(model, []).write({"weight": raw_of(values)})
    assert model["weight"].tolist() == values.tolist()


def test_a_restarted_script_gets_back_what_it_kept_and_still_the_average(tmp_path, act):
    act(rounds_that_add(1, []))
    folder = banks(tmp_path, {"weight": np.zeros(1)})[0]
    seen = []
    for last in (1, 2):
        state = {"model": {"weight": np.zeros(1)}, "momentum": (np.zeros(1),), "steps": 0}
        random = np.random.default_rng(0)
        with p2pfl.join(folder, state["model"], keep=[state, random]) as federation:
            for number in federation:
                seen.append((state["model"]["weight"][0], state["momentum"][0][0], state["steps"], random.random()))
                if number == last:
                    break
                state["model"]["weight"] += 0.5
                state["momentum"] = (state["momentum"][0] + 2,)
                state["steps"] += 1
    first, second, third = np.random.default_rng(0).random(3)
    assert seen == [(0, 0, 0, first), (1.5, 2, 1, second), (1.5, 2, 1, second), (3, 4, 2, third)]


@pytest.mark.parametrize(
    ("keep", "told"),
    [([{"m": np.zeros(3)}], "array 0.m in keep is missing, or of another"), ([], r"had \[dict\] before")],
)
def test_other_kept_objects_are_refused_after_a_restart(keep, told):
    state = b"".join(weights_of({"w": np.zeros(1)}, [{"m": np.zeros(2)}]).kept_state())
    with pytest.raises(InvalidConfig, match=told):
        weights_of({"w": np.zeros(1)}, keep).restore(state)


ZEROS = np.zeros(2)


@pytest.mark.parametrize(
    ("model", "keep", "told"),
    [
        (ZEROS, [], "is a ndarray without arrays in it"),
        ({"a": ZEROS, "net": torch.nn.ReLU()}, [], "ndarray among torch modules"),
        ({"a": ZEROS, "b": ZEROS}, [], "one object as a and as b"),
        ([{"a": 0.0}] * 2, [], "one object as 0 and as 1"),
        ({"a.b": 0.0, "a": {"b": 0.0}}, [], "two arrays with the key a.b"),
        ({"a": np.zeros(1, complex)}, [], "a has the dtype complex128"),
        ({"a": ZEROS}, [(ZEROS,)], "keep has a tuple, which cannot be restored in place"),
    ],
)
def test_what_could_not_be_averaged_or_kept_is_refused(model, keep, told):
    with pytest.raises(InvalidConfig, match=told):
        weights_of(model, keep).read(["a"])


@pytest.mark.parametrize("other", [{"w": np.zeros(1)}, {"w": ZEROS, "x": 1.0}, {"x": ZEROS}])
def test_a_model_with_other_arrays_is_refused(other):
    weights = weights_of({"w": np.zeros(2)}, [])
    weights.model = other
    with pytest.raises(InvalidConfig, match="is missing, new, or of another shape since the start"):
        weights.read(["w"])


def test_a_kept_number_that_began_as_an_integer_comes_back_with_its_fraction():
    kept = {"scale": 1, "steps": 0}
    weights_of({"w": ZEROS}, [kept]).restore(
        b"".join(weights_of({"w": ZEROS}, [{"scale": 0.5, "steps": 3}]).kept_state())
    )
    assert repr(kept) == "{'scale': 0.5, 'steps': 3}"


@pytest.mark.parametrize("integers", [np.zeros(1, int), torch.zeros(1, dtype=torch.int32)])
def test_an_average_is_not_cut_to_integers(integers):
    with pytest.raises(InvalidConfig, match="the array w has integers, and would get fractions"):
        weights_of({"w": integers}, []).write({"w": raw_of(torch.tensor([0.5]))})


def test_a_trained_number_that_the_charter_has_as_an_integer_is_refused():
    model = {"bias": 0}
    weights = weights_of(model, [])
    weights.write({"bias": raw_of(torch.tensor(0))})
    model["bias"] += 0.5
    with pytest.raises(InvalidConfig, match="has bias as integers, which are not averaged"):
        weights.read(["bias"])


def test_an_object_that_claims_every_attribute_is_kept_as_what_it_is():
    class Streams(dict):
        def __getattr__(self, _):
            return None

    kept = Streams(count=0)
    weights_of({"w": ZEROS}, [kept]).restore(b"".join(weights_of({"w": ZEROS}, [Streams(count=2)]).kept_state()))
    assert kept == {"count": 2}


def test_no_weight_of_keras_takes_the_key_of_another():
    weights = [SimpleNamespace(name=name, value=np.zeros(1)) for name in ("w_1_0", "w_0", "w_1")]
    model = SimpleNamespace(built=True, layers=[], weights=weights)
    assert list(KerasModel(model).leaves()) == ["w_1", "w", "w_2"]


def test_a_round_that_never_took_the_average_is_reported():
    weights = weights_of((1.0,), [])
    with weights.watch_round(0):
        weights.model = (weights.model[0] + 1,)
    with pytest.warns(UserWarning, match="round 2 has set federation.model without reading it"), weights.watch_round(1):
        weights.model = (5.0,)


WITHOUT_TORCH = """
import sys, numpy, p2pfl
model = {"body": numpy.zeros(2), "head": {"bias": numpy.zeros(7)}}
p2pfl.save_model(model, sys.argv[1] + "/own.safetensors")
with p2pfl.join(sys.argv[1], model, same={"classes": [1]}) as federation:
    assert federation.verdict == "can show single people"
assert "torch" not in sys.modules
"""


def test_a_script_with_a_personal_head_does_not_import_torch(tmp_path):
    model = {"body": np.zeros(2), "head": {"bias": np.zeros(3)}}
    folder = banks(tmp_path, model, algorithm="partial-sharing", options={"personal": ["head"]})[0]
    subprocess.run([sys.executable, "-c", WITHOUT_TORCH, folder], check=True)
