"""What studies keep from the members: in their answers, and in the totals on the way there."""

import numpy as np
import pandas as pd
import pytest

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig, OutOfTurn
from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import SumRequest
from p2pfl.studies import HIDDEN, NoAnswer
from p2pfl.studies.disclosure import merged_groups
from p2pfl.studies.overlap import closest, digest_of, sketch_of
from p2pfl.studies.rehearsal import rehearsal_members, run_together
from tests.studies.samples import JUDGES, people
from tests.studies.tables import answer_of, members_of, shares, totals_of


@pytest.mark.parametrize("members", [1, 2, 3, 7])
def test_a_cell_is_small_if_any_member_would_see_few_rows_of_others(members):
    counts = np.random.default_rng(members).geometric(0.5 if members > 3 else 0.25, (members, 300)) - 1
    others = counts.sum(0) - counts * (members > 1)
    found = run_together(
        [
            small_cells(member, own)
            for member, own in zip(rehearsal_members("abcdefg"[:members], 5), counts, strict=True)
        ]
    )
    assert all((each == ((others > 0) & (others < 5)).any(0)).all() for each in found)
    assert 0 < found[0].sum() < 300


def test_a_study_that_branches_on_its_own_rows_fails_in_a_rehearsal():
    with pytest.raises(OutOfTurn, match="branched"):
        run_together([(each for each in [SumRequest("sum", np.zeros(size))]) for size in (1, 2)])


def test_a_crosstab_hides_all_cells_of_a_small_level_and_has_no_margins():
    answer = answer_of(studies.Crosstab(columns=["job", "y"]), JUDGES)
    assert answer["counts"].rows[2] == ["judge", HIDDEN, HIDDEN]
    assert len(answer["counts"].rows) == 4
    assert answer["test"]["df"] == [2]
    assert not any(
        (total == 2).any()
        for label, total in totals_of(studies.Crosstab(columns=["job", "y"]), shares(JUDGES))
        if label == "counts"
    )


def test_a_total_does_not_give_a_hidden_level_away():
    answer = answer_of(studies.Describe(columns=["job"]), JUDGES)
    assert [count == HIDDEN for count in answer["levels"]["count"]] == [False, False, True, True]


def test_the_whole_is_not_shown_beside_a_hidden_group_or_cell():
    answer = answer_of(studies.Describe(columns=["age"], by="job"), JUDGES)
    assert answer["numbers"]["group"] == ["job = baker", "job = clerk", "job = nurse"]
    answer = answer_of(studies.Describe(columns=["age", "job"], by="y"), JUDGES)
    assert "all" in answer["numbers"]["group"]
    assert "all" not in answer["levels"]["group"]


@pytest.mark.parametrize(
    "study",
    [
        studies.Describe(columns=["age"], quantiles=[0.001, 0.1, 0.5, 0.999]),
        studies.Evaluate(score="age", target="y"),
    ],
)
def test_neither_a_quantile_nor_its_search_depends_on_a_members_extremes(study):
    seen = [totals_of(study, shares(people(age={0: -far, 1: far}))) for far in (500, 1e9)]
    searches = [[total.tolist() for label, total in each if label == "ranks"] for each in seen]
    assert searches[0] == searches[1]
    if study.kind == "describe":
        assert [cell == HIDDEN for cell in answer_of(study, people())["numbers"].rows[0][-4:]] == [
            True,
            False,
            False,
            True,
        ]


@pytest.mark.parametrize("usual", [0, 1, 7])
def test_the_mean_of_a_column_in_which_few_rows_differ_is_hidden(usual):
    table = people().assign(ill=usual + 3.0 * (np.arange(400) == 9))
    assert answer_of(studies.Describe(columns=["ill"]), table)["numbers"]["mean"] == [HIDDEN]
    for study in (
        studies.Regression("age ~ ill"),
        studies.Regression("ill ~ age"),
        studies.Correlation(columns=["age", "ill"]),
    ):
        with pytest.raises(NoAnswer, match="too few rows differ from the others in ill"):
            answer_of(study, table)
        assert "means" not in dict(totals_of(study, shares(table)))


@pytest.mark.parametrize(
    "study",
    [
        studies.Describe(columns=["job", "fee"], by="y"),
        studies.Crosstab(columns=["job", "old"], by="y"),
        studies.Regression("age ~ job", by="y"),
    ],
    ids=lambda study: study.kind,
)
def test_no_verdict_shows_the_group_of_the_few_rows_with_a_rare_value(study):
    table = JUDGES.assign(old=1 * (JUDGES.age > 50), fee=JUDGES.age.where(JUDGES.job == "judge"))
    moved = table.assign(y=table.y.where(table.job != "judge", 0))
    first, second = ([label for label, _ in totals_of(study, shares(each))] for each in (table, moved))
    assert first == second  # The labels hold the verdicts.
    assert any("judge" in line for line in answer_of(study, table).lines())


