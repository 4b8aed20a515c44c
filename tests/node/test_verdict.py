"""The verdict on terms. Each setting is harmless, or has a value here at which it prints WEAKER."""

import re
import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest
from pydantic import BaseModel

from p2pfl.commands.text.charter import describe_charter
from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.settings import merged, settings_from
from p2pfl.core.verdict import Verdict
from p2pfl.node.charter.default_steps import STEPS_MAX
from p2pfl.node.jobs.kind import Job, Kind, kind_named, kind_names
from p2pfl.node.jobs.training.verdict import TABLE_TRAINING, judge_training
from p2pfl.studies.catalog import STUDIES, study_of
from p2pfl.studies.study import Study
from p2pfl.studies.verdict import judge_study
from p2pfl.tables import draft
from p2pfl.vertical.terms import VerticalTerms
from p2pfl.vertical.verdict import judge_vertical
from p2pfl.web.language import chinese, reword
from tests.node.verdict_terms import BOUNDED, EXAMPLES, NOISY_SUMS, PLAIN, SAFE, SIXTEEN, WEIGHTED, outside

HARMLESS = {
    "hints": "names updates.length updates.steps updates.parameters",  # A job with DP has none.
    # The accountant covers them, and without noise the verdict is the worst one already.
    "privacy": "noise survivors",
    "privacy.examples": "noise clip rate",
    "training": "algorithm options clip_norm patience monitor monitor_mode share_moments",
    # It excludes noise, and a policy must list its hash.
    "training.algorithm_file": "sha256 vectors outer in_own_loop",
    # They exclude noise, and the six lines list them.
    "shared": "every totals statistics.shape statistics.type",
    "shared.metrics": "kind thresholds states.shape states.type",
    "model": "file sha256 parameters averaged constant base inputs",
    "averaging": "edges stars topology_seed weights samples_max clip bits change_clip random_parts parts defense "
    "halved bounds combine_groups tolerance settle_rounds "
    "last_sum join",  # See `test_join_terms.py` for WEAKER lines.
    # The six lines name foreign code, and a policy must list its hash.
    "task": "source",
    # They translate a row, and never refuse it.
    "task.table": "scaling",
    "task.table.target": "column classes low high outside notation missing_codes currency mean deviation",
    "task.table.columns": "kind low high outside mean deviation values other missing notation missing_codes currency",
    # Only a person approves a script, and reads them. `test_series.py` has the WEAKER line of a series.
    "": "parameters series.number series.size",
    "script": "sha256",  # The verdict's reason names it.
    # A member sends the same, however long it waits or whatever it pays.
    # `test_lost_protections.py` has what `training = 0` turns off.
    "deadlines": "start round heartbeat silence absent training",
    "contributions": "fee fees price min_rows",
}
IMPLIED = {
    "averaging.topology": ["averaging.last_sum"],
    "privacy.epsilon": ["averaging.trained_only"],
    "privacy.delta": ["averaging.trained_only"],
}

BOUNDED_IN_STUDIES = {
    "min_rows": ({"kind": "describe", "min_rows": 4}, 3),
    "epsilon": ({"kind": "describe", "epsilon": 8.01}, 3),
    "open_sums": ({"kind": "describe", "open_sums": True}, 2),
    "colluders": ({"kind": "describe", "open_sums": True, "colluders": 2}, 3),
    "meta.show_members": ({"kind": "meta", "formula": "y ~ x", "show_members": True}, 9),
    "meta.formula": ({"kind": "meta", "formula": "y ~ x"}, 4),
    "mixed.member_clusters": ({"kind": "mixed", "formula": "y ~ x", "member_clusters": True}, 9),
    "regression.member_intercepts": ({"kind": "regression", "formula": "y ~ x", "member_intercepts": True}, 3),
}
"""For a setting of all studies: terms just outside its range, and the number of members."""
SHOWING_PEOPLE = {
    "regression.family": {"kind": "regression", "formula": "y ~ x", "family": "negative-binomial"},
    "regression.formula": {"kind": "regression", "formula": "y ~ a * x"},
    "regression.robust": {"kind": "regression", "formula": "y ~ a + b", "robust": True},
    "regression.weights": {"kind": "regression", "formula": "y ~ a", "weights": "w"},
    "regression.cluster": {"kind": "regression", "formula": "y ~ a", "cluster": "person"},
    "cox.formula": {"kind": "cox", "formula": "days + died ~ a + x"},
    "cox.weights": {"kind": "cox", "formula": "days + died ~ a", "weights": "w"},
    "cox.cluster": {"kind": "cox", "formula": "days + died ~ a", "cluster": "person"},
    "scorecard.columns": {"kind": "scorecard", "target": "default", "columns": ["a", "b"]},
    "survival.start": {"kind": "survival", "time": "days", "event": "died", "start": "entry"},
    "mixed.formula": {"kind": "mixed", "formula": "y ~ x + (1 | ward)"},
    "survival.every_event": {"kind": "survival", "time": "days", "event": "died", "every_event": True},
    "evaluate.model": {"kind": "evaluate", "model": "model.json", "target": "default"},
}
HARMLESS_IN_STUDIES = {
    # They select rows, so a policy must list them word for word; those of complete, among its columns.
    "": "where by levels propensity complete",
    # The rules for small cells hold for any value.
    "describe": "columns quantiles weights",
    "balance": "columns weights",
    "crosstab": "columns",
    "compare": "columns",
    "correlation": "columns",
    "regression": "positive merge_rare contrasts",
    "survival": "time event positive times competing weights",
    "cox": "positive merge_rare contrasts ties robust zph",
    "meta": "family positive pool method",
    "mixed": "positive merge_rare contrasts method",
    "iv": "target positive columns bins cuts not_monotone",
    "scorecard": "target positive bins cuts not_monotone min_iv points odds pdo",
    "evaluate": "score target positive higher_is_safer all_rows columns",
    # The verdict is the worst one for any value.
    "trees": "target predicts columns trees depth rate bins leaf_rows l2 weights increasing decreasing patience "
    "held_out",
}

