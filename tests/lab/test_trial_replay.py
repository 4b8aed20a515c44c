"""`p2pfl compare TRIAL --sites TABLE`. `benchmarks/trial_replay.py` compares its times with real peers."""

import itertools
import json
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest

from p2pfl import save_model
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged
from p2pfl.core.wire import StatementMessage
from p2pfl.lab.settings.sites import read_sites
from p2pfl.lab.trials import replay as replaying
from p2pfl.lab.trials.comparison import compare_trials
from p2pfl.lab.trials.replay import replay
from p2pfl.lab.trials.stored import open_trials
from p2pfl.node.charter.word_size import with_exact_words
from p2pfl.script.links.terms import read_terms
from p2pfl.simulation.network.lanes import Lanes
from p2pfl.trial.copies import Record
from p2pfl.trial.peers import create_peers
from p2pfl.trial.workload import MemberWork, Workload, workload_of

USUAL = "80 Mbit/s,80 Mbit/s,10 ms,0.02"
RING = {"averaging": {"topology": "ring"}}
MEMBER_DP = {"training": {"clip_norm": 0.5}, "privacy": {"epsilon": 80.0, "noise": 1.0}}
LARGE = 10_000_000


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def trial(name="trial", *, values=1000, steps=10, rounds=100, top=1.0, terms=None, sites=(), peers=3, evaluation=0.0):
    """Write a trial whose accuracy rises evenly from 0 to `top`, and whose loss falls from 1."""
    folder = Path(name)
    folder.mkdir()
    save_model({"w": np.zeros((64, 64), np.float32), "b": np.zeros(4, np.float32)}, folder / "start.safetensors")
    homes = create_peers(folder, peers, merged({"training": {"rounds": rounds}}, terms or {}), 0, sites=sites).homes
    names = [home.config.name for home in homes]
    each_round = steps if isinstance(steps, list) else [steps] * rounds
    workload = Workload(values, values, {name: MemberWork(name, each_round, evaluation) for name in names})
    accuracy = [top * each / rounds for each in range(rounds + 1)]
    curves = {"loss": [1 - each for each in accuracy], "accuracy": accuracy}
    federated = {metric: {"rounds": list(range(rounds + 1)), "values": each} for metric, each in curves.items()}
    result = {"metrics": {"federated": federated}, "shared": None, "workload": asdict(workload)}
    (folder / "comparison.json").write_text(json.dumps(result))
    (folder / "job.toml").touch()
    return folder


def table(count=3, **rows):
    rows = dict.fromkeys("abcdef"[:count], USUAL) | rows
    path = Path("sites.csv")
    path.write_text("site,upload,download,latency,step_seconds\n" + "".join(f"{n},{r}\n" for n, r in rows.items()))
    return path


def estimate(folder, sites, **options):
    (only,) = compare_trials([folder], sites, **options).estimates
    return only


def test_the_command_ranks_by_time_and_puts_a_trial_that_misses_the_target_last(p2pfl):
    trials = [trial("never", top=0.5, steps=1), trial("long", steps=50), trial("short", top=0.95, steps=5)]
    printed = p2pfl("compare", *trials, "--sites", table(), "--target", "0.9")
    rows = [line.split() for line in printed.out.splitlines()[3:6]]
    assert [row[:2] for row in rows] == [["short", "95"], ["long", "90"], ["never", "not"]]
    assert "accuracy, as the sites' mean, is at least 0.9" in printed.out
    assert (rows[0][2], rows[1][2]) == ("5", "50"), "the steps of a round"
    assert "The best value of never is 0.5." in printed.out
    stored = json.loads(Path("runs/comparison/trials.json").read_text())["estimates"]
    assert stored[1]["seconds"] - stored[0]["seconds"] == pytest.approx(90 * 1.0 - 95 * 0.1, rel=0.03)


@pytest.mark.parametrize(("steps", "is_close"), [(51, True), (60, False)])
def test_a_near_tie_is_named(steps, is_close):
    notes = compare_trials([trial("a", steps=50), trial("b", steps=steps)], table()).notes
    assert any("too close" in note for note in notes) == is_close


def test_the_default_target_is_one_that_all_reach_also_for_a_loss():
    comparison = compare_trials([trial("good"), trial("poor", top=0.5)], table(), "loss")
    assert comparison.target.level == 0.5
    assert [(each.trial, each.rounds) for each in comparison.estimates] == [("good", 50), ("poor", 100)]


@pytest.mark.parametrize(("top", "has_reached"), [(float(np.float32(0.9)), True), (0.899999, False)])
def test_nine_of_ten_in_float32_reach_ninety_percent(top, has_reached):
    assert estimate(trial(top=top), table(), target=0.9).has_reached == has_reached


