"""The rules of all vertical models: who is held out, what the limits count, the start, weights, and the interval."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.special import expit
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss, r2_score, roc_auc_score

from p2pfl.core.errors import InvalidConfig, Malformed, RoundFailed
from p2pfl.crypto.suite import suite
from p2pfl.vertical import label_limits, trees
from p2pfl.vertical.evaluation.interval import gain_interval
from p2pfl.vertical.evaluation.metrics import metrics_of
from p2pfl.vertical.inputs import inputs_of
from p2pfl.vertical.joint_trees import members as joint_trees
from p2pfl.vertical.label_limits import rarer_count
from p2pfl.vertical.linear import regression
from p2pfl.vertical.models import joint_margins
from p2pfl.vertical.rehearsal import run_scripts, sides_of
from p2pfl.vertical.rows.ids import joined
from p2pfl.vertical.rows.persons import persons_of, with_person
from p2pfl.vertical.rows.sample import sample_of
from p2pfl.vertical.summary import lines
from tests.living import Living, make_consortium
from tests.vertical.members import made_up, matched, people_of, play, run, terms_of, write_csv
from tests.vertical.regressions import follow, margins_of, train

BY_DATE = {"held_out_from": "month=2024-07-01"}


def by_month(people, months):
    """Give each person a row for each month, under an id of the month and the person."""
    row_ids = [joined([f"m{month}", each.decode()]) for each in people.ids for month in range(months)]
    ids, places = np.unique(row_ids, return_inverse=True)
    y = None if people.y is None else people.y.repeat(months)
    written = {"month": ["m0"], "customer": ["person"]}
    return replace(people, ids=ids.tolist(), id_of_row=places, x=people.x.repeat(months, 1), y=y, written=written)


def panel(people, months=3, widths=(1, 2)):
    return {name: by_month(each, months) for name, each in made_up(people, widths).items()}


def everybody(people, terms):
    return sample_of(people, np.arange(len(people.ids)), terms)


def test_the_person_is_the_column_with_most_values_unless_it_is_chosen():
    bank, terms = panel(20)["bank"], terms_of(id_parts=2)
    assert with_person(terms, bank, ()).person == (2,)
    assert with_person(terms, bank, ("customer", "Month")).person == (1, 2)
    assert with_person(terms_of("match", id_parts=2), bank, ()).person is None
    with pytest.raises(InvalidConfig, match="--person region: is no column of the id"):
        with_person(terms, bank, ("region",))


def test_a_date_is_not_taken_for_the_person():
    bank = replace(panel(2, months=5)["bank"], written={"day": ["2024-01-31"], "customer": ["person"]})
    assert with_person(terms_of(id_parts=2), bank, ()).person == (2,)


def test_a_member_is_told_if_its_held_out_rows_repeat_rows_in_training():
    members = panel(60)  # The job does not say that three ids are one person.
    members["bank"].x[:] = members["bank"].x > 0  # Such rows are equal by chance.
    found = run(terms_of(model="regression"), members)
    assert "held-out rows equal a row in training" in found["shop"].report.notes[0]
    assert "equal a row" not in " ".join(found["bank"].report.notes)


def test_colons_and_digits_in_an_id_do_not_mix_up_its_columns():
    ids = [joined(parts) for parts in (["1:a", "2:ü"], ["1", "2:ü"], ["1:a", "2"])]
    persons, person_of_id = persons_of(ids, terms_of(id_parts=2, person=(2,)))
    assert (persons, person_of_id.tolist()) == (["2:ü".encode(), b"2"], [0, 0, 1])


def test_a_person_is_held_out_with_all_its_rows_and_counts_once():
    terms = terms_of(id_parts=2, person=(2,))
    report = run(terms, panel(150))["bank"].report
    once = everybody(made_up(150)["bank"], terms_of())
    assert (report.common, report.people, report.held_out) == (450, 150, once.ids - once.training_ids)
    assert report.sums["shop"] <= once.training_ids // 20
    assert report.lines()[0] == "450 ids of 150 people are common to all members"
    assert "a person is named by customer" in report.notes[0]
    sample = everybody(panel(150)["bank"], terms)
    assert not {*sample.person_of_id[: sample.training_ids]} & {*sample.person_of_id[sample.training_ids :]}
    with pytest.raises(RoundFailed, match="only 40 people are common to all, and a model needs 100"):
        run(terms, panel(40))


def test_bins_and_leverage_count_persons():
    person = np.arange(200).repeat(12)
    x = np.array([person < 20, person < 50], float)
    assert [each.column for each in inputs_of(x, [0, 0], 50, 16, person)] == [1]
    assert [each.column for each in inputs_of(x, [2, 2], 50, None, person)] == [1]
    inputs = np.random.default_rng(0).normal(size=(2, 200)).astype(np.float32)
    inputs[0, 7] = 60
    whitened = label_limits.whitened(inputs[:, person], person, matched(terms_of(), made_up(100))["shop"][0])
    assert (whitened.left_out, {*person[~whitened.matrix.any(0)]}) == (1, {7})


def test_by_date_early_rows_train_and_late_rows_measure_other_people():
    numbers = np.r_[0:200, 100:300]  # The second hundred has an early and a late row.
    is_late = np.arange(400) >= 200
    bank = replace(people_of(numbers, np.c_[numbers, is_late], numbers % 2), is_late=is_late)
    sample = everybody(bank, terms_of(**BY_DATE))
    (trained, was_late), (measured, is_late) = sample.x[:, sample.training], sample.x[:, sample.held_out]
    assert not was_late.any()
    assert is_late.all()
    assert sorted([*trained, *measured]) == list(range(300))
    assert 110 < len(measured) < 130


def test_by_date_the_partner_follows_the_label_holder():
    members = panel(200, months=2)
    members["bank"] = replace(members["bank"], is_late=np.arange(400) % 2 == 1)
    terms = terms_of(model="regression", id_parts=2, person=(2,), **BY_DATE)
    report = run(terms, members)["bank"].report
    # Both months are equal, so the figures are those of one row for each person.
    plain = run(terms_of(model="regression"), made_up(200, (1, 2)))["bank"].report
    assert (report.held_out, report.together) == (plain.held_out, pytest.approx(plain.together, abs=1e-3))
    assert "who is in training and who is newer" in lines(terms, 2)[2]


@pytest.mark.parametrize(
    ("roles", "error", "message"),
    [([0] * 10 + [1] * 140, RoundFailed, "shop: only 10 people are in training"), ([7] * 150, Malformed, "no role")],
)
def test_by_date_a_partner_checks_who_is_in_training(roles, error, message):
    members = made_up(150)
    members["bank"] = replace(members["bank"], is_late=np.arange(150) >= 120)
    with pytest.raises(error, match=message):
        run(terms_of(**BY_DATE), members, change=lambda _, data: bytes(roles) if len(data) == 150 else data)


@pytest.mark.parametrize(
    ("y", "weights", "count"),
    [
        ([1] * 40 + [0] * 960, [1] * 1000, 40),
        ([0] * 40 + [1] * 960, [1] * 1000, 40),
        ([2] + [1] * 40 + [0] * 959, [1] * 1000, 40),
        ([3000, 4000] * 15 + [500] * 970, [1] * 1000, 29),
        ([1e9, *range(999)], [1] * 1000, 1),
        ([1] * 40 + [0] * 960, [1000] + [1] * 999, 1),
    ],
)
def test_one_count_serves_every_kind_of_target(y, weights, count):
    assert rarer_count(np.array(y, float), np.array(weights, float), np.arange(1000)) == count


def test_many_rows_of_few_people_do_not_make_their_label_the_usual_one():
    person = np.r_[np.arange(10).repeat(100), 10:300]
    assert rarer_count((person < 10) * 1.0, np.ones(len(person)), person) == 10


def test_a_number_that_is_mostly_zero_allows_few_sums_and_one_extreme_value_none():
    members = made_up(600, (1, 3), is_number=True)
    members["bank"].y[20:] = 0
    found, _ = train(members)
    assert found["bank"].sums["shop"] <= 10
    assert "make up the target's spread, so shop uses coarser bins" in found["bank"].notes[0]
    members["bank"].y[first_in_training(members)] = 1e9
    with pytest.raises(RoundFailed, match=r"allow 0 sums .*cap the target's extreme values"):
        train(members)


def test_one_huge_weight_allows_no_sum_also_with_the_usual_label():
    members = made_up(400, (1, 3), shift=-1)
    weights = np.ones(400)
    members["bank"].y[first_in_training(members)], weights[first_in_training(members)] = 0, 1e6
    members["bank"] = replace(members["bank"], weights=weights)
    with pytest.raises(RoundFailed, match=r"allow 0 sums .*make the weights more even"):
        train(members)


def first_in_training(members):
    return everybody(members["bank"], terms_of()).places[0]


@pytest.mark.parametrize("model", ["scorecard", "regression"])
def test_a_partner_with_more_inputs_than_sums_condenses_them_and_both_are_told(model):
    rng = np.random.default_rng(0)
    risk = rng.normal(size=400)
    y = rng.random(400) < expit(2 * risk)
    members = {
        "bank": people_of(range(400), None, y),
        "shop": people_of(range(400), risk[:, None] + rng.normal(size=(400, 30))),
    }
    found, samples = train(members, model=model)
    bank = samples["bank"]
    assert found["shop"].sums == bank.training_ids // 20
    assert roc_auc_score(bank.y[bank.held_out], margins_of(found, samples)) > 0.75
    assert all("principal components" in found[name].notes[-1] for name in members)


@pytest.mark.parametrize("holder_has_it", [True, False])
def test_a_regression_learns_from_a_missing_number(holder_has_it):
    rng = np.random.default_rng(0)
    y = rng.random(500) < 0.3
    telling, other = rng.normal(size=(2, 500, 1))
    telling[y & (rng.random(500) < 0.9)] = np.nan
    ours, theirs = (telling, other) if holder_has_it else (other, telling)
    members = {"bank": people_of(range(500), ours, y), "shop": people_of(range(500), theirs)}
    found, samples = train(members, model="regression")
    assert roc_auc_score(samples["bank"].y[samples["bank"].held_out], margins_of(found, samples)) > 0.9


def test_few_missing_numbers_get_no_input():
    x = np.r_[[np.nan] * 49, np.arange(200.0)][None]
    assert [each.kind for each in inputs_of(x, [0], 1, None)] == ["value"]


@pytest.mark.parametrize(
    ("keys", "common"),
    [
        ({"model": "regression"}, 200),
        ({"model": "regression"}, 800),
        ({}, 200),
        pytest.param({"model": "trees", "trees": 15}, 200, marks=pytest.mark.long),
    ],
)
def test_few_common_people_do_not_undo_what_the_label_holder_has_learned(keys, common):
    rng = np.random.default_rng(0)
    x, z = rng.normal(size=(6000, 20)), rng.normal(size=(6000, 1))
    y = rng.random(6000) < expit(0.35 * x.sum(1) + 0.3 * z[:, 0])
    terms, names = terms_of(**keys), [f"x{place}" for place in range(20)]
    sides = sides_of(terms, ["shop"], suite("aes"))
    bank, shop = people_of(range(3000), x[:3000], y[:3000]), everybody(people_of(range(common), z[:common]), terms)
    all_rows, common_rows = everybody(bank, terms), sample_of(bank, np.arange(common), terms)
    if terms.has_trees:
        alone = play({"bank": trees.train_alone(sides["bank"], all_rows, names)})["bank"]
        lead = joint_trees.lead(sides["bank"], common_rows, names, alone, all_rows.training_ids)
        found = play({"bank": lead, "shop": joint_trees.follow(sides["shop"], shop, consents=True)})
        given = np.array([each.of(z[3000:].T) for each in found["shop"].questions]).reshape(-1, 3000)
    else:
        alone = play({"bank": regression.train_alone(sides["bank"], all_rows)})["bank"]
        lead = regression.lead(sides["bank"], common_rows, alone, all_rows.training_ids)
        found = play({"bank": lead, "shop": follow(sides["shop"], shop)})
        given = found["shop"].score.of(z[3000:].T)[None]
    together = joint_margins(found["bank"].model, x[3000:].T, [given])
    assert roc_auc_score(y[3000:], together) > roc_auc_score(y[3000:], alone.of(x[3000:].T)) - 0.015


def test_a_weighted_regression_is_that_of_scikit_learn():
    members = made_up(600, (2, 3))
    members["bank"] = replace(members["bank"], weights=np.where(members["bank"].y == 1, 1.0, 9.0))
    found, samples = train(members, model="regression")
    bank, x = samples["bank"], np.concatenate([each.x for each in samples.values()]).T
    x = (x - x[bank.training].mean(0)) / x[bank.training].std(0)
    pooled = LogisticRegression(tol=1e-8).fit(x[bank.training], bank.y[bank.training], bank.weights[bank.training])
    expected = pooled.decision_function(x[bank.held_out])
    assert np.abs(margins_of(found, samples) - expected).max() < 0.05 * expected.std()


def test_weighted_trees_predict_the_weighted_share_and_count_progress_from_zero():
    bank = made_up(600, (2, 1))["bank"]
    bank = replace(bank, weights=np.where(bank.y == 1, 1.0, 9.0))
    side, sample = matched(terms_of(model="trees", trees=10), {"bank": bank})["bank"]
    assert next(step for step in steps_of(trees.train_alone(side, sample, ["a", "b"])) if step.text).done == 0
    model = run_scripts({"bank": trees.train_alone(side, sample, ["a", "b"])})["bank"]
    shares = [np.average(each, weights=sample.weights) for each in (expit(model.of(sample.x)), sample.y)]
    assert shares[0] == pytest.approx(shares[1], abs=0.015)


def steps_of(script):
    """Yield the steps of a script that only works."""
    results = None
    while True:
        step = script.send(results)
        yield step
        results = [task() for task in step.tasks]


def test_weighted_metrics_agree_with_scikit_learn():
    rng = np.random.default_rng(0)
    y, p, weights = (rng.random(200) < 0.3) * 1.0, rng.integers(1, 9, 200) / 10, rng.random(200)
    metrics = metrics_of(y, p, True, weights)
    expected = roc_auc_score(y, p, sample_weight=weights), log_loss(y, p, sample_weight=weights)
    assert (metrics["auc"], metrics["log_loss"]) == pytest.approx(expected)
    assert metrics_of(y, p, False, weights)["r2"] == pytest.approx(r2_score(y, p, sample_weight=weights))


def interval_of(y, together, without, rows_of_a_person=1):
    person = np.arange(len(y)).repeat(rows_of_a_person)
    sample = replace(
        everybody(made_up(100)["bank"], terms_of()),
        y=y[person] * 1.0,
        weights=np.ones(len(person)),
        id_of_row=np.arange(len(person)),
        person_of_id=person,
        training_ids=0,
    )
    return gain_interval(sample, together[person], without[person], seed=0)


def test_the_interval_is_that_of_persons_and_not_of_rows():
    rng = np.random.default_rng(0)
    y, (together, without) = rng.random(200) < 0.3, rng.random((2, 200))
    low, high = interval_of(y, together, without)
    assert interval_of(y, together, without, rows_of_a_person=12) == pytest.approx((low, high))
    # Each AUC of random scores has the variance (n + 1) / (12 n0 n1), by Mann and Whitney.
    assert (high - low) / 2 == pytest.approx(2 * np.sqrt(2 * 201 / (12 * y.sum() * (~y).sum())), rel=0.15)
    assert interval_of(np.arange(200) == 0, together, without) is None


@pytest.mark.long
@pytest.mark.parametrize("share", [0.03, 0.3])
def test_the_interval_holds_the_true_gain_in_nineteen_of_twenty_samples(share):
    rng = np.random.default_rng(0)
    true_gain = 0.7602 - 0.6382  # The AUCs of normal scores whose classes are 1 and 0.5 deviations apart.
    holds = []
    for _ in range(200):
        y, (shared, own) = rng.random(200) < share, rng.normal(size=(2, 200))
        if interval := interval_of(y, y + 0.7 * shared + 0.51**0.5 * own, 0.5 * y + shared):
            holds.append(interval[0] <= true_gain <= interval[1])
    assert 0.91 <= np.mean(holds) <= 0.99


def test_the_report_says_if_a_gain_may_be_chance():
    members = made_up(200, (1, 1, 1))
    members["shop"].x[:] += 4 * members["bank"].y
    members["telco"].x[:] = np.random.default_rng(5).normal(size=200)
    report = run(terms_of(model="regression"), members)["bank"].report
    assert report.added_interval["shop"][0] > 0 > report.added_interval["telco"][0]
    assert "AUC (95 % interval: +0." in "\n".join(report.lines())
    assert [note for note in report.notes if "includes 0" in note] == [
        "the interval includes 0, so these people do not show that telco adds anything"
    ]


def test_trees_warn_if_partners_have_many_columns_for_few_labels():
    report = run(terms_of(model="trees", trees=1, depth=1), made_up(200, (1, 12), shift=-7))["bank"].report
    assert any("they can guess who these are from the cuts" in note for note in report.notes)


def members_with_months(folder):
    """A bank and a shop with two months of 400 customers. The shop's column tells who is bad."""
    rng = np.random.default_rng(0)
    risk = rng.normal(size=800)
    ids = {"month": ["2024-03", "2024-09"] * 400, "customer": [f"c{row // 2}" for row in range(800)]}
    label = np.where(rng.random(800) < expit(3 * risk), "bad", "good")
    tables = {"bank": {**ids, "y": label, "w": rng.integers(1, 4, 800)}, "shop": {**ids, "late": risk.round(2)}}
    living = Living(make_consortium(folder, ("bank", "shop")))
    for name, columns in tables.items():
        living.add_dataset(name, "people", write_csv(folder / f"{name}.csv", columns))
    return living