VERTICAL = {"action": "train", "holder": "bank", "most_ids": 100, "target": "default"}
BOUNDED_IN_VERTICAL = {
    "model": {"model": "trees"},  # As release 0.2 has proposed them.
    "tags": {"tags": "transfers"},
    "steps": {"steps": 5},
    "waive_label_limits": {"waive_label_limits": True},
    "key_bits": {"scheme": "paillier", "key_bits": 2048},
}
HARMLESS_IN_VERTICAL = (
    "action holder most_ids id_parts keep target scheme trees depth rate held_out seed lookups patience"
    " person positive weights held_out_from id_rules monotone points odds pdo partner_reasons needs_p2pfl_0_3"
    " partner_columns"
)
"""The verdict is the worst one for any value, and the six lines name what matters."""


def settings_of(model, prefix=""):
    """Yield the dotted key of each setting that is not a table of settings."""
    for name, field in model.model_fields.items():
        tables = [*tables_in(field.annotation)]
        if not tables:
            yield f"{prefix}{name}"
        for table in tables:
            yield from settings_of(table, f"{prefix}{name}.")


def tables_in(annotation):
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for argument in get_args(annotation):
        yield from tables_in(argument)


def keys_in(tables):
    return {f"{table}.{key}".lstrip(".") for table, keys in tables.items() for key in keys.split()}


def summary_of(charter):
    return kind_named("training").summary(Job("0" * 64, "training", charter, "a", 3, None, Path("JOB")))


def assert_translated(judgment):
    for text in (judgment.headline, judgment.reason, *(each.consequence for each in judgment.weaker)):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text)), "add this clause to zh.toml"


def test_every_setting_of_a_training_is_classified():
    settings = {*settings_of(Charter)} - {*settings_of(BaseCharter)}  # the rest is the consortium's
    assert settings == keys_in(HARMLESS) | BOUNDED.keys() - {"privacy", "contributions"}


def test_every_setting_of_a_study_is_classified():
    own = {f"{kind}.{key}" for kind, study in STUDIES.items() for key in study.model_fields.keys() - Study.model_fields}
    classified = keys_in(HARMLESS_IN_STUDIES) | BOUNDED_IN_STUDIES.keys() | SHOWING_PEOPLE.keys()
    assert own | Study.model_fields.keys() == classified


def test_every_setting_of_a_vertical_job_is_classified():
    assert {*settings_of(VerticalTerms)} == {*HARMLESS_IN_VERTICAL.split(), *BOUNDED_IN_VERTICAL}


def test_every_kind_of_job_has_a_judge_of_its_own():
    assert all(type(kind_named(name)).judge is not Kind.judge for name in kind_names())


@pytest.mark.parametrize("terms", [SAFE, NOISY_SUMS, WEIGHTED, SIXTEEN])
def test_safe_terms_are_bounded_and_lose_no_guard(terms):
    judgment = judge_training(Charter.model_validate(terms))
    assert (judgment.verdict, judgment.weaker) == (Verdict.BOUNDED, ())
    assert_translated(judgment)