def test_a_model_names_a_rare_level_or_joins_it_with_the_reference():
    with pytest.raises(NoAnswer, match=r"too few rows have job\[judge\]; .* --merge-rare"):
        answer_of(studies.Regression("age ~ job"), JUDGES)
    merged = answer_of(studies.Regression("age ~ job * y", merge_rare=True), JUDGES)
    wanted = answer_of(studies.Regression("age ~ job * y"), JUDGES.replace("judge", "baker"))
    assert merged["coefficients"]["estimate"] == pytest.approx(wanted["coefficients"]["estimate"])
    assert "job[baker] is the reference, with the rare job[judge]." in merged.notes


def test_a_small_cell_of_an_interaction_is_refused_also_if_it_is_the_reference():
    table = people()
    table.loc[table.index[table.job == "baker"][2:], "y"] = 1
    table.loc[table.index[table.job == "baker"][:2], "y"] = 0
    with pytest.raises(NoAnswer, match=r"too few rows have job\[baker\]:y\[0\]"):
        answer_of(studies.Regression("age ~ job * C(y)"), table)


def test_columns_that_together_single_out_a_row_are_refused():
    table = people().assign(again=lambda each: each.age + (each.index == 7))
    with pytest.raises(NoAnswer, match="a single row decides the estimate of again"):
        answer_of(studies.Regression("income ~ age + again"), table)


def test_a_model_needs_three_rows_of_others_for_each_column():
    with pytest.raises(NoAnswer, match="too few rows for 6 columns"):
        answer_of(studies.Regression("y ~ age * income + age^2 + age^3"), [people(21).iloc[at::3] for at in range(3)])


def test_bins_join_by_their_rows_before_any_label_is_tested():
    def tested(classes):
        own = [np.array([[9, 9], classes if place == 0 else [0, 0], [9, 9]]) for place in range(3)]
        seen = []
        running = [merged_groups(member, [each]) for member, each in zip(rehearsal_members("abc", 5), own, strict=True)]
        run_together(running, lambda label, _: seen.append(label))
        return seen

    assert tested([2, 0]) == tested([0, 2])  # The labels hold the verdicts.


def test_no_bin_band_or_interval_is_small():
    table = people(600)
    bins = answer_of(studies.InformationValue(target="y", columns=["age", "job"], cuts={"age": [20, 21, 50]}), JUDGES)[
        "bins"
    ]
    bands = answer_of(studies.Evaluate(score="p", target="y"), table.assign(p=table.age / 100))["calibration"]
    for each in (bins, bands):
        assert min(*each["events"], *np.subtract(each["rows"], each["events"])) >= 5
    assert min(answer_of(studies.Survival(time="age", event="y"), table)["curves"]["events"]) >= 5


def test_two_members_need_open_sums_and_get_no_detailed_study():
    with pytest.raises(InvalidConfig, match="--open-sums"):
        answer_of(studies.Describe(columns=["age"]), people(), 2)
    with pytest.raises(InvalidConfig, match="at least 4 members"):
        answer_of(studies.Describe(columns=["age"], colluders=2), people(), 3)
    assert answer_of(studies.Describe(columns=["age"], open_sums=True), people(), 2)["numbers"]["count"] == [400]
    with pytest.raises(InvalidConfig, match="shows small cells, so it needs at least 3 members"):
        answer_of(studies.Survival(time="age", event="y", every_event=True, open_sums=True), people(), 2)


def own_rows(study, table):
    (rows,) = members_of(study, [table]).values()
    return study.prepare(rows).rows


@pytest.mark.parametrize(
    ("study", "table", "distance"),
    [
        (studies.Describe(columns=["age"]), people().sample(frac=1), 0),
        (studies.Describe(columns=["age"], where="age < 50"), people(), 0),
        (studies.Describe(columns=["age"], where="age < 99"), people(age={5: 100}), 1),
        (studies.Describe(columns=["income"], where="age < 99"), people(age={5: 100}), 1),
        (studies.Regression("age ~ income"), people(income={5: np.nan, 6: np.nan}), 2),
        (studies.Describe(columns=["age"]), pd.concat([people(), people(3)]), 3),
        (studies.Describe(columns=["age"]), people(age={5: 100}), 1),
        (studies.Describe(columns=["age"], where="age > 0"), people().query("job == 'baker'").iloc[1:], 1),
    ],
)
def test_studies_whose_rows_differ_by_few_are_found(study, table, distance):
    first = sketch_of(own_rows(studies.Describe(columns=["age"], by="job"), people()), "job")
    assert closest(first, sketch_of(own_rows(study, table), ""), 5, is_same_table=True) == distance