def test_the_noise_in_timing_an_evaluation_does_not_rank_trials():
    trials = [trial("more", steps=11, evaluation=3.0), trial("fewer", evaluation=5.0), trial("none", steps=20)]
    comparison = compare_trials(trials, table())
    steps = {each.trial: each.seconds * each.training_share / 100 / 0.02 for each in comparison.estimates}
    assert steps == pytest.approx({"fewer": 14, "more": 15, "none": 20})
    assert (list(steps), comparison.warnings) == (["fewer", "more", "none"], [])


def test_trials_whose_steps_differ_in_kind_are_warned_of_and_keep_their_evaluations():
    private = {"privacy": {"examples": {"epsilon": 100.0, "noise": 2.0, "clip": 1.0, "rate": 0.01}}}
    trials = [trial("plain", rounds=5, evaluation=4.0), trial("private", rounds=5, evaluation=0.1, terms=private)]
    comparison = compare_trials(trials, table())
    assert ["a site has one step_seconds" in each for each in comparison.warnings] == [True]
    assert [each.seconds * each.training_share for each in comparison.estimates] == pytest.approx([1.01, 1.4])


def test_a_site_without_a_peer_is_warned_of():
    (warning,) = compare_trials([trial(sites=["a", "b", "d"])], table(4)).warnings
    assert "has no peer for c," in warning


@pytest.mark.parametrize(("target", "models"), [(0.9, 9 / 4), (1.0, 9 / 4 + 1)])
def test_the_last_round_of_a_job_with_parts_sends_the_whole_model(target, models):
    folder = trial(values=LARGE, rounds=10, terms={"averaging": {"random_parts": 4}})
    assert estimate(folder, table(), target=target).bytes == pytest.approx(5 * 4 * LARGE * models, rel=0.01)


@pytest.mark.parametrize("masks", ["on", "off"])
def test_the_last_metric_of_a_graph_without_a_last_sum_waits_for_its_settling(masks):
    terms = {"averaging": {"topology": "ring", "masks": masks, "last_sum": False}}
    folder = trial(values=LARGE, rounds=5, peers=4, terms=terms)
    early, unsettled = (estimate(folder, table(4), target=target) for target in (0.8, 1.0))
    result = folder / "comparison.json"
    graph = {"distances": {"federated": {"rounds": [0, 1, 2, 3, 4, 20]}}}
    result.write_text(json.dumps(json.loads(result.read_text()) | {"graph": graph}))
    settled = estimate(folder, table(4), target=1.0)
    to_neighbors = 15 * 2 * 4 * LARGE
    assert settled.bytes - unsettled.bytes == pytest.approx(4 * to_neighbors, rel=0.01)
    assert settled.seconds - unsettled.seconds == pytest.approx(to_neighbors / 10e6 / 0.8, rel=0.05)
    assert estimate(folder, table(4), target=0.8) == early


def test_only_the_steps_and_evaluations_before_the_target_count():
    folder = trial(steps=[100] * 50 + [900] * 50, evaluation=20.0)
    figures = estimate(folder, table(b="80 Mbit/s,80 Mbit/s,10 ms,0.1"), target=0.5)
    assert figures.seconds * figures.training_share == pytest.approx(50 * 120 * 0.1)
    assert 0.95 < figures.training_share < 1
    assert (figures.pace_sites, figures.pace_cause, figures.seconds_in_16_bits) == (["b"], "steps", None)


@pytest.mark.parametrize(
    ("values", "row", "sites", "cause"),
    [
        (LARGE, "8 Mbit/s,80 Mbit/s,10 ms,0.02", ["c"], "upload"),
        (LARGE, "80 Mbit/s,8 Mbit/s,10 ms,0.02", ["c"], "download"),
        (1000, "80 Mbit/s,80 Mbit/s,150 ms,0.025", ["c"], "latency"),
        (1000, "8 Mbit/s,8 Mbit/s,10 ms,0.02", [], ""),
    ],
)
def test_the_site_that_sets_the_pace_is_named_with_the_cause(values, row, sites, cause):
    figures = estimate(trial(values=values), table(c=row))
    assert (figures.pace_sites, figures.pace_cause) == (sites, cause)


def test_latency_matters_less_to_neighbors_that_send_one_message_a_round():
    folder = trial(terms={"averaging": {"topology": "ring", "masks": "off"}})
    figures = estimate(folder, table(a="80 Mbit/s,80 Mbit/s,10 ms,0.05", c="80 Mbit/s,80 Mbit/s,100 ms,0.02"))
    assert (figures.pace_sites, figures.pace_cause) == (["a"], "steps")


