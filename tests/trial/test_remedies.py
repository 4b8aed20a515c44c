"""A trial with a large gap names remedies, as commands that repeat it with one change."""

import runpy
import shlex
from dataclasses import replace

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from p2pfl.commands import run
from p2pfl.core.settings import merged
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.script.comparison import Comparison
from p2pfl.script.trial.batch_loop import batch_loop
from p2pfl.script.trial.layers import embedding_share, has_pretrained_norm
from p2pfl.trial.copies import Record
from p2pfl.trial.remedies import Advice, advice_for
from p2pfl.trial.results import Result
from tests.pump import charter_for

MOMENTUM = {"changes": ["training.algorithm=fedavgm"]}
WEIGHTS = {"weighted": True}
ROUNDS = {"rounds": 16}
FEDAVG = {"changes": ["training.algorithm=fedavg"]}
BETA = {"changes": ["training.algorithm=spectral", "training.options.beta=0.5"]}
SPECTRAL = {"training": {"algorithm": "spectral"}}
EPOCHS = {"steps": 8, "record": {"epoch_steps": 80, "steps_by_round": [80]}}
SWINGS = Comparison({"federated": {at: {"loss": loss} for at, loss in enumerate([1, 0.5, 0.9, 0.5, 0.8, 0.4])}})


def rows(before=0.6, last=0.65, baseline="centralized", metric="accuracy", sign=1):
    curves = {"federated": {0: 0.1, 6: before, 8: last}, baseline: {0: 0.1, 8: 0.9}}
    return Comparison({row: {at: {metric: sign * curve[at]} for at in curve} for row, curve in curves.items()})


def advice(comparison, peers, sites=None, **terms):
    charter = charter_for(4, 4)
    usual = {"training": {"rounds": 8}, "averaging": {"topology": "groups", "masks": "on"}}
    charter = type(charter).model_validate(merged(charter.model_dump(), merged(usual, terms)))
    return advice_for(charter, comparison, sites or {}, peers, is_comparable=True)


def advised(comparison, sizes=(9, 9, 9, 9), sites=None, steps=None, record=None, **terms):
    reported = {"total_steps": steps, "has_own_length": bool(steps), "steps_by_round": [20]} | (record or {})
    peers = [Record(examples=size, **reported) for size in sizes]
    return [each.options for each in advice(comparison, peers, sites, **terms) if "clearly behind" not in each.text]


def short(rounds, *changes):
    return {"rounds": rounds, "changes": list(changes)}


@pytest.mark.parametrize(
    ("comparison", "how", "expected"),
    [
        (rows(), {}, [MOMENTUM, ROUNDS]),
        (rows(metric="loss", sign=-1), {}, [MOMENTUM, ROUNDS]),
        (rows(), {"sizes": (90, 9, 9, 9)}, [WEIGHTS, MOMENTUM]),
        (rows(), {"steps": 16}, [MOMENTUM, {}]),
        (rows(before=0.65), {}, [MOMENTUM]),
        (rows(), {"training": {"algorithm": "fedavgm"}}, [ROUNDS]),
        (rows(), {"training": {"patience": 2}}, [ROUNDS]),
        (rows(before=0.65), {"averaging": {"topology": "ring"}, "steps": 16}, [ROUNDS]),
        (rows(), {"averaging": {"topology": "ring"}, "steps": 15}, [{}]),
        (rows(), {"record": {"steps_by_round": [19]}}, [ROUNDS]),
        (rows(), SPECTRAL, [BETA, ROUNDS]),
        (rows(), EPOCHS, [short(80), MOMENTUM]),
        (rows(), EPOCHS | {"sizes": (90, 9, 9, 9)}, [WEIGHTS, short(80)]),
        (rows(), EPOCHS | {"training": {"patience": 2}}, [short(80, "training.patience=20"), {}]),
        (rows(), EPOCHS | {"training": {"algorithm": "fedavgm"}}, [short(32), {}]),
        (rows(), EPOCHS | {"training": {"window": 5.0}}, [MOMENTUM, {}]),
        (rows(), {"record": {"trainer_epochs": 3, "epoch_steps": 53}}, [short(30), MOMENTUM]),
        (rows(before=0.8), SPECTRAL, [FEDAVG]),
        (SWINGS, SPECTRAL, []),
        (SWINGS, {}, []),
        (rows(last=0.89), SPECTRAL | {"record": {"embedding_share": 0.99}}, []),
        (rows(before=0.65), SPECTRAL | {"record": {"embedding_share": 0.99}}, [BETA, FEDAVG]),
        (rows(last=0.89), SPECTRAL, []),
        (
            rows(),
            {"training": {"algorithm": "fedadam"}, "record": {"has_momentum": True, "steps_by_round": [5]}},
            [{"changes": ["training.options.beta1=0"]}],
        ),
        (rows(last=0.89), {}, []),
        (rows(last=float("nan")), {}, []),
        (rows(metric="runtime"), {}, []),
        (rows(baseline="local-only"), {}, []),
    ],
)
def test_each_remedy_has_its_sign(comparison, how, expected):
    assert advised(comparison, **how) == expected


