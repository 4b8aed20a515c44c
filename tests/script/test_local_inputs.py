"""A script that prepares a table by itself is stopped for a transformer of its own, and else warned."""

import copy
import json
import os
import warnings
import weakref
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.compose import make_column_transformer
from sklearn.decomposition import PCA
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.feature_selection import SelectFromModel, VarianceThreshold
from sklearn.impute import KNNImputer, SimpleImputer
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import LabelBinarizer, LabelEncoder, Normalizer, OneHotEncoder, StandardScaler, TargetEncoder
from torch import nn
from torch.utils.data import DataLoader, Dataset

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms.hints import HintTerms
from p2pfl.node.disk.trial_files import JOB_FILE, write_hints
from p2pfl.script import joined
from p2pfl.script.frameworks import weights_of
from p2pfl.script.hints.at_join import look_at_variables
from p2pfl.script.role import EVENTS_FILE, Role
from p2pfl.script.stops import ScriptStopped
from p2pfl.script.variables import held_objects
from p2pfl.trial.hints import common_names
from tests.script.small_loop import own_folder  # noqa: F401 - a fixture
from tests.script.stand_in import StandIn


def numbers(columns=3):
    return np.arange(12.0 * columns).reshape(12, columns)


def loans():
    return pd.DataFrame({"income": range(12), "debt": range(12), "product": ["card", "loan", "lease"] * 4})


def paths():
    return pd.DataFrame({"path": [f"{row}.png" for row in range(12)], "label": [0, 1] * 6, "fold": [0, 1, 2] * 4})


class Rows(Dataset):
    def __init__(self):
        self.scaler = StandardScaler().fit(numbers())


class Proxy:
    def __getattribute__(self, name):
        raise RuntimeError("used outside its context")


def warnings_with(held, model, peer=None, **options):
    """Join as a script does that has the variable `held`."""
    peer = peer or StandIn(model, 1)
    with warnings.catch_warnings(record=True) as caught, peer.as_peer():
        warnings.simplefilter("always")
        p2pfl.join("bank", model, **options).close()
    return [str(each.message) for each in caught]


@pytest.mark.parametrize(
    ("prepare", "named"),
    [
        (lambda: StandardScaler().fit(numbers()), "StandardScaler"),
        (lambda: {"product": LabelEncoder().fit(["card"])}, "LabelEncoder"),
        (lambda: make_pipeline(Normalizer(), SimpleImputer()).fit(numbers()), "SimpleImputer"),
        (lambda: make_column_transformer((make_pipeline(OneHotEncoder()), ["product"])).fit(loans()), "OneHotEncoder"),
        (lambda: KNNImputer().fit(numbers()), "KNNImputer"),
        (lambda: TargetEncoder().fit(loans()[["product"]], numbers(1)[:, 0] / 7), "TargetEncoder"),
        (lambda: DataLoader(Rows()), "StandardScaler"),
        (lambda: (pd.get_dummies(loans()), StandardScaler().fit(numbers())), "StandardScaler"),
    ],
)
def test_a_transformer_of_the_scripts_own_stops_it(prepare, named):
    with pytest.raises(ScriptStopped, match=rf"its own {named}, in the variable held.*p2pfl.fit.*--allow local-inputs"):
        warnings_with(prepare(), nn.Sequential(nn.BatchNorm1d(5), nn.Linear(5, 9)))


@pytest.mark.parametrize(
    "prepare",
    [
        loans,
        lambda: pd.get_dummies(loans()),
        lambda: pd.get_dummies(loans()).assign(target=1, name=list("abcdefghijkl")),
    ],
)
def test_a_frame_that_no_digest_covers_gets_one_warning(prepare):
    (warning,) = warnings_with(prepare(), nn.Sequential(nn.BatchNorm1d(5), nn.Linear(5, 9)))
    assert all(word in warning for word in ("DataFrame held", "p2pfl.fit(", "same={}"))


@pytest.mark.parametrize(
    ("prepare", "model"),
    [
        (StandardScaler, lambda: nn.Linear(3, 1)),
        (lambda: Normalizer().fit(numbers()), lambda: nn.Linear(3, 1)),
        (lambda: OneHotEncoder(categories=[["a", "b"]]).fit([["a"]]), lambda: nn.Linear(2, 1)),
        (lambda: SimpleImputer(strategy="constant").fit(numbers()), lambda: nn.Linear(3, 1)),
        (paths, lambda: nn.Sequential(nn.Conv2d(3, 3, 1), nn.Linear(3, 2))),
        (paths, lambda: nn.Linear(3, 2)),
        (lambda: pd.DataFrame(numbers()), lambda: nn.Embedding(9, 3)),
        (lambda: pd.DataFrame(numbers()), lambda: nn.Linear(9, 3)),
        (lambda: pd.DataFrame({"tokens": [[1, 2], [3]], "label": [0, 1]}), lambda: nn.Linear(2, 1)),
        (lambda: [PCA(2).fit(numbers()), PCA(3), VarianceThreshold()], lambda: nn.Linear(3, 1)),
        (lambda: CountVectorizer(vocabulary=["yes", "no"]).fit(["yes"]), lambda: nn.Linear(2, 1)),
        (lambda: [Proxy()], lambda: nn.Linear(2, 1)),
    ],
)
def test_other_scripts_get_none(prepare, model):
    assert warnings_with(prepare(), model()) == []