def test_a_large_model_takes_as_long_as_the_thinnest_link_needs_and_half_that_in_16_bits():
    figures = estimate(trial(values=LARGE), table(c="2 Mbit/s,80 Mbit/s,10 ms,0.02"))
    sent = 100 * (2 - 1 / 3) * 4 * LARGE
    assert figures.bytes == pytest.approx(3 * sent, rel=0.01)
    assert figures.seconds == pytest.approx(sent / 250e3 / 0.8, rel=0.05)
    assert figures.seconds_in_16_bits == pytest.approx(figures.seconds / 2, rel=0.03)


def test_16_bits_are_not_promised_on_a_graph():
    comparison = compare_trials([trial(values=LARGE, terms=RING, rounds=5)], table())
    assert comparison.estimates[0].seconds_in_16_bits is None
    assert "Transfers take most of the time of trial, but 16 bits do not work on a graph." in comparison.notes


@pytest.mark.parametrize("terms", [{}, RING, {"averaging": {"topology": "ring", "masks": "off"}}])
def test_short_stand_ins_take_as_long_as_whole_vectors(terms, monkeypatch):
    (stored,) = open_trials([trial(values=200_000, terms=terms, rounds=4, peers=4)])
    sites = read_sites(table(4, c="2 Mbit/s,20 Mbit/s,40 ms,0.05"))
    short = replay(stored, sites, 4)
    monkeypatch.setattr(replaying, "STAND_IN_VALUES", 200_000)
    whole = replay(stored, sites, 4)
    assert short.seconds == pytest.approx(whole.seconds, rel=0.03)
    assert short.sent == pytest.approx(whole.sent, rel=0.03)


def test_the_latency_of_a_far_site_is_no_wait_for_a_timer(monkeypatch):
    (stored,) = open_trials([trial(values=17_000, terms={"averaging": {"group_size": 3}}, rounds=6, peers=6)])
    sites = read_sites(table(6, c="20 Mbit/s,40 Mbit/s,300 ms,0.05"))
    shortened = replay(stored, sites, 6)
    monkeypatch.setattr(replaying.Watch, "_idle_seconds", lambda _: 0.0)
    assert shortened.seconds > 0.97 * replay(stored, sites, 6).seconds


def test_a_message_that_is_asked_for_again_costs_no_more_than_among_real_peers(monkeypatch):
    def lose_first_statements(lanes, direction, message, at):
        if isinstance(message, StatementMessage) and direction not in lossy:
            lossy.append(direction)
        else:
            deliver(lanes, direction, message, at)

    (stored,) = open_trials([trial(values=LARGE, rounds=1)])
    sites = read_sites(table())
    usual = replay(stored, sites, 1).seconds
    lossy, deliver = [], Lanes._add_to_batch
    monkeypatch.setattr(Lanes, "_add_to_batch", lose_first_statements)
    assert usual < replay(stored, sites, 1).seconds < usual + 2


@pytest.mark.parametrize("lost", range(0, 30, 5))
def test_no_lost_statement_costs_a_further_round(lost, monkeypatch):
    def lose_one_statement(lanes, direction, message, at):
        if not isinstance(message, StatementMessage) or next(numbers) != lost:
            deliver(lanes, direction, message, at)

    (stored,) = open_trials([trial(values=LARGE, rounds=1)])
    sites = read_sites(table(c="20 Mbit/s,40 Mbit/s,40 ms,0.05"))
    usual = replay(stored, sites, 1).seconds
    numbers, deliver = itertools.count(), Lanes._add_to_batch
    monkeypatch.setattr(Lanes, "_add_to_batch", lose_one_statement)
    assert replay(stored, sites, 1).seconds < 2 * usual
    assert next(numbers) > lost


@pytest.mark.long
@pytest.mark.parametrize("terms", [{}, RING, {"averaging": {"group_size": 3}}])
def test_a_short_replay_tells_the_time_of_many_rounds(terms, monkeypatch):
    (stored,) = open_trials([trial(values=LARGE, terms=terms, rounds=150, peers=6)])
    sites = read_sites(table(6, c="20 Mbit/s,40 Mbit/s,40 ms,0.05"))
    few = replay(stored, sites, 150)
    monkeypatch.setattr(replaying, "covering", lambda _: ())
    monkeypatch.setattr(replaying, "_knows_mean", lambda _charter, _sites, rounds, ends: len(ends) >= rounds)
    assert few.seconds == pytest.approx(replay(stored, sites, 150).seconds, rel=0.06)