def two_sites(**how):
    return {"north": rows(baseline="local-only", **how), "south": rows(last=0.95, baseline="local-only")}


def on_sites(sites, sizes=(9, 9), **record):
    return advice(sites["south"], [Record(examples=size, **record) for size in sizes], sites)


@pytest.mark.parametrize(
    ("sizes", "before", "expected"),
    [((90, 9), 0.6, [WEIGHTS, ROUNDS]), ((9, 90), 0.6, [ROUNDS]), ((10, 9), 0.6, [ROUNDS]), ((9, 90), 0.65, [{}])],
)
def test_any_site_that_does_better_alone_is_named_and_weights_help_only_a_large_one(sizes, before, expected):
    first, *remedies = on_sites(two_sites(before=before), sizes)
    assert "alone at north." in first.text
    assert [each.options for each in remedies] == expected


def test_sites_that_keep_up_get_no_advice():
    assert on_sites(two_sites(last=0.89), (90, 9), averages_batch_norm=True) == []


def test_the_labels_of_a_site_that_collapses_are_named_before_batch_norm():
    finding, norm, *_ = on_sites(two_sites(), (90, 9), averages_batch_norm=True)
    assert "p2pfl.union" in finding.text
    assert "Batch norm" in norm.text


def test_a_regression_that_collapses_is_told_of_units_and_not_of_classes():
    sites = {"north": rows(-1400, -1305, "local-only", "r2"), "south": rows(0.9, 0.9, "local-only", "r2")}
    finding, *_ = on_sites(sites)
    assert "same unit" in finding.text
    assert "labels" not in finding.text
    assert "r2 -1305 against" in sites["north"].gain(charter_for(4, 4).training).text()


def test_advice_for_a_site_follows_the_likely_cause():
    inputs = Mistake("local-inputs", "the scaler knows only this member's rows", "")
    (only,) = on_sites(two_sites(), (90, 9), averages_batch_norm=True, mistakes=[inputs])
    assert "prepares its inputs" in only.text
    _, norm, weights, rounds = on_sites(two_sites(), (90, 9), averages_batch_norm=True)
    assert ("GroupNorm" in norm.text, weights.options, rounds.options) == (True, WEIGHTS, ROUNDS)


@pytest.mark.parametrize(
    ("own", "is_used", "expected"),
    [
        (0.91, False, ["With"]),
        (0.75, False, ["With", "In", "The"]),
        (0.6, False, ["In", "The"]),
        (0.91, True, ["In", "The"]),
    ],
)
def test_own_statistics_come_before_more_rounds_if_they_are_better(own, is_used, expected):
    offered = on_sites(two_sites(), own_metrics={"accuracy": own}, uses_own_statistics=is_used)
    assert [each.text.split()[0] for each in offered] == expected
    if expected[0] == "With":
        _, north, step = offered[0].text.splitlines()
        assert f"accuracy {own:#.4g} instead of 0.6500, against 0.9000 alone" in north
        assert "own_statistics=True" in step


@pytest.mark.parametrize(("own", "is_advised"), [(0.8, True), (0.66, False)])
def test_partitions_get_the_figure_with_own_statistics(own, is_advised):
    offered = advice(rows(), [Record(own_metrics={"accuracy": own})])
    assert any("0.8000 instead of 0.6500" in each.text for each in offered) == is_advised


def test_a_pretrained_model_keeps_its_batch_norm():
    model = nn.Sequential(nn.BatchNorm1d(2), nn.InstanceNorm1d(4))
    model[0](torch.randn(4, 2))
    assert not has_pretrained_norm(model), "one pass is no pretraining"
    model[0].num_batches_tracked += 1000
    assert has_pretrained_norm(model)
    last = advice(rows(), [Record(averages_batch_norm=True, is_pretrained=True)])[-1].text
    assert "eval()" in last
    assert "GroupNorm" not in last


