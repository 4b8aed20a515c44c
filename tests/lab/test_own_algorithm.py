"""A user's algorithm on separate peers: what they refuse, and that the rest computes what the engine dense does."""

from pathlib import Path

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.lab.scenario_draft import draft_from
from p2pfl.lab.simulate import simulate
from p2pfl.learning.task import load_task, read_data
from p2pfl.learning.trainers.make_trainer import make_trainer
from p2pfl.learning.trainers.own_algorithm import agreed_algorithm, pinned
from p2pfl.learning.vector import initial
from p2pfl.node.disk.charter_check import terms_faults
from tests.lab.compared import scenario

FILE = Path(__file__).parents[1] / "learning/own_algorithms.py"
NOLOCO = f"{Path(__file__).parents[2]}/examples/own/noloco.py:NoLoCo"


def terms(name, **more):
    return TrainingTerms(**pinned({"algorithm": f"{FILE}:{name}", "local_steps": 1, **more})[0])


def begun(name, seed=1, **more):
    task = load_task("quadratics", Path()).task
    trainer = make_trainer(task, read_data(task, {}), terms(name, **more), AveragingTerms(), seed, folder=FILE.parent)
    return trainer, trainer.begin(initial(task, 0))


@pytest.mark.parametrize(
    ("name", "words"),
    [
        *((name, "other models on separate peers") for name in ("Decor", "Centered", "Normalized", "CommonCoin")),
        ("PeeksWhenMissed", "which one peer misses"),
        ("Undeclared", "write vectors = 2"),
        ("Weighs", "no scalars"),
        ("Idle", "must call local.steps"),
        ("TrainsLate", "trains after the averaging"),
        ("DrawsLate", "draw them in propose"),
        ("Personal", "has `stays`"),
    ],
)
def test_what_separate_peers_would_compute_differently_is_refused(name, words):
    with pytest.raises(InvalidConfig, match=words):
        terms(name)


@pytest.mark.parametrize(
    ("name", "options", "traits"),
    [
        ("Decor", {"paired": 0.0}, (1, False, False)),
        ("DAdam", None, (1, True, False)),
        ("Noisy", None, (1, False, True)),
        ("Two", None, (2, False, True)),
    ],
)
def test_the_traits_come_from_the_class(name, options, traits):
    file = terms(name, options=options).algorithm_file
    assert (file.vectors, file.outer, file.in_own_loop) == traits


@pytest.mark.parametrize(("lie", "words"), [({"outer": False}, "does not describe"), ({"sha256": "0" * 64}, "SHA-256")])
def test_a_peer_checks_the_file_and_its_traits(lie, words):
    honest = terms("DAdam")
    false = honest.model_copy(update={"algorithm_file": honest.algorithm_file.model_copy(update=lie)})
    with pytest.raises(InvalidConfig, match=words):
        agreed_algorithm(false, AveragingTerms(), FILE.parent)


def test_a_missed_round_keeps_its_step_but_an_exported_average_has_none():
    trainer, start = begun("DAdam")
    sent = trainer.train(start, 0).vector
    assert np.array_equal(trainer.model_after(sent, mixed=False), start)
    assert not np.array_equal(trainer.train(sent, 1, mixed=False).vector, start)


def test_the_state_before_a_missed_round_outlasts_a_restart():
    (trainer, start), (restarted, _) = begun("Undoes"), begun("Undoes")
    sent = trainer.train(start, 0).vector
    restarted.restore(trainer.state())
    assert np.array_equal(restarted.model_after_miss(sent), start)


def test_steps_in_place_are_made_and_clipped():
    trainer, start = begun("InPlace", clip_norm=1e-3)
    assert np.linalg.norm(trainer.train(start, 0).vector - start) == pytest.approx(1e-3, rel=0.01)


def test_a_peers_seed_determines_its_draws():
    first, again = (trainer.train(start, 0).vector for trainer, start in (begun("Noisy"), begun("Noisy")))
    assert np.array_equal(first, again)


def test_a_cleared_second_vector_counts_as_a_missed_round():
    trainer, start = begun("Two")
    trainer.train(start, 0)
    assert trainer.train(start, 1).steps == 1


@pytest.mark.long_except("training1")
@pytest.mark.parametrize(
    "training", [{"algorithm": NOLOCO}, {"algorithm": f"{FILE}:DAdam", "local_steps": 1, "learning_rate": 0.01}]
)
def test_both_engines_agree_on_a_masked_ring_where_peers_miss_rounds(training):
    values = {"peers": 7, "training": training, "averaging": {"masks": "on"}, "evaluation": {"peers": 7}}
    dense, peers = (simulate(scenario(engine=engine, **values)).frame for engine in ("dense", "simnet"))
    for column in ("train_loss", "peer_loss"):  # Real peers end with an average, without the last step.
        np.testing.assert_allclose(peers[column][:-1], dense[column][:-1], rtol=2e-3)


def test_a_charter_from_a_scenario_has_the_file(tmp_path):
    draft, _ = draft_from(scenario(training={"algorithm": NOLOCO}), tmp_path, 0, print)
    assert agreed_algorithm(draft.training, draft.averaging, tmp_path).name == "NoLoCo"
    (tmp_path / "noloco.py").write_text("")
    assert "noloco.py" in terms_faults(tmp_path / "charter.toml", draft, may_run_code=True)[-1]