@pytest.mark.parametrize("setting", BOUNDED)
def test_a_setting_just_outside_its_range_is_weaker_wherever_terms_are_shown(setting):
    before = judge_training(Charter.model_validate(BOUNDED[setting][0]))
    charter = outside(setting)
    judgment = judge_training(charter)
    implied = IMPLIED.get(setting, [])
    assert [each.setting for each in judgment.weaker if each not in before.weaker] == [setting, *implied]
    assert any(line.startswith("WEAKER") and f"({setting})" in line for line in describe_charter(charter))
    assert setting in summary_of(charter).others_learn.partition("WEAKER")[2]
    assert_translated(judgment)


@pytest.mark.parametrize("setting", ["averaging.alpha_min", "averaging.weight_classes"])
def test_a_setting_that_the_user_never_typed_is_traced_to_its_origin(setting):
    (line,) = (line for line in describe_charter(outside(setting)) if f"({setting})" in line)
    assert "weaker than" in line
    assert "--weighted" in line


@pytest.mark.parametrize(
    "setting", ["privacy", "privacy.epsilon", "privacy.examples.epsilon", "privacy.examples.delta", "task.sha256"]
)
def test_without_a_bound_nothing_says_no_rows(setting):
    charter = outside(setting)
    assert judge_training(charter).verdict is Verdict.PEOPLE
    assert "no rows" not in summary_of(charter).sends
    assert "some rows, which they can reconstruct" in summary_of(charter).others_learn


def test_the_exact_number_of_rows_voids_the_bound_of_a_table_whose_rows_the_proposer_selects():
    counted = {"privacy": {"examples": EXAMPLES | {"rate": None, "samples_min": 2000}}}
    for terms in (PLAIN, NOISY_SUMS):
        assert judge_training(Charter.model_validate(merged(terms, counted))).verdict is Verdict.PEOPLE
    own = judge_training(Charter.model_validate(merged(PLAIN, counted | {"task": {"source": "own.py:Task"}})))
    assert "whether any one of your rows was used" in own.reason, "other values in a row would count twice"
    assert_translated(own)


def test_under_noise_the_proposer_may_choose_the_model_and_the_batch():
    chosen = settings_from(["training.batch_size=1", "training.local_steps=1", "task.table.hidden=[512]"])
    assert not judge_training(Charter.model_validate(merged(SAFE, chosen | {"model": {"seed": None}}))).weaker


def test_the_bound_of_foreign_code_says_what_it_rests_on():
    charter = Charter.model_validate(merged(SAFE, {"task": {"source": "own.py:Task"}}))
    assert "as far as the task's code is honest" in judge_training(charter).reason
    assert_translated(judge_training(charter))


@pytest.mark.parametrize("setting", ["privacy.epsilon", "training.window"])
def test_terms_that_do_not_bound_a_row_claim_no_bound(setting):
    assert judge_training(outside(setting)).verdict is Verdict.PEOPLE


@pytest.mark.parametrize("terms", [SAFE, NOISY_SUMS])
def test_a_bound_names_the_proposers_draft_as_an_exception(terms):
    assert "proposer has drafted from its own table" in judge_training(Charter.model_validate(terms)).reason


def test_noise_in_sums_says_so_if_a_row_can_end_the_training():
    assert "fails" not in judge_training(Charter.model_validate(NOISY_SUMS)).reason
    own = judge_training(Charter.model_validate(merged(NOISY_SUMS, {"task": {"source": "own.py:Task"}})))
    assert "whether your training fails" in own.reason
    assert_translated(own)


def test_with_several_groups_the_six_lines_promise_only_a_cohort():
    assert "over your cohort of 3 or more" in summary_of(Charter.model_validate(SIXTEEN)).others_learn
    assert "only if" not in summary_of(outside("averaging.regroup")).others_learn


def test_the_usual_settings_of_a_table_are_those_that_are_drafted():
    assert (TABLE_TRAINING.local_steps, TABLE_TRAINING.batch_size) == (draft.STEPS, draft.BATCH)
    assert TABLE_TRAINING.steps_max == STEPS_MAX


@pytest.mark.parametrize(("terms", "members"), BOUNDED_IN_STUDIES.values())
def test_a_study_just_outside_a_range_is_weaker(terms, members):
    usual = judge_study(study_of({"kind": "describe"}), 3)
    assert (usual.verdict, usual.weaker) == (Verdict.TOTALS, ())
    judgment = judge_study(study_of(terms), members)
    assert len(judgment.weaker) == 1
    assert_translated(judgment)


