"""`p2pfl.union` and the encoders of `p2pfl.fit`: what a member contributes, and what a trial and a job make of it."""

import pickle

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.preprocessing import LabelBinarizer, LabelEncoder, MultiLabelBinarizer, OneHotEncoder, OrdinalEncoder
from torch.utils.data import ConcatDataset, DataLoader, Subset

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE, Inputs, ListedUnion, parse_inputs, verify_public
from p2pfl.script.stops import ScriptStopped
from p2pfl.script.trial.torch_part import part_of
from tests.script.inputs.processes import Folders, first_copy, member_of, surveyed, trial_of_sites

COMPOSED, DECOMPOSED = "caf\xe9", "cafe\N{COMBINING ACUTE ACCENT}"


def column(name="item", /, **rows):
    return pd.Series([value for value, count in rows.items() for _ in range(count)], name=name)


@pytest.mark.parametrize(
    ("values", "own"),
    [
        (column(b=1, a=2), ["a", "b"]),
        (pd.Series([3, None, 1]), [1, 3]),
        (pd.Series([3, None, 1], dtype="Int64"), [1, 3]),
        (torch.tensor([10, 9, 10]), [9, 10]),
        (np.array(["b", "a"]), ["a", "b"]),
    ],
)
def test_outside_a_job_it_returns_the_own_values(values, own):
    assert [(each, type(each)) for each in p2pfl.union(values)] == [(each, type(each)) for each in own]


@pytest.mark.parametrize("values", [[0.5], ["a", 1], {"a"}, "ab", np.eye(2), ["a" * 201], [2**63], [["a"]]])
def test_other_values_than_strings_or_whole_numbers_are_refused(values):
    with pytest.raises(InvalidConfig, match=r"p2pfl\.union"):
        p2pfl.union(values)


def test_a_member_contributes_only_values_of_five_rows():
    assert surveyed(lambda: p2pfl.union(column(tea=9, wine=5, rare=4))) == {"item": ["tea", "wine"]}


def test_where_persons_are_named_a_value_needs_five_of_them():
    rows = pd.DataFrame({"item": column(tea=5, wine=9), "who": [*"abcde", *"aabbccddd"]})
    encoder = OneHotEncoder(handle_unknown="ignore")
    assert surveyed(lambda: p2pfl.union(rows["item"], persons=rows.who))["item"] == ["tea"]
    assert surveyed(lambda: p2pfl.fit(encoder, rows[["item"]], persons=rows.who))["item"] == ["tea"]
    assert surveyed(lambda: p2pfl.fit(make_column_transformer((encoder, ["item"])), rows), "who")["item"] == ["tea"]
    with pytest.raises(InvalidConfig, match=r"add persons=frame\['who'\]"):
        surveyed(lambda: p2pfl.union(rows["item"]), "who")


def test_a_small_site_with_many_codes_contributes_none_unless_it_names_persons(tmp_path):
    codes = column("code", common=30, own=9, **{f"D{number}": 2 for number in range(30)})
    with pytest.raises(ScriptStopped, match=r"39.4 %.*survey would not get.*persons=range\(len\(rows\)\)"):
        surveyed(lambda: p2pfl.union(codes))
    persons, pair = range(len(codes)), (OneHotEncoder(handle_unknown="ignore"), codes.to_frame())
    assert surveyed(lambda: p2pfl.union(codes, persons=persons)) == {"code": ["common", "own"]}
    assert surveyed(lambda: p2pfl.secure_sum({"x": pair}, persons=persons))["code"] == ["common", "own"]
    few = column("code", own=5, **{f"D{number}": 2 for number in range(60)})
    assert surveyed(lambda: p2pfl.union(few)) == {"code": []}
    with first_copy(tmp_path):
        p2pfl.union(column("code", common=9))
    with member_of(tmp_path), pytest.raises(ScriptStopped, match=r"'own'.*give persons="):
        p2pfl.union(codes)