@pytest.mark.parametrize(("terms", "rates"), [({}, "40 Mbit/s,20"), (RING, "20 Mbit/s,20"), (RING, "80 Mbit/s,8")])
def test_a_short_replay_tells_the_time_of_all_rounds(terms, rates, monkeypatch):
    (stored,) = open_trials([trial(values=LARGE, terms=terms, rounds=15, peers=4)])
    sites = read_sites(table(4, b="80 Mbit/s,80 Mbit/s,10 ms,1", c=f"{rates} Mbit/s,40 ms,0.05"))
    few = replay(stored, sites, 12)
    monkeypatch.setattr(replaying, "covering", lambda _: ())
    monkeypatch.setattr(replaying, "_knows_mean", lambda _charter, _sites, rounds, ends: len(ends) >= rounds)
    every = replay(stored, sites, 12)
    assert few.seconds == pytest.approx(every.seconds, rel=0.04)
    assert few.received == pytest.approx(every.received, rel=0.01)


def test_shared_metrics_take_their_own_messages():
    (stored,) = open_trials([trial()])
    shared = {"shared": {"metrics": {"loss": {"kind": "mean"}}}}
    (sharing,) = open_trials([trial("sharing", terms=shared)])
    sites = read_sites(table())
    assert replay(sharing, sites, 100).seconds > replay(stored, sites, 100).seconds + 100 * 3 * 0.02


def test_members_sit_at_the_sites_of_their_names_or_else_in_the_order_of_these():
    sites = read_sites(table(0, west=USUAL, east=USUAL, north=USUAL, unused=USUAL))
    named, unnamed = open_trials([trial("named", sites=["north", "west", "east"]), trial("unnamed")])
    assert [site.name for site in named.seated(sites, Path())] == ["east", "north", "west"]
    assert [site.name for site in unnamed.seated(sites[:3], Path())] == ["east", "north", "west"]
    with pytest.raises(InvalidConfig, match="has no row for west of named"):
        named.seated(sites[1:], Path())
    with pytest.raises(InvalidConfig, match=r"has 3 peers, and .* has 4 sites; run the trial with --peers 4"):
        unnamed.seated(sites, Path())


@pytest.mark.parametrize(
    ("options", "row", "warning"),
    [
        ({}, USUAL, ""),
        ({"values": LARGE}, "80 Mbit/s,80 Mbit/s,10 ms,1000", "rounds would go on without c"),
        ({"values": LARGE}, "100 kbit/s,80 Mbit/s,10 ms,0.02", "c has less than 0.52 Mbit/s"),
        ({"values": LARGE, "terms": MEMBER_DP, "rounds": 10}, USUAL, "noise of member-level DP"),
        ({"steps": 0}, USUAL, "step_seconds counts for a whole round"),
    ],
)
def test_a_job_that_would_differ_from_its_trial_is_warned_of(options, row, warning):
    warnings = compare_trials([trial(**options)], table(c=row)).warnings
    assert len(warnings) == bool(warning)
    assert warning in "".join(warnings)


def test_what_cannot_be_replayed_is_refused_with_a_step(p2pfl):
    folder = trial()
    assert "add --sites TABLE" in p2pfl.fault("compare", folder)
    assert "no step_seconds for c; add the figure" in p2pfl.fault("compare", folder, "--sites", table(c=",,,"))
    assert "give one of loss, accuracy" in p2pfl.fault("compare", folder, "--sites", table(), "--metric", "auc")
    assert "--best: does not apply" in p2pfl.fault("compare", folder, "--sites", table(), "--best", "peers")
    assert "has no finished trial" in p2pfl.fault("compare", folder / "peers", "--sites", table())
    result = folder / "comparison.json"
    result.write_text('{"format": 1, "metrics": {}}')
    assert "up to p2pfl 0.9.0 lack their steps" in p2pfl.fault("compare", folder, "--sites", table())
    result.write_text("{")
    assert "is damaged" in p2pfl.fault("compare", folder, "--sites", table())


def test_a_workload_has_what_is_averaged_and_the_share_of_rounds_that_were_halved():
    terms = read_terms(trial(terms={"averaging": with_exact_words({"bits": 16})}) / "charter.toml")
    record = Record(
        rounds=5, halved_rounds=2, steps_by_round=[4] * 5, training_seconds=[9, 2, 2, 2, 2], evaluation_seconds=[3]
    )
    workload = workload_of(terms, {"peer-0": record}, {"peer-0": "north"})
    assert (workload.values, workload.halved_values) == (4100, 2048)
    assert workload.members == {"peer-0": MemberWork("north", [4] * 5, 6.0, 1 / 5)}
    assert workload_of(replace(terms, constants=["w"]), {"peer-0": record}, {"peer-0": "north"}).values == 4
