"""A scenario says all that a proposed training can, and becomes one."""

import pandas as pd
import pytest

from p2pfl import cli
from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.lab.settings.charter_terms import NOT_SIMULATED, charter_of, draft_terms
from p2pfl.lab.settings.dotted import get, put
from p2pfl.lab.settings.explain import tables
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_files import load
from p2pfl.lab.settings.simnet_limits import verify_dense
from p2pfl.lab.setup import Setup
from p2pfl.lab.simulate import simulate
from p2pfl.lab.sweep import points
from p2pfl.learning.vector import initial
from p2pfl.node.disk.charter_file import load_charter
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.homes import TASK

SECTIONS = {"training", "averaging", "privacy", "deadlines"}
DP_SGD = {"privacy.examples.epsilon": 3.0}
WEIGHTED = {"averaging.weights": "samples", "averaging.samples_max": 500}
MEMBER_DP = {"privacy.epsilon": 9.0, "training.clip_norm": 1.0, "averaging.masks": "on"}
TERMS = [
    {"training.algorithm": "fedprox", "training.options": {"mu": 0.5}, "training.learning_rate": 0.3},
    {"training.rounds": 7, "training.local_steps": 3, "training.steps_max": 9, "training.batch_size": 5},
    {"training.window": 2.0, "training.patience": 4},
    {"averaging.topology": "edges", "averaging.edges": [["a", "b"], ["b", "c"], ["c", "d"]]},
    {"averaging.topology": "random-regular", "averaging.topology_seed": 3, "peers": 6},
    {"averaging.tolerance": 1e-3, "averaging.settle_rounds": 7},
    {"averaging.stars": "whole", "averaging.topology": "exponential", "averaging.masks": "on"},
    {"averaging.last_sum": True, "averaging.join": True, "averaging.topology": "ring", "averaging.masks": "on"},
    {"averaging.regroup": "never", "averaging.group_size": 6, "averaging.colluders": 0, "averaging.audit": "off"},
    {**WEIGHTED, "averaging.weight_classes": 2, "averaging.alpha_min": 0.1},
    {"averaging.masks": "on", "averaging.clip": 8.0, "averaging.bits": 16, "averaging.change_clip": 0.25},
    {"averaging.halved": True, "averaging.masks": "on", "averaging.trained_only": True},
    {"averaging.parts": 2, "averaging.protection": 4, "averaging.bounds": "agreed"},
    {"averaging.random_parts": 2, "averaging.combine_groups": True},
    {**MEMBER_DP, "privacy.noise": 7.0, "privacy.delta": 1e-6, "privacy.survivors": 4},
    {f"privacy.examples.{key}": value for key, value in {"clip": 2.0, "epsilon": 5.0, "delta": 1e-6}.items()},
    {"privacy.examples.noise": 6.0, "privacy.examples.samples_min": 100},
    {"privacy.examples.rate": 0.1},
    {"deadlines.start": 9.0, "deadlines.round": 8.0, "deadlines.heartbeat": 1.0, "deadlines.silence": 3.0},
    {"deadlines.absent": 70.0, "deadlines.training": 80.0, "deadlines.reconnect": 30.0},
]
"""Each term of a charter that is simulated, with a value that is not its default."""


def scenario(*changes):
    values = {"peers": 4, "data": {"task": "breast-cancer", "partition": "iid"}, "evaluation": {"times": 2}}
    for change in changes:
        for key, value in change.items():
            values = put(values, key, value)
    return validate(Scenario, values, "test")


def terms_of(kind, prefix=""):
    """Yield the dotted keys of a table, down to those that are listed as not simulated."""
    for name in kind.model_fields:
        if name in tables(kind) and prefix + name not in NOT_SIMULATED:
            yield from terms_of(tables(kind)[name], f"{prefix}{name}.")
        else:
            yield prefix + name


def test_each_term_of_a_charter_is_simulated_or_listed_with_its_reason():
    """For a new term: let simnet follow it, and add it to `TERMS`; or add it to `NOT_SIMULATED`."""
    tried = {key for change in TERMS for key in change} - {"peers"}
    assert set(terms_of(Charter)) == tried | set(NOT_SIMULATED)
    assert not tried & set(NOT_SIMULATED)


@pytest.mark.parametrize("change", TERMS, ids=lambda change: next(iter(change)))
def test_a_term_reaches_the_charter_that_simulated_peers_run(change):
    asked = scenario(change, {"engine": "simnet"})
    assert validate(Scenario, asked.settings(), "stored").settings() == asked.settings()
    charter = charter_of(asked, parameters=10, steps=1, seed=0).model_dump(mode="json")
    assert {key: get(charter, key) if key != "peers" else len(charter["members"]) for key in change} == change