@pytest.mark.parametrize(
    "command",
    [
        "'my train.py' --peers 6 --alpha 0.1 --seed 1 --rounds 8 --run taken --param lr=0.1 -- --lr {param.lr} '$a b'",
        "-m own.train --sites a,b,c --share-metrics --set training.rounds=8 --set training.algorithm=fedavg -- {site}",
    ],
)
def test_an_advised_command_changes_one_thing(tmp_path, monkeypatch, command):
    tried = []

    def trial(settings, folder, debug):
        tried.append((settings, folder))
        advice = [Advice("Try:", options) for options in (WEIGHTS, MOMENTUM, ROUNDS)]
        return Result(rows().curves, 0.0, {}, [], advice=advice), tmp_path

    monkeypatch.setattr(run, "_run_trial", trial)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my train.py").touch()
    for line in CliRunner().invoke(run.run_app, shlex.split(command), catch_exceptions=False).output.splitlines():
        if line.lstrip().startswith("p2pfl run"):
            CliRunner().invoke(run.run_app, shlex.split(line)[2:], catch_exceptions=False)
    (first, _), *pasted = tried
    changed = [merged(first.terms, {"training": each}) for each in ({"algorithm": "fedavgm"}, ROUNDS)]
    expected = [replace(first, weighted=True), *(replace(first, terms=terms) for terms in changed)]
    assert pasted == [(settings, None) for settings in expected]


@pytest.mark.parametrize(("smallest", "rounds"), [(50, 80), (24, 32), (9, None)])
def test_no_site_gets_a_round_of_under_five_steps(smallest, rounds):
    peers = [Record(total_steps=8, epoch_steps=steps, steps_by_round=[steps]) for steps in (900, smallest)]
    offered = [each.options["rounds"] for each in advice(rows(), peers) if "reveals more" in each.text]
    assert offered == ([rounds] if rounds else [])


@pytest.mark.parametrize(
    ("loop", "total_steps", "expected"),
    [
        ("for x, y in loader: step()", 8, "train.py:2, for training only"),
        ("for x, y in loader: step()", None, "total_steps=8"),
        ("for x, y in loader: step()", 800, "needs no change"),
        (
            "for i, (x, y) in enumerate(loader, 1): step()",
            8,
            "for i, (x, y) in enumerate(federation.epoch(loader), 1):",
        ),
        ("for i, pair in enumerate(tqdm(loader)): step()", 8, "in enumerate(federation.epoch(tqdm(loader))):"),
        ("for i in range(100): if i % 2: step()", 8, "for i in federation.epoch(range(100), accumulate=2):"),
        ("for pair in list(loader): step()", 8, "for pair in federation.epoch(list(loader)):"),
        ("for pair in zip(loader, loader): step()", 8, None),
        ("for pair in (each for each in loader): step()", 8, None),
        ("for _ in range(2): for pair in loader: step()", 8, None),
        ("for i in range(100): if step() or i == 49: break", 8, None),
    ],
)
def test_the_line_to_change_is_the_scripts_own(tmp_path, loop, total_steps, expected):
    heads = f"for epoch in range(1): {loop}".split(": ")
    (script := tmp_path / "train.py").write_text(":\n".join(" " * depth + head for depth, head in enumerate(heads)))
    steps = []
    runpy.run_path(
        str(script),
        {"loader": [(0, 0)] * 100, "tqdm": iter, "step": lambda: steps.append(None if steps else batch_loop())},
    )
    peer = Record(total_steps=total_steps, batch_loop=steps[0], steps_by_round=[len(steps)])
    offered = [each for each in advice(rows(), [peer]) if "reveals more" in each.text]
    assert [each.options for each in offered] == ([short(80)] if expected else [])
    assert all(expected in each.text and "sends and receives" in each.text for each in offered)


@pytest.mark.parametrize(
    ("last", "has_norm", "is_hinted"), [(0.65, True, True), (0.89, True, False), (0.65, False, False)]
)
def test_group_norm_is_advised_for_a_gap_with_batch_norm(last, has_norm, is_hinted):
    offered = advice(rows(last=last), [Record(averages_batch_norm=has_norm)])
    assert any("GroupNorm" in each.text for each in offered) == is_hinted


def test_only_trained_tables_count_as_embeddings():
    model = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 1, bias=False))
    assert embedding_share(model) == 0.9
    model[0].requires_grad_(False)
    assert embedding_share(model) == 0
    assert embedding_share(nn.ParameterList([torch.ones(9, 4), torch.ones(7, 4)])) == 1