def test_a_short_list_and_a_dataset_s_classes_count_as_written():
    dataset = Folders(*(f"species {number:03}" for number in range(300)))
    lists = surveyed(lambda: (p2pfl.union(["b", "a"]), p2pfl.union(dataset.classes)))
    assert lists == {"union": ["a", "b"], "union #2": dataset.classes}


@pytest.mark.parametrize("kind", [list, np.array, pd.Series])
@pytest.mark.parametrize("call", [p2pfl.union, lambda values: p2pfl.fit(LabelEncoder(), values)])
def test_record_numbers_are_not_contributed(call, kind):
    with pytest.raises(InvalidConfig, match=r"like an id|record numbers"):
        surveyed(lambda: call(kind([f"R{7 * number}" for number in range(300)])))


@pytest.mark.parametrize(
    "call",
    [
        p2pfl.union,
        lambda labels: p2pfl.fit(LabelEncoder(), labels),
        lambda labels: p2pfl.fit(OrdinalEncoder(), labels.to_frame()),
    ],
)
def test_a_rare_value_that_the_script_needs_stops_a_survey(call):
    labels = column("label", no=9, yes=4)
    with pytest.raises(ScriptStopped, match=r"'yes'.*drop these rows.*write the list.*--allow rare-category"):
        surveyed(lambda: call(labels))
    p2pfl.allow("rare-category")
    with pytest.warns(p2pfl.ScriptWarning):
        assert surveyed(lambda: call(labels))["label"] == ["no", "yes"]


def test_allowing_rare_labels_shows_no_other_rare_value():
    p2pfl.allow("rare-category")
    assert surveyed(lambda: p2pfl.union(column(tea=9, rare=1))) == {"item": ["tea"]}


def test_a_survey_s_names_narrow_the_lists():
    def script():
        p2pfl.union(column(tea=9))
        p2pfl.union(pd.Series(range(99), name="note"))

    assert surveyed(script, names=["item", "salary"]) == {"item": ["tea"]}


def test_calls_have_one_list_each_although_their_values_are_equal_at_one_site(tmp_path):
    def script(columns):
        return [p2pfl.union(values) for values in columns]

    sites = {"a": [["no"], ["no"], [1]], "b": [["no"], ["no", "yes"], [1]]}
    listed = trial_of_sites(tmp_path, script, sites)[1]
    assert listed == [["no"], ["no", "yes"], [1]]
    with member_of(tmp_path):
        assert script(sites["b"]) == script(sites["b"]) == listed  # as when a notebook's cell runs again


def test_a_trial_lists_all_sites_values_and_each_baseline_has_its_own(tmp_path):
    sites = {"a": column(tea=200, rare=1), "b": column(tea=2, wine=5), "c": column(ale=7)}
    alone, listed = trial_of_sites(tmp_path, p2pfl.union, sites, further={"item": ["gin"]})
    assert alone == {"a": ["rare", "tea"], "b": ["tea", "wine"], "c": ["ale"]}
    assert listed == ["ale", "gin", "tea", "wine"]
    with member_of(tmp_path) as peer:
        assert p2pfl.union(sites["c"]) == listed
    assert not peer.summed


def test_encoders_get_the_pooled_categories_of_any_type(tmp_path):
    def table(**columns):
        return pd.DataFrame(columns).loc[[0, 1] * 5]

    def transformer():
        encoded = ["ward", "grade", "dose", "smokes"]
        return make_column_transformer((OneHotEncoder(), encoded), (SimpleImputer(add_indicator=True), ["age"]))

    def script(rows):
        return list(p2pfl.fit(transformer(), rows).get_feature_names_out())

    sites = {
        "a": table(ward=["x", "y"], grade=[1, 2], dose=[1.0, 2.0], smokes=[False, False], age=[40.0, 50.0]),
        "b": table(ward=["x", np.nan], grade=[2, 10], dose=[0.5, np.nan], smokes=[True, False], age=[45.0, np.nan]),
    }
    alone, listed = trial_of_sites(tmp_path, script, sites)
    assert listed == list(transformer().fit(pd.concat(sites.values())).get_feature_names_out())
    assert alone == {site: list(transformer().fit(rows).get_feature_names_out()) for site, rows in sites.items()}