@pytest.mark.parametrize(
    "change",
    [
        DP_SGD, WEIGHTED, {"training.patience": 2}, {"deadlines.round": 5.0}, {"averaging.bounds": "measured"},
        {"faults.loss": 0.1}, {**MEMBER_DP, "averaging.topology": "ring"},
        {"averaging.topology": "ring", "averaging.masks": "on", "training.algorithm": "diloco"},
    ],
)  # fmt: skip
def test_a_scenario_that_needs_simnet_runs_there_unless_an_engine_is_chosen(change):
    assert scenario(change).engine == "simnet"
    with pytest.raises(InvalidConfig, match=f'{next(iter(change)).split(".")[0]}.*set engine to "simnet"'):
        verify_dense(scenario(change, {"engine": "dense"}))


def test_each_run_of_a_sweep_has_its_own_engine_and_noise():
    plain, private = points(scenario({"sweep": {"privacy": [{}, {"examples": {}}]}}))
    assert [(run.engine, run.training.batch_size) for run in (plain, private)] == [("dense", 32), ("simnet", 1024)]
    short, long = points(scenario(DP_SGD, {"sweep": {"training.local_steps": [1, 4]}}))
    assert (short.training.steps_max, long.training.steps_max) == (1, 4)
    assert charter_of(short, 10, 1, 0).privacy.examples.noise < charter_of(long, 10, 1, 0).privacy.examples.noise


def test_a_scenario_refuses_the_monitor_of_scripts():
    with pytest.raises(InvalidConfig, match="needs a script's shared metrics"):
        scenario({"training.monitor": "loss"})


def test_no_limit_for_training_is_kept():
    assert charter_of(scenario({"deadlines.training": 0.0}), 10, 1, 0).deadlines.training is None


def test_dp_sgd_is_repeatable_and_reports_its_epsilon():
    few = {"peers": 3, "training.rounds": 2}
    run, again, noisier = (simulate(scenario(few, {"privacy.examples.epsilon": each})) for each in (3.0, 3.0, 0.1))
    pd.testing.assert_frame_equal(run.frame, again.frame, check_exact=True)
    assert run.frame["loss"].iloc[-1] != noisier.frame["loss"].iloc[-1]
    assert run.summary["epsilon"] == {"example": pytest.approx(3.0, abs=0.05)}


def test_a_run_ends_with_an_evaluation_when_its_budget_is_spent():
    run = simulate(scenario(DP_SGD, {"peers": 3, "privacy.examples.noise": 1.5}))
    (seed,) = run.summary["seeds"]
    assert seed["outcome"] == "stopped"
    assert 0 < seed["rounds"] == run.evaluated["round"].max() < 10
    assert 2.0 < run.summary["epsilon"]["example"] <= 3.0


def test_member_level_noise_reports_the_epsilon_of_the_rounds_that_ran():
    stopped = {"stopping": {"metric": "loss", "patience": 1, "improvement": 9.0}, "evaluation.times": 7}
    whole, early = (simulate(scenario(MEMBER_DP, {"training.rounds": 6}, each)) for each in ({}, stopped))
    assert early.summary["epsilon"]["member"] < 5 < whole.summary["epsilon"]["member"] == pytest.approx(9, rel=0.01)


def test_patience_ends_a_run_at_its_best_model():
    overfitting = {"peers": 3, "training.learning_rate": 30.0, "training.batch_size": 4, "training.rounds": 40}
    run = simulate(scenario(overfitting, {"training.patience": 1, "evaluation.times": 41}))
    assert run.summary["seeds"][0]["outcome"] == "stopped"
    assert len(run.frame) < 20
    assert (run.frame["working"] == 3).all()
    assert run.frame["loss"].iloc[-1] == pytest.approx(run.frame["loss"].min())


def test_weights_and_own_steps_change_the_model():
    unequal = {"peers": 3, "training.rounds": 1, "data.partition": "quantity", "engine": "simnet"}
    plain, weighted, own = (
        simulate(scenario(unequal, each)).frame.iloc[-1]
        for each in ({}, {**WEIGHTED, "averaging.samples_max": 455}, {"training.steps_max": 9})
    )
    assert weighted["loss"] != pytest.approx(plain["loss"])
    assert own["loss"] < plain["loss"]
    assert own["modelled_seconds"] > plain["modelled_seconds"]
    with pytest.raises(InvalidConfig, match=r"peer-\d has \d+ training examples, and averaging.samples_max is 50"):
        simulate(scenario(unequal, WEIGHTED, {"averaging.samples_max": 50}))


@pytest.mark.parametrize("change", [TERMS[3], {"averaging.topology": "ring", "averaging.masks": "on", "peers": 5}])
def test_the_graphs_of_a_charter_run(change):
    frame = simulate(scenario(change, {"training.rounds": 2})).frame
    assert frame["loss"].iloc[-1] < frame["loss"].iloc[0]
    assert frame["modelled_bytes"].iloc[-1] > 0


# From a scenario to a job


@pytest.fixture
def bank(tmp_path):
    return Offline(make_consortium(tmp_path, BANKS[:3]))["bank-a"]


