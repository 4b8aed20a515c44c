"""Nests of JAX and modules of Flax. `test_frameworks` runs this file in an environment that has them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import torch
from flax import linen, nnx
from flax.core import freeze

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.script.arrays.holders import holder_of
from p2pfl.script.frameworks import weights_of
from p2pfl.script.mistakes.end_check import check_last_join
from p2pfl.script.model.leaves import new_array
from tests.docs.pages import run_recipe
from tests.models.joining import banks, rounds_that_add
from tests.script.stand_in import StandIn


def variables(value):
    model = linen.Sequential([linen.Dense(2, param_dtype=jnp.bfloat16), linen.BatchNorm(use_running_average=True)])
    made = model.init(jax.random.key(0), jnp.ones((1, 3))) | {"steps": jnp.array(0)}
    return freeze(jax.tree.map(lambda array: jnp.full_like(array, value), made))


def test_linens_variables_come_back_in_their_form_also_after_a_restart(tmp_path, act):
    act(rounds_that_add(1, []))
    folder = banks(tmp_path, variables(0))[0]
    assert holder_of(variables(0)).buffers() == ["batch_stats.layers_1.mean", "batch_stats.layers_1.var"]
    step = jax.jit(lambda nest: jax.tree.map(lambda array: array + 2, nest), donate_argnums=0)
    seen = []
    for last in (1, 2):
        kept = {"adam": optax.adam(0.1).init(variables(0)["params"]), "key": jax.random.key(0)}
        with p2pfl.join(folder, variables(9), keep=[kept]) as federation:
            for number in federation:
                average = federation.model
                expected = variables(3 * number).copy({"steps": jnp.array(2 * number)})
                assert jax.tree.map(jnp.result_type, average) == jax.tree.map(jnp.result_type, expected)
                for part in ("params", "steps"):  # Statistics have other units in the peer's vector.
                    assert jax.tree.all(jax.tree.map(jnp.array_equal, average[part], expected[part]))
                seen.append((int(kept["adam"][0].count), float(jax.random.uniform(kept["key"]))))
                if number == last:
                    break
                federation.model = step(average)
                kept.update(adam=step(kept["adam"]), key=jax.random.fold_in(kept["key"], 1))
    assert [count for count, _ in seen] == [0, 2, 2, 4]
    assert seen[0][1] != seen[1][1] == seen[2][1] != seen[3][1]


def test_an_average_does_not_share_the_lent_memory():
    lent = new_array(RawTensor.of(np.ones(1024, np.float32)), np.dtype(np.float32))
    weights = weights_of({"weight": jnp.zeros(1024)}, [])
    weights.write({"weight": RawTensor.of(lent)})
    lent[:] = 7
    assert (weights.model["weight"] == 1).all()


def test_a_state_from_inside_a_round_is_called_local():
    model = nnx.Linear(2, 2, use_bias=False, rngs=nnx.Rngs(0))
    peer = StandIn(torch.nn.ParameterDict({"kernel": torch.zeros(2, 2)}), 2, lambda _, trained: trained / 3)
    with peer.as_peer(), p2pfl.join("bank", model) as federation:
        for _ in federation:
            best = jax.tree.map(lambda values: values + 1, nnx.state(model))
            nnx.update(model, best)
    nnx.update(model, best)
    with pytest.warns(UserWarning, match="local weights"):
        check_last_join()


def test_rounds_inside_an_epoch_need_a_model_that_changes_in_place():
    model = nnx.Linear(2, 2, use_bias=False, rngs=nnx.Rngs(0))
    with StandIn(torch.nn.ParameterDict({"kernel": torch.zeros(2, 2)}), 2, lambda _, trained: trained / 2).as_peer():
        with pytest.raises(InvalidConfig, match=r"JAX.*--rounds 1"):
            p2pfl.join("bank", {"kernel": jnp.zeros((2, 2))}, total_steps=1)
        federation = p2pfl.join("bank", model, total_steps=1)
        for _ in federation.epoch(range(4)):
            nnx.update(model, jax.tree.map(lambda values: values + 1, nnx.state(model)))
        assert federation.step()
    assert (model.kernel[...] == 1.5).all()


def test_a_donated_model_is_named():
    weights = weights_of({"weight": jnp.zeros(4)}, [])
    jax.jit(lambda array: array + 1, donate_argnums=0)(weights.model["weight"])
    with pytest.raises(InvalidConfig, match="weight was donated to a step"):
        weights.read(["weight"])


def test_a_module_has_no_random_keys_in_it_and_its_optimizer_is_kept():
    def made():
        rngs = nnx.Rngs(0)
        model = nnx.Sequential(nnx.Linear(2, 2, rngs=rngs), nnx.BatchNorm(2, rngs=rngs), nnx.Dropout(0.5, rngs=rngs))
        optimizer = nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)
        return model, optimizer, weights_of(model, [optimizer, model.layers[2]])

    def train(model, optimizer):
        optimizer.update(model, nnx.grad(lambda each: (each(jnp.arange(16.0).reshape(8, 2)) ** 3).sum())(model))

    model, optimizer, weights = made()
    assert len(weights.shapes()) == 6
    assert holder_of(model).buffers() == ["layers.1.mean", "layers.1.var"]
    train(model, optimizer)
    restarted, its_optimizer, its_weights = made()
    its_weights.write(weights.read(weights.shapes()))
    its_weights.restore(b"".join(weights.kept_state()))
    train(model, optimizer)
    train(restarted, its_optimizer)
    assert (model.layers[1].bias[...] == restarted.layers[1].bias[...]).all()
    assert its_optimizer.step[...] == 2


@pytest.mark.filterwarnings("error::p2pfl.ScriptWarning")
def test_the_manuals_recipe_for_flax_validates_only_global_models(monkeypatch):
    @nnx.jit
    def train_step(model, optimizer, rngs, batch):
        noisy = batch + 0.1 * jax.random.normal(rngs(), batch.shape)
        optimizer.update(model, nnx.grad(lambda model: ((model(noisy) - 1) ** 2).mean())(model))

    monkeypatch.setenv("P2PFL_FOLDER", "bank")
    rngs = nnx.Rngs(0)
    model = nnx.Linear(2, 2, use_bias=False, rngs=rngs)
    seen = []
    with StandIn(torch.nn.ParameterDict({"kernel": torch.zeros(2, 2)}), 2, lambda _, own: own / 2).as_peer() as peer:
        run_recipe(
            "Flax",
            p2pfl=p2pfl,
            model=model,
            optimizer=nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param),
            rngs=rngs,
            epochs=4,
            loader=[jnp.ones((3, 2))],
            train_step=train_step,
            validate_and_save=lambda model: seen.append(model.kernel[...].tolist()),
        )
    check_last_join()
    assert seen == [(answer["tensors"]["kernel"] / 2).tolist() for answer in peer.answers]
