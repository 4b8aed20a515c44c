"""Tables and figures say what would mislead: rounds without the topology, explosions, and a baseline's bias."""

import json
from dataclasses import replace

import numpy as np
import pytest
from matplotlib.collections import LineCollection

from p2pfl.lab.results.comparison import compare
from p2pfl.lab.results.ends import has_exploded
from p2pfl.lab.results.figures import grid_figure, run_figure
from p2pfl.lab.results.grid_table import grid_latex
from p2pfl.lab.results.joint_rounds import joint_rounds_of
from p2pfl.lab.results.methods import methods_of
from p2pfl.lab.results.runs import SUMMARY_FILE, open_simulated
from p2pfl.lab.simulate import simulate
from tests.lab.scenarios import scenario
from tests.lab.written import written

MASKS = {"masks": "on"}
ROUNDS = np.arange(201.0)


def of_20_rounds(averaging, *, made=20, **summary):
    run = written(np.linspace(2, 1, made + 1))
    return replace(run, scenario=scenario(training={"rounds": 20}, averaging=averaging), summary=run.summary | summary)


@pytest.mark.parametrize(
    ("averaging", "record", "words"),
    [
        (MASKS, {}, "rounds 17 to 20 (averaging.join)"),
        (MASKS | {"join": False}, {}, "round 20 (averaging.last_sum)"),
        (MASKS, {"mended": ["last-sum"]}, "round 20 (averaging.last_sum)"),
        ({"topology": "groups", "group_size": 3}, {}, "round 20 (averaging.topology = groups)"),
        (MASKS, {"made": 16}, ""),
        (MASKS | {"last_sum": False}, {}, ""),
        ({}, {}, ""),
    ],
)
def test_the_rounds_of_all_are_those_that_a_run_has_made(averaging, record, words):
    assert str(joint_rounds_of(of_20_rounds(averaging, **record)) or "") == words


def test_tables_name_the_rounds_of_all_and_figures_shade_them():
    runs = [of_20_rounds(MASKS), of_20_rounds({})]
    methods = methods_of(runs, ["on", "off"])
    for table in (compare(runs).to_latex(), grid_latex(runs, methods, "distance", (), "")):
        assert "rounds 17 to 20 (averaging.join), in 1 of 2 runs" in table
    (shade,) = run_figure(runs[0]).axes[0].patches
    assert (shade.get_x(), shade.get_width()) == (16, 4)
    for figure, unit in (
        (grid_figure(runs, methods, "distance", "round"), 1),
        (compare(runs, x="bytes").figure(), 100),
    ):
        assert not figure.axes[0].patches, "the panel also has a run without such rounds"
        (shade,) = [each for each in figure.axes[0].collections if isinstance(each, LineCollection)]
        assert list(shade.get_segments()[0][[0, -1], 0]) == [16 * unit, 20 * unit]
        assert "averaging.join" in figure.get_suptitle()


@pytest.mark.parametrize(
    ("distances", "explodes"),
    [
        pytest.param(1e-5 * 1.1**ROUNDS, True, id="exponential"),
        pytest.param(np.minimum(3**ROUNDS, 1e30), True, id="up to a limit"),
        pytest.param(ROUNDS**2, False, id="no averages"),
        pytest.param(np.cumsum(np.minimum(ROUNDS, 50)) ** 2, False, id="and a warm-up"),
        pytest.param(np.where(ROUNDS < 200, 1e-15, 1), False, id="a first missed round"),
        pytest.param(np.where(ROUNDS < 150, 1e-9, 1e-3), False, id="after a plateau"),
    ],
)
def test_only_growth_far_beyond_drift_is_an_explosion(distances, explodes):
    assert has_exploded(distances) == explodes


def quadratics(algorithm, options):
    training = {"algorithm": algorithm, "options": options, "rounds": 120, "local_steps": 1, "learning_rate": 0.01}
    data = {"task": "quadratics", "partition": "order", "settings": {"peers": 64}}
    return scenario(peers=64, data=data, training=training, averaging={"topology": "hypercube"})


@pytest.mark.parametrize(
    ("algorithm", "advice", "options"),
    [
        ("exact-diffusion", "gain = 0.25", {"gain": 0.25}),
        ("fedavgm", "beta = 0.125", {"beta": 0.125}),
        ("d2", "lazy = true", {"lazy": True}),
    ],
)
def test_an_unstable_correction_diverges_and_the_advice_helps(algorithm, advice, options, caplog):
    assert simulate(quadratics(algorithm, {})).summary["diverged"] == 1
    assert advice in caplog.text
    caplog.clear()
    run = simulate(quadratics(algorithm, options))
    assert not run.summary["diverged"]
    assert "unstable" not in caplog.text
    assert ("decay = 0" in run.to_latex()) == (algorithm == "exact-diffusion")


def test_a_peer_that_leaves_after_exact_mixing_is_no_explosion():
    asked = scenario(
        peers=8,
        seeds=(5,),
        data={"task": "quadratics", "partition": "order", "settings": {"peers": 8}},
        training={"rounds": 60, "local_steps": 5, "learning_rate": 0.05},
        averaging={"topology": "ring", "gossip_steps": 20},
        faults={"leave": 0.01, "rejoin": 0.02},
    )
    run = simulate(asked)
    assert has_exploded(run.frame["consensus"].to_numpy() / run.summary["parameters"])
    assert not run.summary["diverged"]


def test_an_explosion_in_a_stored_run_is_found(tmp_path):
    run = simulate(quadratics("exact-diffusion", {}), tmp_path)
    seeds = [run.summary["seeds"][0] | {"outcome": "done", "final": {"loss": 1.0}}]
    (run.path / SUMMARY_FILE).write_text(json.dumps(run.summary | {"seeds": seeds, "diverged": 0}))
    assert open_simulated(run.path).summary["diverged"] == 1


def test_equal_settings_of_two_releases_are_told_apart():
    runs = [of_20_rounds({"topology": name}, version=each) for name in ("ring", "star") for each in ("0.7.0", "0.8.0")]
    assert compare(runs).labels[:2] == ("ring, 0.7.0", "ring, 0.8.0")