def drafted(tmp_path, text, code=0):
    (tmp_path / "mine.toml").write_text(f"peers = 3\n{text}")
    with pytest.raises(SystemExit) as ended:
        cli.main(["charter", "from", str(tmp_path / "mine.toml"), str(tmp_path / "draft")])
    assert (ended.value.code or 0) == code
    return tmp_path / "draft" / "charter.toml"


def sections(charter):
    return charter.model_dump(include=SECTIONS)


def on_table(bank):
    settings = f'{{ path = "{bank.file.home.path / "loans.csv"}", target = "default" }}'
    return f'[data]\ntask = "tabular"\nsettings = {settings}\n[averaging]\nmasks = "on"\n'


def test_dp_sgd_in_a_scenario_is_the_default_of_a_proposed_training(bank, tmp_path):
    (tmp_path / "mine.toml").write_text(f"peers = 3\n{on_table(bank)}[privacy.examples]\n")
    proposed = bank.propose(target="default").terms().charter
    asked = load(str(tmp_path / "mine.toml"))
    assert sections(charter_of(asked, proposed.model.parameters, 1, 0)) == sections(proposed)
    assert len(initial(Setup(asked).task, 0)) == proposed.model.parameters


def test_simulated_peers_know_the_persons_of_their_rows(tmp_path):
    rows = "".join(f"p{row // 4},{row % 7},{'yes' if row % 3 else 'no'}\n" for row in range(400))
    (tmp_path / "visits.csv").write_text(f"patient,dose,ill\n{rows}")
    settings = {"path": str(tmp_path / "visits.csv"), "target": "ill", "person": "patient"}
    asked = scenario(DP_SGD, {"data": {"task": "tabular", "partition": "order", "settings": settings}})
    assert all(data.count() < len(data.train) / 3 for data in Setup(asked).data_of_peers(0))


@pytest.mark.parametrize(
    "more", ["[privacy.examples]\nepsilon = 5", "[training]\nrounds = 9", "[training]\npatience = 3"]
)
def test_the_draft_of_a_table_is_proposed_with_the_terms_that_were_simulated(bank, tmp_path, capsys, more):
    file = drafted(tmp_path, on_table(bank) + more)
    declines_noise = "--epsilon none" in capsys.readouterr().out
    proposed = bank.propose(file, **({"epsilon": "none"} if declines_noise else {})).terms().charter
    simulated = charter_of(load(str(tmp_path / "mine.toml")), proposed.model.parameters, 1, 0)
    assert sections(simulated) == sections(proposed)


@pytest.mark.parametrize(
    ("key", "value"), [("privacy.delta", 1e-8), ("privacy.survivors", 4), ("data.settings.person", "patient")]
)
def test_a_draft_names_the_privacy_that_it_lacks(key, value):
    for changes, is_named in (({}, False), ({key: value}, True)):
        _, left_out = draft_terms(scenario(DP_SGD, changes))
        assert any(line.startswith(key) for line in left_out) == is_named


def test_a_draft_without_secure_aggregation_says_so_with_a_step_that_works(tmp_path, capsys):
    (tmp_path / "scenario.toml").write_text(scenario().to_toml())  # as in the folder of a run
    for masks, more in (("off", []), ("on", ["--set", "averaging.masks=on"])):
        with pytest.raises(SystemExit):
            cli.main(["charter", "from", str(tmp_path / "scenario.toml"), str(tmp_path / masks), *more])
        printed = " ".join(capsys.readouterr().out.split())
        assert ("NO SECURE AGGREGATION" in printed) == ("--set averaging.masks=on" in printed) == (masks == "off")
        assert load_charter(tmp_path / masks / "charter.toml").averaging.masks == masks


def test_an_own_task_is_copied_beside_the_draft_which_can_be_proposed(bank, tmp_path):
    (tmp_path / "own.py").write_text(TASK.format(inputs=3))
    file = drafted(tmp_path, '[data]\ntask = "own.py:Größe"\n[training]\nepochs = 3\nbatch_size = 1')
    (tmp_path / "own.py").unlink()
    proposed = bank.propose(file).terms().charter
    assert proposed.task.source == "own.py:Größe"
    assert proposed.training.local_steps > 2


def test_a_refused_draft_leaves_nothing_and_replaces_no_file(tmp_path, capsys):
    (tmp_path / "own.py").write_text(TASK.format(inputs=3))
    assert not drafted(tmp_path, '[data]\ntask = "own.py:Missing"', code=2).parent.exists()
    (tmp_path / "draft").mkdir()
    (tmp_path / "draft" / "own.py").write_text("# other work")
    drafted(tmp_path, '[data]\ntask = "own.py:Größe"', code=2)
    assert "exists already, and differs" in capsys.readouterr().err
    assert (tmp_path / "draft" / "own.py").read_text() == "# other work"
