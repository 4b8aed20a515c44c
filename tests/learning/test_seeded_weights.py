"""The initial weights that every member computes from a seed."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from p2pfl.learning.credit import TABLE
from p2pfl.learning.loading.built_in import BUILT_IN
from p2pfl.learning.seeded_weights import seeded_weights
from p2pfl.learning.task import load_task
from p2pfl.learning.vector import untrained
from p2pfl.node.charter.new_charter import complete_draft, draft_charter, redraw_model
from p2pfl.node.disk.charter_check import terms_faults
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.disk.store import sha256_of

TASKS = [(source, None) for source in BUILT_IN if source not in ("script", "tabular")]
TASKS += [("tabular", TABLE), ("tabular", TABLE.model_copy(update={"hidden": ()}))]


@pytest.mark.parametrize(("source", "table"), TASKS)
def test_seeded_weights_are_distributed_like_those_of_the_task(source, table):
    own = untrained(load_task(source, Path(), table=table).task, 0).state_dict()
    weights = seeded_weights(source, {name: tensor.shape for name, tensor in own.items()}, 0)
    for name, tensor in own.items():
        values = tensor.numpy()
        assert weights[name].dtype == values.dtype
        if values.min() == values.max():
            assert np.array_equal(weights[name], values), name
        elif values.size >= 30:
            assert weights[name].std() == pytest.approx(values.std(), rel=0.3), name


def test_the_weights_of_a_seed_never_change():
    weights = seeded_weights("digits", {"0.weight": (1, 2), "0.bias": (1,), "embedding": (1,)}, 7)
    assert np.concatenate([each.ravel() for each in weights.values()]).tolist() == pytest.approx(
        [0.1375181, -0.5293729, -0.1796279, 0.2399024], abs=1e-7
    )


@pytest.mark.parametrize("change", [1e-3, np.nan])
def test_a_model_that_differs_from_its_seed_is_refused(tmp_path, change):
    draft = draft_charter(tmp_path, "x", "digits", {}, 5, names_seed=True)
    assert (draft.model.seed, terms_faults(tmp_path / "charter.toml", draft, may_run_code=True)) == (5, [])
    path = tmp_path / draft.model.file
    tensors = load_file(path)
    tensors["2.bias"][3] += change
    save_file(tensors, path, metadata_in(path))
    model = draft.model.model_copy(update={"sha256": sha256_of(path, "the model")})
    (fault,) = terms_faults(tmp_path / "charter.toml", draft.model_copy(update={"model": model}), may_run_code=True)
    assert "not the one that model.seed = 5 gives" in fault


def test_a_model_that_is_not_drawn_names_no_seed(tmp_path):
    draft = draft_charter(tmp_path, "x", "digits", {}, names_seed=True)
    start = tmp_path / draft.model.file
    assert draft_charter(tmp_path / "b", "x", "digits", {}, start=start, names_seed=True).model.seed is None
    assert complete_draft(tmp_path, draft, load_task("digits", tmp_path)).model.seed is None
    assert redraw_model(tmp_path / "charter.toml", draft, start=start).model.seed is None


def test_a_charter_that_older_releases_can_read_names_no_seed(tmp_path):
    assert draft_charter(tmp_path, "x", "digits", {}).model.seed is None
    assert draft_charter(tmp_path, "x", "tabular@2", {}, table=TABLE).model.seed is None
