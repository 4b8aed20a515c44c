"""`p2pfl.fit` and transformers in `secure_sum`, as a script calls them in a trial and at a member."""

import numpy as np
import pytest
from sklearn.preprocessing import LabelEncoder, OneHotEncoder, StandardScaler
from torch import nn

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE
from tests.script.inputs.processes import first_copy, member_after_trial
from tests.script.inputs.sites import patients

A, B = patients(0), patients(1)


def test_transformers_and_numbers_share_one_sum(tmp_path):
    def script(rows):
        scalers = {name: (StandardScaler(), rows[[name]]) for name in ("age", "weight")}
        return p2pfl.secure_sum({"rows": len(rows), **scalers, "ward": (LabelEncoder(), rows.ward)})

    with member_after_trial(tmp_path, script) as peer:
        total = script(B)
    assert list(total) == ["rows", "age", "weight", "ward"]
    assert (total["rows"], total["age"].n_samples_seen_, len(peer.summed)) == (600, 600, 1)
    assert total["weight"].scale_ == pytest.approx(B.weight.std(ddof=0))


def test_the_transformer_is_fitted_in_place_and_a_repeated_call_sums_nothing(tmp_path):
    def script(rows):
        scaler = StandardScaler()
        assert p2pfl.fit(scaler, rows[["age"]]) is p2pfl.fit(scaler, rows[["age"]]) is scaler

    with member_after_trial(tmp_path, script) as peer:
        script(B)
    assert len(peer.summed) == 1


def test_the_error_for_a_second_sum_shows_the_way(tmp_path):
    with first_copy(tmp_path):
        p2pfl.fit(StandardScaler(), A[["age"]])
        with pytest.raises(InvalidConfig, match=r'sums once.*secure_sum\(\{"inputs": \(transformer, frame\)'):
            p2pfl.fit(StandardScaler(), A[["weight"]])


def test_encoders_are_found_by_their_columns_in_any_order_and_send_nothing(tmp_path):
    def script(rows):
        texts = rows.select_dtypes(exclude="number")
        return {name: list(p2pfl.fit(LabelEncoder(), texts[name]).classes_) for name in texts}

    with member_after_trial(tmp_path, script) as peer:
        assert script(B[B.columns[::-1]][B.ward != "a"]) == {"ward": ["a", "b", "x"], "smokes": [False, True]}
    assert not peer.summed


def test_arrays_of_labels_are_told_apart_by_their_order(tmp_path):
    def script(rows):
        return [list(p2pfl.fit(LabelEncoder(), each.to_numpy()).classes_) for each in (rows.ward, rows.smokes) * 2]

    with member_after_trial(tmp_path, script):
        assert script(B) == [["a", "b", "x"], [False, True]] * 2


def test_nothing_is_sent_if_a_later_transformer_of_the_sum_does_not_fit(tmp_path):
    def script(rows):
        p2pfl.secure_sum({"x": (StandardScaler(), rows[["age"]]), "y": (LabelEncoder(), rows.ward)})

    with member_after_trial(tmp_path, script) as peer, pytest.raises(InvalidConfig, match="'icu'"):
        script(B.assign(ward="icu"))
    assert not peer.summed


def test_another_unit_stops_before_the_sum(tmp_path):
    with member_after_trial(tmp_path, lambda rows: p2pfl.fit(StandardScaler(), rows[["weight"]])) as peer:
        in_grams = B[["weight"]] * 1000
        with pytest.raises(InvalidConfig, match="another unit"):
            p2pfl.fit(StandardScaler(), in_grams)
    assert not peer.summed


def test_a_job_without_a_list_says_how_to_get_one(tmp_path):
    with member_after_trial(tmp_path, lambda _: None), pytest.raises(InvalidConfig, match="--like a trial"):
        p2pfl.fit(LabelEncoder(), B.ward)


def test_a_script_that_has_used_fit_is_not_told_to_use_it(tmp_path):
    with member_after_trial(tmp_path, lambda rows: p2pfl.fit(StandardScaler(), rows[["age"]])):
        scaler = p2pfl.fit(StandardScaler(), B[["age"]])
        with p2pfl.join(model=nn.Linear(scaler.n_features_in_, 1)):
            pass


def test_a_trial_with_dp_takes_only_written_categories(tmp_path):
    with first_copy(tmp_path, is_private=True):
        assert p2pfl.fit(OneHotEncoder(categories=[["x", "b", "a"]]), A[["ward"]]).transform(A[["ward"]]).shape[1] == 3
        with pytest.raises(InvalidConfig, match=r"this job has DP.*'smokes'"):
            p2pfl.fit(LabelEncoder(), A.smokes)
    assert "smokes" not in (tmp_path / INPUTS_FILE).read_text()


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda: p2pfl.fit(A, StandardScaler()), "got a DataFrame"),
        (lambda: p2pfl.secure_sum({"x": StandardScaler()}), "without rows"),
        (lambda: p2pfl.secure_sum(dict.fromkeys("xy", (StandardScaler(), np.eye(9)))), "of another value"),
        (lambda: p2pfl.fit(StandardScaler(), A.age), r"frame\[\[name\]\]"),
    ],
)
def test_a_mistaken_call_is_explained(tmp_path, call, error):
    with first_copy(tmp_path), pytest.raises(InvalidConfig, match=error):
        call()