TRIAL = pd.DataFrame({"arm": ["a"] * 100 + ["b"] * 102, "y": [0, 1] * 101})


def trial_with(arms):
    table = TRIAL.copy()
    table.loc[[*arms], "arm"] = [*arms.values()]
    return table


@pytest.mark.parametrize(
    ("table", "distance"),
    [
        (TRIAL, 0),
        (TRIAL.iloc[1:], 1),
        (trial_with({0: "b", 101: "a"}), 1),
        (trial_with({0: "b"}).replace({"a": "drug", "b": "placebo"}), 1),
        (trial_with({100: "a", 102: "a"}).replace({"a": "b", "b": "a"}), 1),
    ],
    ids=["unchanged", "one has left", "two have changed arms", "renamed", "names exchanged"],
)
def test_the_arms_of_a_trial_are_not_taken_for_nearly_the_same_rows(table, distance):
    study = studies.Describe(columns=["y"], by="arm")
    first, second = (sketch_of(own_rows(study, each), "arm") for each in (TRIAL, table))
    assert closest(first, second, 5, is_same_table=True) == distance


def test_a_repeat_may_list_its_levels_differently():
    both = [studies.Describe(columns=["y"], by="arm", levels={"arm": [*arms]}) for arms in ("ab", "cba")]
    first, second = (sketch_of(own_rows(study, TRIAL), "arm") for study in both)
    assert closest(first, second, 5, is_same_table=True) == 0


def test_a_repeat_still_compares_each_group_with_all_rows():
    sketch = sketch_of(own_rows(studies.Describe(columns=["y"], by="arm"), TRIAL.iloc[:102]), "arm")
    assert closest(sketch, sketch, 5, is_same_table=True) == 2


def test_a_flag_that_is_turned_around_at_the_median_shows_the_middle_row():
    study = studies.Describe(columns=["y"], by="flag")
    y = np.arange(201)
    tables = [pd.DataFrame({"y": y, "flag": np.where(flag, "yes", "no")}) for flag in (y > 100, y < 100)]
    first, second = (sketch_of(own_rows(study, each), "flag") for each in tables)
    assert closest(first, second, 5, is_same_table=True) == 1


def test_groups_of_two_columns_are_compared_although_their_counts_are_the_same():
    table = TRIAL.assign(ward=["a"] * 102 + ["b"] * 100, year=2020)
    first, second = (
        sketch_of(own_rows(studies.Describe(columns=["y", "year"], by=by), table), by) for by in ("arm", "ward")
    )
    assert closest(first, second, 5, is_same_table=True) == 2


def test_a_log_rank_test_that_would_show_few_events_is_said_to_be_hidden():
    table = people().assign(arm=["a", "b"] * 200)
    table.loc[(table.arm == "b"), "y"] = [1] + [0] * 199
    answer = answer_of(studies.Survival(time="age", event="y", by="arm"), table)
    assert "The test is hidden: it would give a hidden cell away." in answer.notes
    assert "The test" not in " ".join(answer_of(studies.Survival(time="age", event="y"), table).notes)


def test_the_digest_of_rows_sees_each_cell_but_no_order():
    study = studies.Describe(columns=["age", "job"])
    digests = [
        digest_of(own_rows(study, each)) for each in (people(), people().sample(frac=1), people(age={5: 1}), JUDGES)
    ]
    assert len(set(digests)) == 3
    assert digests[0] == digests[1]


def test_the_size_of_a_group_does_not_give_its_hidden_cell_away():
    table = people(800).assign(old=lambda each: 1 * (each.age > 50))
    table.loc[table.index[(table.y == 1) & (table.job == "baker") & (table.old == 1)][2:], "old"] = 0
    study = studies.Crosstab(columns=["job", "old"], by="y")
    assert HIDDEN in answer_of(study, table)["counts-2"]["1"]
    assert not any((total == table.y.sum()).any() for _, total in totals_of(study, shares(table)))