@pytest.mark.parametrize(("colluders", "words"), [(1, "one of them cheats"), (3, "3 of them cheat")])
def test_the_verdict_on_a_noisy_study_says_how_many_may_cheat(colluders, words):
    judgment = judge_study(study_of({"kind": "describe", "epsilon": 1, "colluders": colluders}), 5)
    assert judgment.verdict is Verdict.BOUNDED
    assert words in judgment.reason
    assert_translated(judgment)


@pytest.mark.parametrize(
    "terms", [*SHOWING_PEOPLE.values(), {"kind": "trees", "target": "default"}, {"kind": "describe", "min_rows": 1}]
)
def test_a_study_with_small_cells_can_show_single_people(terms):
    judgment = judge_study(study_of(terms), 3)
    assert judgment.verdict is Verdict.PEOPLE
    assert_translated(judgment)


@pytest.mark.parametrize(
    ("model", "option"),
    [
        ({"kind": "regression", "formula": "y ~ a + b", "family": "logistic"}, {"robust": True}),
        ({"kind": "regression", "formula": "y ~ a + b"}, {"family": "gamma"}),
        ({"kind": "regression", "formula": "y ~ a + b"}, {"family": "negative-binomial"}),
        ({"kind": "regression", "formula": "y ~ a + b"}, {"family": "ordinal"}),
        ({"kind": "cox", "formula": "Surv(t, y) ~ a + b"}, {"robust": True}),
        ({"kind": "cox", "formula": "Surv(t, y) ~ a + b"}, {"weights": "w"}),
    ],
)
def test_the_verdict_names_the_outcome_where_residuals_show_it(model, option):
    assert "outcome" not in judge_study(study_of(model), 3).reason
    judgment = judge_study(study_of(model | option), 3)
    assert "the person's outcome" in judgment.reason
    assert_translated(judgment)


@pytest.mark.parametrize("action", ["count", "match", "value", "train", "transfer"])
def test_every_vertical_job_can_show_single_people(action):
    target = "default" if action in ("value", "train", "transfer") else None
    judgment = judge_vertical(VerticalTerms(**VERTICAL | {"action": action, "target": target}))
    assert (judgment.verdict, judgment.weaker) == (Verdict.PEOPLE, ())
    assert_translated(judgment)


def test_vertical_trees_on_shares_are_not_weaker():
    assert not judge_vertical(VerticalTerms(**VERTICAL, model="trees", needs_p2pfl_0_3=True)).weaker


@pytest.mark.parametrize("setting", BOUNDED_IN_VERTICAL)
def test_a_vertical_job_just_outside_a_range_is_weaker(setting):
    judgment = judge_vertical(VerticalTerms(**VERTICAL | BOUNDED_IN_VERTICAL[setting]))
    assert [each.setting for each in judgment.weaker] == [f"vertical.{setting}"]
    assert_translated(judgment)


@pytest.mark.long
def test_judging_loads_no_torch():
    code = (
        "import sys; from p2pfl.core.charter import Charter; from p2pfl.node.jobs.kind import *; "
        "kinds = [kind_named(name) for name in kind_names()]; "
        f"kind_named('training').judge(Charter(**{PLAIN}), 3); "
        "sys.exit('torch' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("bounds", "clip_norm", "is_said"), [("agreed", 0.0, True), ("agreed", 1.0, False), ("measured", 0.0, False)]
)
def test_the_approval_says_if_no_norm_bound_is_set(bounds, clip_norm, is_said):
    terms = merged(PLAIN, {"averaging": {"bounds": bounds}, "training": {"clip_norm": clip_norm}})
    assert ("no norm bound is set" in summary_of(Charter.model_validate(terms)).code) == is_said


@pytest.mark.parametrize(("seconds", "is_said"), [(None, True), (7200.0, False)])
def test_the_approval_says_if_rounds_do_not_wait_for_slow_members(seconds, is_said):
    members = summary_of(Charter.model_validate(merged(PLAIN, {"deadlines": {"training": seconds}}))).members
    assert ("fall out of rounds" in members) == is_said
    assert "fall out" not in reword("zh", members)


@pytest.mark.parametrize("setting", BOUNDED)
def test_each_fact_has_a_label_of_its_own(setting):
    facts = kind_named("training").facts(Job("0" * 64, "training", outside(setting), "a", 3, None, Path("JOB")))
    labels = [fact.label.capitalize() for fact in facts]
    assert len(set(labels)) == len(labels) > 4
    assert set(labels) - {"Noise"} <= chinese()["page"].keys()
    assert not any("WEAKER" in fact.text for fact in facts)