@pytest.mark.parametrize(
    "prepare",
    [
        lambda: PCA(3).fit(numbers(5)),
        lambda: VarianceThreshold().fit(numbers()),
        lambda: SelectFromModel(Ridge().fit(numbers(), range(12)), threshold=0, prefit=True),
        lambda: CountVectorizer().fit(["one two three"]),
    ],
)
def test_features_that_the_script_has_chosen_from_its_rows_stop_it(prepare):
    with pytest.raises(ScriptStopped, match="one written list of features"):
        warnings_with(prepare(), nn.Linear(3, 1))


def encoded_product():
    return make_column_transformer((OneHotEncoder(), ["product"])).fit(loans())


@pytest.mark.parametrize(
    ("prepare", "same_of"),
    [
        (lambda: StandardScaler().fit(numbers()), lambda _: {}),
        (lambda: StandardScaler().fit(numbers() / 7), lambda fitted: {"mean": torch.tensor(fitted.mean_).float()}),
        (lambda: LabelEncoder().fit(["no", "yes"]), lambda fitted: {"labels": {"ill": list(fitted.classes_)}}),
        (encoded_product, lambda fitted: {"columns": fitted.get_feature_names_out()}),
        (lambda: CountVectorizer().fit(["one two three"]), lambda fitted: {"words": fitted.vocabulary_}),
        (lambda: CountVectorizer().fit(["one two three"]), lambda fitted: {"words": fitted.get_feature_names_out()}),
    ],
)
def test_same_excuses_a_transformer_if_it_is_empty_or_has_its_values(prepare, same_of):
    fitted = prepare()
    assert warnings_with(None, nn.Linear(3, 1), same=same_of(fitted)) == []


def test_other_values_in_same_do_not():
    scaler = StandardScaler().fit(loans()[["income", "debt"]])
    with pytest.raises(ScriptStopped, match="StandardScaler"):
        warnings_with(scaler, nn.Linear(2, 1), same={"columns": ["income", "debt"], "rows": 12})


def test_beside_a_secure_sum_it_may_hold_the_totals_and_only_warns(monkeypatch):
    monkeypatch.setattr(joined, "has_totals", lambda _: True)
    (warning,) = warnings_with(StandardScaler().fit(numbers()), nn.Linear(3, 1))
    assert "its own StandardScaler" in warning


@pytest.fixture
def pooled(monkeypatch):
    fitted = make_pipeline(SimpleImputer(), StandardScaler()).fit(numbers())
    monkeypatch.setattr(joined, "fitted_for", lambda _: [fitted, ["no", "yes"]])
    return fitted


def test_what_holds_the_results_of_fit_or_union_may_stay(pooled):
    held = [copy.deepcopy(pooled), pd.DataFrame(numbers()), LabelEncoder().fit(["no", "yes"])]
    assert warnings_with(held, nn.Linear(3, 1)) == []


@pytest.mark.parametrize(
    "prepare",
    [
        lambda: LabelEncoder().fit(["maybe"]),
        lambda: VarianceThreshold().fit(numbers()),
        lambda: StandardScaler().fit(numbers() / 7),
    ],
)
def test_beside_fit_a_local_transformer_still_stops(pooled, prepare):
    local = prepare()
    with pytest.raises(ScriptStopped, match=f"its own {type(local).__name__}"):
        warnings_with(local, nn.Linear(3, 1))


def test_a_model_of_arrays_has_its_inputs_first():
    peer = StandIn(nn.ParameterDict({"kernel": torch.zeros(3, 9)}), 1)
    (warning,) = warnings_with(pd.DataFrame(numbers()), {"kernel": np.zeros((3, 9), np.float32)}, peer)
    assert "DataFrame held" in warning


def test_another_shape_is_blamed_on_a_missing_category():
    with pytest.raises(InvalidConfig, match=r"\[1, 4\], the charter's \[1, 5\].* category .* missing .*p2pfl.fit"):
        warnings_with(None, nn.Linear(4, 1), StandIn(nn.Linear(5, 1), 1))


