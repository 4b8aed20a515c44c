"""A comparison takes labels and a logarithmic axis, calls an own metric by its name, and ranks its grid by a target."""

from dataclasses import replace

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.results.comparison import compare
from p2pfl.lab.results.drawing import files_of, look_of, scale_of
from p2pfl.lab.results.grid_table import grid_latex
from p2pfl.lab.results.runs import open_simulated, save
from tests.lab.written import written

CURVES = {"d-psgd": [1, 0.05, 0.04], "k-gt": [1, 0.5, 1e-5]}


def runs():
    return [
        written(curve, algorithm=algorithm, topology=topology)
        for algorithm, curve in CURVES.items()
        for topology in ("ring", "complete")
    ]


@pytest.mark.parametrize(
    ("labels", "first"),
    [
        (["lr=1", "b", "c", "d"], "lr=1"),
        ({"d-psgd": "DGD", "ring": "d-psgd"}, "DGD, d-psgd"),
        (["ring=n=4"], "d-psgd, n=4"),
    ],
)
def test_labels_name_rows_or_rename_settings(labels, first):
    made = compare(runs(), labels=labels)
    assert made.labels[0] == made.table["run"][0] == first
    assert first in [line.get_label() for line in made.figure().axes[0].lines]


@pytest.mark.parametrize(
    ("labels", "words"),
    [(["a"], "1 label for 4 rows"), ({"psgd": "a"}, "'psgd': no run is called so"), (["ring=a", "b"], "'b': others")],
)
def test_labels_that_do_not_fit_are_refused(labels, words):
    with pytest.raises(InvalidConfig, match=words):
        compare(runs(), labels=labels)


@pytest.mark.parametrize(
    ("curve", "metric", "is_log"),
    [
        ([1, 1e-3], "distance", True),
        ([1, 1e-2], "distance", False),
        ([1, 1e-5, 0], "distance", True),
        ([1, 1e-5, -1], "distance", False),
        ([1, 1e4], "reward", True),
        ([0, 1e-4, 0.9], "accuracy", False),
    ],
)
def test_positive_values_over_three_decades_get_a_logarithmic_axis(curve, metric, is_log):
    assert scale_of([written(curve, metric=metric)], [metric]).is_log == is_log


@pytest.mark.parametrize(("log", "curve", "scale"), [(True, [1, 0.5], "log"), (False, [1, 1e-9], "linear")])
def test_the_axis_and_its_title_can_be_chosen(log, curve, scale):
    curves, _, finals = compare([written(curve)], log=log, ylabel="f - f*").figure().axes
    assert (curves.get_yscale(), finals.get_xscale(), curves.get_ylabel()) == (scale, scale, "f - f*")
    with pytest.raises(InvalidConfig, match="distance is not positive"):
        compare([written([1, -1])], log=True)


def test_an_observed_metric_is_not_called_that_of_the_mean_model():
    run = written([1, 0.1])
    run = replace(run, frame=run.frame.assign(gradient_norm=1.0), summary={**run.summary, "observed": True})
    assert "Median: gradient norm, at the end" in compare([run], "gradient_norm").to_latex()
    assert "distance of the mean model" in compare([run], "distance").to_latex()


def test_the_grid_shows_who_reaches_a_target_first():
    made = compare(runs(), target=0.1, labels={"k-gt": "K-GT"})
    lines = grid_latex(made.runs, made._methods(), "distance", (), "", made._race()).splitlines()
    assert r"d-psgd & \textbf{\boldmath 1} & \textbf{\boldmath 1} \\" in lines
    assert r"K-GT & 2 & 2 \\" in lines


@pytest.mark.parametrize("conditions", [1, 4])
def test_curves_differ_without_colors(conditions):
    looks = [look_of(method, condition, conditions) for method in range(7) for condition in range(conditions)]
    assert len({(look.style, look.marker) for look in looks}) == len(looks)


@pytest.mark.long
def test_the_pdf_has_two_columns_of_width_and_embeds_its_fonts():
    pdf = files_of("figure", compare(runs()).figure())["figure.pdf"]
    assert b"/MediaBox [ 0 0 504 " in pdf
    assert b"/FontFile2" in pdf
    assert b"/Type3" not in pdf


def test_a_stored_run_keeps_a_path_from_the_working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run = written([1, 0.1])
    data = run.scenario.data.model_copy(update={"task": "mine.py:Mine"})
    save(replace(run, scenario=run.scenario.model_copy(update={"data": data})), tmp_path / "run")
    assert open_simulated(tmp_path / "run").scenario.data.task == f"{tmp_path.resolve()}/mine.py:Mine"