@pytest.mark.parametrize(
    "study",
    [
        studies.Describe(columns=["ill", "dose"], by="y"),
        studies.Compare(columns=["ill", "dose", "fee", "age"], by="y"),
        studies.InformationValue(target="old", columns=["ill", "fee", "income"], by="y", bins=2),
        studies.Regression("age ~ ill", by="y"),
        studies.Correlation(columns=["age", "income", "dose"], by="y"),
        studies.Survival(time="age", event="ill", by="y"),
    ],
    ids=lambda study: study.kind,
)
def test_no_verdict_shows_the_group_of_the_few_rows_with_a_rare_number(study):
    table = JUDGES.assign(ill=1 * (JUDGES.job == "judge"), fee=JUDGES.age.where(JUDGES.job == "judge"))
    table = table.assign(dose=7 + table.ill, old=1 * (table.age > 50))
    # The judges' values go to two rows of the other group.
    order, others = np.arange(400), table.index[table.y == 0][[0, -1]]
    order[[3, 399, *others]] = [*others, 3, 399]
    moved = table.assign(**{name: table[name].to_numpy()[order] for name in ("ill", "dose", "fee")})
    first, second = ([label for label, _ in totals_of(study, shares(each))] for each in (table, moved))
    assert first == second


def test_the_auc_does_not_show_the_label_of_a_row_with_a_rare_score():
    table = people().assign(grade=np.r_[3, np.arange(399) % 3])
    one, other = table.index[table.grade == 2][:2]
    found = []
    for labels in ([1, 0], [0, 1]):
        table.loc[[0, one], "y"] = labels
        found.append(answer_of(studies.Evaluate(score="grade", target="y"), table)["metrics"]["AUC"])
    assert found[0] == found[1]
    with pytest.raises(NoAnswer, match="too few rows differ"):
        answer_of(studies.Evaluate(score="grade", target="y"), table.assign(grade=1 * (table.index == other)))


@pytest.mark.parametrize(
    ("study", "words"),
    [
        (studies.Regression("y ~ income + offset(far)", family="poisson"), "single row outweighs .* far"),
        (studies.Regression("y ~ income + offset(low)", family="logistic"), "single row outweighs .* low"),
        (
            studies.Regression("age ~ income + offset(low)", family="gamma"),
            "too few rows differ from the others in age",
        ),
        (studies.Regression("age ~ y + offset(rich)"), "single row decides .* its age"),
        (studies.Regression("ill ~ y + offset(age)"), "too few rows differ from the others in ill"),
        (studies.Cox("age + y ~ income + offset(far)"), "single row outweighs .* far"),
        (studies.Regression("age ~ income + offset(ill)"), "too few rows differ from the others in ill"),
        (studies.Regression("rich ~ age + job"), "single row decides the estimates, by its rich"),
    ],
)
def test_neither_an_offset_nor_an_outcome_singles_out_a_row(study, words):
    table = people().assign(ill=lambda each: 1.0 * (each.index == 9))
    table = table.assign(far=table.age / 10 + 30 * table.ill, low=20 + table.age / 10 - 24 * table.ill)
    table = table.assign(rich=table.income + 5e6 * table.ill)
    with pytest.raises(NoAnswer, match=words):
        answer_of(study, table)
    assert "newton" not in dict(totals_of(study, shares(table)))


@pytest.mark.parametrize("terms", ["C(dose) + cut(dose, 15):age", "C(dose) + log(dose):age", "C(dose) + offset(dose)"])
def test_a_category_is_not_also_a_number_in_a_formula(terms):
    with pytest.raises(InvalidConfig, match="'dose' is a category"):
        answer_of(studies.Regression(f"income ~ {terms}"), people().assign(dose=10 + np.arange(400) % 3 * 10))


def test_a_tiny_exposure_with_a_tiny_amount_stops_no_gamma_regression():
    table = people().assign(years=np.r_[1e-4, np.linspace(0.5, 2, 399)])
    study = studies.Regression("paid ~ age + offset(log(years))", family="gamma")
    found = answer_of(study, table.assign(paid=table.income * table.years))["coefficients"]["estimate"]
    expected = answer_of(studies.Regression("income ~ age", family="gamma"), table)["coefficients"]["estimate"]
    assert found == pytest.approx(expected, rel=1e-6)


def test_a_count_that_is_only_0_or_1_at_some_members_is_not_taken_for_rare():
    parts = [each.assign(late=1 * (np.arange(len(each)) % 4 == 0)) for each in shares(people(), 3)]
    parts[0]["late"] = np.r_[1, 2, 1, np.zeros(len(parts[0]) - 3)]
    assert answer_of(studies.Regression("age ~ late"), parts)["fit"]["rows"] == [400]