def test_a_rare_label_stops_a_trial_unless_another_site_contributes_it(tmp_path):
    def script(labels):
        return list(p2pfl.fit(LabelEncoder(), labels.to_numpy()).classes_)

    sites = {"a": column(no=9, maybe=2), "b": column(no=9, yes=4), "c": column(no=9, maybe=5)}
    with pytest.raises(ScriptStopped, match="at b, fewer than 5 rows have 'yes' in the labels"):
        trial_of_sites(tmp_path, script, sites)
    (tmp_path / "again").mkdir()
    assert trial_of_sites(tmp_path / "again", script, {"a": sites["a"], "c": sites["c"]})[1] == ["maybe", "no"]


@pytest.mark.parametrize("other", [[1, -1], ["Y", "N"]])
def test_labels_with_nothing_in_common_stop_a_trial(tmp_path, other):
    sites = {"a": ["Yes", "No"] * 5, "b": other * 5, "c": ["No"] * 5, "d": other * 5}
    with pytest.raises(InvalidConfig, match=r"nothing in common.*map them"):
        trial_of_sites(tmp_path, lambda labels: p2pfl.fit(LabelEncoder(), labels), sites)


@pytest.mark.parametrize(
    ("listed", "own", "is_continued", "stops"),
    [
        (column(tea=9), column(tea=95, wine=5), False, True),
        (column(tea=9), column(tea=96, wine=5), False, False),
        (column(tea=9), column(tea=10, wine=4), False, False),
        (column(tea=9), column(tea=5, wine=95), True, False),
        (["cat", "dog"], ["cat", "fox"], False, True),
        (column("label", no=9), column("label", no=999, yes=1), False, True),
    ],
)
def test_a_list_that_does_not_fit_a_member_stops_it(tmp_path, listed, own, is_continued, stops):
    with first_copy(tmp_path):
        p2pfl.union(listed)
    expected = pytest.raises(ScriptStopped, match=r"survey.*--allow") if stops else pytest.warns(p2pfl.ScriptWarning)
    with member_of(tmp_path, is_continued=is_continued), expected:
        p2pfl.union(own)


def test_under_dp_only_written_lists_are_united(tmp_path):
    assert trial_of_sites(tmp_path, p2pfl.union, {"a": [1, 2], "b": [2, 5]}, is_private=True)[1] == [1, 2, 5]
    with first_copy(tmp_path, is_private=True), pytest.raises(InvalidConfig, match=r"this job has DP.*'item'"):
        p2pfl.union(column(tea=9))


def test_a_survey_s_result_does_not_count_as_written(tmp_path):
    trial_of_sites(tmp_path, p2pfl.union, {"a": ["cat"], "b": ["cat"]}, further={"union": ["fox"]})
    with pytest.raises(InvalidConfig, match="from a survey"):
        verify_public(parse_inputs((tmp_path / INPUTS_FILE).read_text(), "the list"), "the job")


@pytest.mark.parametrize(
    "made",
    [
        lambda whole: whole,
        lambda whole: Subset(Subset(whole, [3, 2, 0]), torch.tensor([2, 0])),
        lambda whole: part_of(whole, [3, 0]),
        lambda whole: ConcatDataset([whole, Folders("ant", "fox")]),
    ],
    ids=["whole", "subset", "part of a trial", "concatenated"],
)
def test_relabel_gives_each_example_the_number_of_its_class(made):
    classes = ["ant", "cat", "dog", "fox"]
    whole = Folders("cat", "fox")
    dataset = pickle.loads(pickle.dumps(p2pfl.relabel(made(whole), classes)))  # noqa: S301 - as for a loader's workers
    ((names, labels),) = DataLoader(dataset, batch_size=99)
    assert labels.tolist() == [classes.index(name) for name in names] == dataset.targets
    assert (dataset.classes, dataset.class_to_idx["fox"]) == (classes, 3)
    assert (whole.classes, whole[3]) == (["cat", "fox"], ("fox", 1))