def test_a_table_of_users_with_another_shape_is_advised_to_stay_personal():
    own, agreed = (nn.ModuleDict({"user": nn.Embedding(rows, 2)}) for rows in (90, 80))
    with pytest.raises(InvalidConfig, match=r'user.weight has 90 rows here, and 80 in the job.*personal=\["user"\]'):
        warnings_with(None, own, StandIn(agreed, 1))


def test_a_table_that_the_script_deletes_later_is_freed():
    table = np.zeros(3)
    freed = weakref.ref(table)
    names = [name for name, _ in held_objects()]
    del table
    assert "table" in names
    assert freed() is None


def test_the_scripts_own_locals_are_left_whole():
    rate = 0.1
    settings = locals()
    list(held_objects())
    assert settings["rate"] == rate


def test_an_encoder_may_number_the_users_of_a_personal_table_only():
    model = nn.ModuleDict({"user": nn.Embedding(100, 2), "item": nn.Embedding(40, 2)})
    personal = {"algorithm": "partial-sharing", "options": {"personal": ["user"]}}
    user_encoder = LabelEncoder().fit(range(30))
    with StandIn(model, 1).as_peer(**personal):
        p2pfl.join("bank", model).close()
        item_encoder = copy.deepcopy(user_encoder)  # noqa: F841 - the script holds it
        with pytest.raises(ScriptStopped, match="item_encoder"):
            p2pfl.join("bank", model)


def hints_of_trial(folder, *prepares, has_sites=True):
    """Let federated copies that hold these transformers join, as a trial does. Return the job's digests."""
    (folder / JOB_FILE).touch()
    model, records = nn.Linear(3, 1), []
    for index, prepare in enumerate(prepares):
        role = Role(str(folder), "federated", index, 3, None, 0, 0, f"site-{index}" if has_sites else "")
        role.folder.mkdir()
        held = prepare()  # noqa: F841 - the script holds it
        with StandIn(model, 1).as_peer() as peer, mock.patch.dict(os.environ, role.environment()):
            look_at_variables(weights_of(model, []), peer.terms().charter, [], None, [], has_totals=False)
        last_event = (role.folder / EVENTS_FILE).read_text().splitlines()[-1]
        records.append(SimpleNamespace(names=json.loads(last_event)["digests"]))
        write_hints(folder, hints := HintTerms(names=common_names(records)))
    return hints


def binarizer(classes=10):
    return LabelBinarizer().fit(range(classes))


def test_a_transformer_that_is_equal_at_all_sites_is_excused_in_their_job_too(tmp_path):
    hints = hints_of_trial(tmp_path, binarizer, binarizer, binarizer)
    assert list(hints.names) == ["sklearn.held"]
    with StandIn(model := nn.Linear(3, 1), 1).as_peer(hints=hints):
        held = binarizer()
        p2pfl.join("bank", model).close()
        held = binarizer(9)  # noqa: F841 - the script holds it
        with pytest.raises(ScriptStopped, match=r"never feeds the model.*--allow local-inputs is right"):
            p2pfl.join("bank", model)


@pytest.mark.parametrize(
    ("first", "other"),
    [
        (binarizer, lambda: binarizer(9)),
        (binarizer, lambda: None),
        (lambda: None, binarizer),
        (lambda: KNNImputer().fit(numbers()), lambda: KNNImputer().fit(numbers() + 1)),
        (
            lambda: [binarizer(), StandardScaler().fit(numbers())],
            lambda: [binarizer(), StandardScaler().fit(-numbers())],
        ),
    ],
)
def test_one_that_differs_at_a_site_stops_the_trial_and_gets_no_digest(tmp_path, first, other):
    with pytest.raises(ScriptStopped, match="in the variable held"):
        hints_of_trial(tmp_path, first, other)
    p2pfl.allow("local-inputs")
    (tmp_path / "again").mkdir()
    with pytest.warns(p2pfl.ScriptWarning):
        assert not hints_of_trial(tmp_path / "again", first, other).names


def test_under_dp_no_digest_excuses_a_transformer(tmp_path):
    hints = hints_of_trial(tmp_path, binarizer, binarizer, binarizer)
    charter = SimpleNamespace(hints=hints, privacy=object(), is_private_script=True)
    held = binarizer()  # noqa: F841 - the script holds it
    with pytest.raises(ScriptStopped, match="voids epsilon"):
        look_at_variables(weights_of(nn.Linear(3, 1), []), charter, (), None, [], has_totals=False)


def test_copies_that_have_loaded_the_same_rows_excuse_nothing(tmp_path):
    with pytest.raises(ScriptStopped, match="LabelBinarizer"):
        hints_of_trial(tmp_path, binarizer, binarizer, has_sites=False)