JOB = {"kind": "vertical", "action": "train", "target": "y", "positive": "bad", "weights": "w", **BY_DATE}


def test_a_proposal_fixes_the_person_for_all_members(tmp_path):
    bank = members_with_months(tmp_path)["bank"]
    job = bank.propose(JOB, dataset="people", options={"id": ["month", "customer"]})
    assert job.terms().charter.vertical.person == (2,)
    assert bank.propose(like=job.id).terms().charter.vertical == job.terms().charter.vertical


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*scores for each person")
def test_real_peers_validate_out_of_time_and_score_the_chosen_class(tmp_path):
    with members_with_months(tmp_path) as living:
        job = living.start()["bank"].propose(JOB, dataset="people", options={"id": ["month", "customer"]})
        result = living.finish(living.approve(job, "shop", dataset="people", id=["month", "customer"])).result()
        assert (result.report.people, result.model.classes) == (400, ("good", "bad"))
        assert result.report.added_interval["shop"][0] > 0.2
        assert result.predict_one({"month": "2024-09", "customer": "c7"}).model == "together"


def test_the_sums_do_not_single_out_a_person_with_a_large_weight():
    rng = np.random.default_rng(0)
    y = rng.random(2000) < 0.2
    members = {"bank": people_of(range(2000), y=y), "shop": people_of(range(2000), rng.normal(size=(2000, 50)))}
    terms = terms_of(model="regression", steps=1, weights="w")
    in_training = everybody(members["bank"], terms)
    heavy = int(in_training.y.argmax())
    weights = np.ones(2000)
    weights[in_training.places[heavy]] = 30
    members["bank"] = replace(members["bank"], weights=weights)

    # The partner's first score is its best linear estimate of each person's residual.
    sent = run(terms, members).sent["shop", "bank"]
    (estimates,) = (np.frombuffer(data, "<f8") for data in sent if len(data) == 8 * in_training.training_ids)
    assert abs(estimates[heavy]) < 0.8 * np.abs(estimates).max()