def test_a_relabeled_dataset_keeps_its_other_attributes():
    dataset = p2pfl.relabel(Folders("fox"), ["cat", "fox"])
    dataset.transform = str.upper
    assert (dataset[0], dataset.samples[0]) == (("FOX", 1), ("fox", 1))


def test_relabel_stops_for_an_example_whose_class_is_not_listed():
    whole = Folders("cat", "fox")
    assert p2pfl.relabel(Subset(whole, [0, 1]), ["cat"]).targets == [0, 0]
    with pytest.raises(ScriptStopped, match="the classes 'fox', which the list lacks"):
        p2pfl.relabel(whole, ["cat"])
    assert surveyed(lambda: p2pfl.relabel(whole, p2pfl.union(["cat"]))) == {"union": ["cat"]}


def test_a_survey_finds_the_ids_of_a_table_that_the_script_has_dropped_since():
    def load():
        visits = pd.DataFrame({"patient_id": [f"P{7 * number}" for number in range(30)] * 5})
        return p2pfl.union(sorted(set(visits["patient_id"])))

    with pytest.raises(InvalidConfig, match="like an id"):
        surveyed(load)


def test_a_survey_takes_the_many_classes_of_a_dataset_that_the_script_has_dropped_since():
    def load():
        dataset = Folders(*(f"species {number:03}" for number in range(300)))
        p2pfl.union(dataset.classes)

    assert len(surveyed(load)["union"]) == 300


@pytest.mark.parametrize("further", [[], ["other"]])
@pytest.mark.parametrize("count", [3, 120])
def test_a_list_from_a_column_does_not_bring_its_rare_values(count, further):
    codes = column("code", rare=1, **{f"D{number}": 5 for number in range(count)})
    with pytest.raises(ScriptStopped, match=r"'rare'.*--allow rare-category"):
        surveyed(lambda: p2pfl.union([*sorted(set(codes)), *further]))
    p2pfl.allow("rare-category")
    with pytest.warns(p2pfl.ScriptWarning):
        assert "rare" in surveyed(lambda: p2pfl.union([*sorted(set(codes)), *further]))["union"]


def test_in_a_trial_a_listed_value_may_be_rare_if_another_site_contributes_it(tmp_path):
    def script(items):
        return p2pfl.union(sorted(set(items)))

    sites = {"a": column(tea=9, gin=1), "b": column(tea=9, gin=5), "c": column(tea=9, rum=1)}
    with pytest.raises(ScriptStopped, match="at c, fewer than 5 rows have 'rum'"):
        trial_of_sites(tmp_path, script, sites)
    assert not any(b"rum" in each.read_bytes() for each in tmp_path.glob("*.json"))
    (tmp_path / "again").mkdir()
    assert trial_of_sites(tmp_path / "again", script, {"a": sites["a"], "b": sites["b"]})[1] == ["gin", "tea"]


def test_two_tables_with_one_column_s_name_both_contribute(tmp_path):
    def script(tables):
        encoders = [p2pfl.fit(OneHotEncoder(handle_unknown="ignore"), each.to_frame()) for each in tables]
        return list(encoders[0].categories_[0])

    sites = {"a": [column(tea=5), column(gin=5)], "b": [column(ale=5), column(rum=5)]}
    assert surveyed(lambda: script(sites["b"]))["item"] == ["ale", "rum"]
    assert trial_of_sites(tmp_path, script, sites)[1] == ["ale", "gin", "rum", "tea"]


def test_a_baseline_has_the_categories_that_its_own_script_has_written(tmp_path):
    def script(items):
        return list(p2pfl.fit(OneHotEncoder(categories=[p2pfl.union(items)]), items.to_frame()).categories_[0])

    alone, listed = trial_of_sites(tmp_path, script, {"a": column(tea=99, ale=1), "b": column(ale=5, gin=5)})
    assert (alone, listed) == ({"a": ["ale", "tea"], "b": ["ale", "gin"]}, ["ale", "gin", "tea"])


@pytest.mark.parametrize(("own", "other"), [("cat", "Cat"), ("cat", "cat "), ("7", "7.0")])
def test_a_value_that_another_site_spells_otherwise_gets_a_warning(tmp_path, own, other):
    with pytest.warns(p2pfl.ScriptWarning, match="which the model takes for another value") as caught:
        trial_of_sites(tmp_path, p2pfl.union, {"a": [own, "dog"], "b": [other, "dog"]})
    assert ascii(other) in str(caught[0].message)


@pytest.mark.filterwarnings("error")
def test_values_that_a_site_itself_tells_apart_get_no_warning(tmp_path):
    assert trial_of_sites(tmp_path, p2pfl.union, {"a": ["a", "A"], "b": ["A", "b"]})[1] == ["A", "a", "b"]


@pytest.mark.parametrize("binarizer", [LabelBinarizer, MultiLabelBinarizer])
def test_the_refusal_of_a_binarizer_names_union(binarizer):
    with pytest.raises(InvalidConfig, match=r"Binarizer\(.*p2pfl\.union\("):
        surveyed(lambda: p2pfl.fit(binarizer(), column(tea=5)))


def relabeled_folders(classes):
    dataset = Folders(*classes)
    united = p2pfl.union(dataset.classes)
    return united, p2pfl.relabel(dataset, united).targets[::2]


@pytest.mark.parametrize(("first", "second"), [(COMPOSED, DECOMPOSED), (DECOMPOSED, COMPOSED)])
def test_a_class_in_two_forms_of_unicode_is_one(tmp_path, first, second):
    trial_of_sites(tmp_path, relabeled_folders, {"a": [first], "b": ["caff", second]})
    for form in (first, second):
        with member_of(tmp_path):
            assert relabeled_folders([form]) == (["caff", COMPOSED], [1])


def test_a_form_that_all_sites_have_stays(tmp_path):
    assert trial_of_sites(tmp_path, p2pfl.union, {"a": [DECOMPOSED], "b": [DECOMPOSED]})[1] == [DECOMPOSED]


def test_a_stored_list_with_both_forms_keeps_its_two_classes(tmp_path):
    stored = Inputs(format=1, unions=(ListedUnion(name="union", values=(DECOMPOSED, COMPOSED)),))
    (tmp_path / INPUTS_FILE).write_bytes(stored.content())
    for label, form in enumerate((DECOMPOSED, COMPOSED)):
        with member_of(tmp_path), pytest.warns(p2pfl.ScriptWarning, match="takes for another value"):
            assert relabeled_folders([form]) == ([DECOMPOSED, COMPOSED], [label])


def test_a_script_finds_its_own_texts_in_the_union(tmp_path):
    sites = {"a": column(**{COMPOSED: 5, "tea": 5}), "b": column(**{DECOMPOSED: 5})}
    assert trial_of_sites(tmp_path, p2pfl.union, sites)[1] == [COMPOSED, "tea"]
    with member_of(tmp_path):
        assert p2pfl.union(sites["b"]) == [DECOMPOSED, "tea"]


@pytest.mark.parametrize(
    ("script", "own"),
    [
        (p2pfl.union, {DECOMPOSED: 5, COMPOSED: 5}),
        (lambda rows: p2pfl.union(rows.replace("tea", "caff")), {DECOMPOSED: 5}),
        (lambda rows: p2pfl.fit(OneHotEncoder(handle_unknown="ignore"), rows.to_frame()), {DECOMPOSED: 1, "tea": 999}),
    ],
    ids=["both forms", "another order", "encoder"],
)
def test_a_script_that_would_miss_its_form_is_stopped(tmp_path, script, own):
    with first_copy(tmp_path):
        script(column(**{COMPOSED: 5, "tea": 5}))
    with member_of(tmp_path), pytest.raises(ScriptStopped, match=r"another form of Unicode.*normalize"):
        script(column(**own))
