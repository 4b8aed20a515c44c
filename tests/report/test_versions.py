"""The results of a member whose charter has had several versions."""

import math

import pytest

from p2pfl.commands.text.privacy import describe_spent
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.terms import TrainingTerms
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.learning.task import make_model
from p2pfl.learning.vector import save_model
from p2pfl.models.own_model import train_own
from p2pfl.node.charter.change import draft_change
from p2pfl.node.disk import spending
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.federation import open_federation
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.disk.upload_log import Owner, Spent
from p2pfl.node.jobs.training.unfinished import write_unfinished
from p2pfl.node.switch import switch_to_next_charter
from p2pfl.report.trained_model import load_trained
from tests.commands.running import run
from tests.node.charter.versions import signed_by
from tests.node.homes import keep_change
from tests.node.jobs.peers import found


def finish(home, absent=None):
    """Leave what a peer leaves that has made all rounds."""
    known = open_federation(home.charter_path)
    run_path, digest, rounds = home.run_path, known.charter.hash().hex(), known.charter.rounds
    run_path.mkdir(exist_ok=True)
    save_model(
        run_path / "model.safetensors", make_model(known.task.task), {"charter": digest, "rounds": str(rounds + 1)}
    )
    trace = TraceWriter(run_path / TRACE_FILE, lambda: (0, 0))
    for number in (0, rounds):
        trace.write(RoundEnded(number, 1.0, ("m1",), absent or {}, None, 0.0, True))
    trace.write(PeerFinished("done", rounds + 1, agreed=not absent))
    trace.close()
    (run_path / "finished").write_text(digest)


def second_version(homes, rounds):
    finish(homes[0])
    keep_change(homes[0], signed_by(draft_change(homes[0], rounds), homes))
    return switch_to_next_charter(homes[0])


def test_the_own_model_has_the_rounds_of_all_versions_and_each_version_has_its_model(tmp_path):
    homes = found(tmp_path, 3, "quadratics", {"training": {"rounds": 20, "local_steps": 1}}, data=[{}] * 3)
    finish(home := second_version(homes, 5))
    (tmp_path / "charter.toml").unlink()
    (home.path / "run/finished").unlink()  # as in the backup of a peer that was stopped for the change
    assert train_own(home.path, None, lambda *_: None).rounds == 25
    assert train_own(home.path / "run", None, lambda *_: None).rounds == 20
    assert [load_trained(home.path / name, None).run.charter.version for name in ("run", "run-2", "")] == [1, 2, 2]


@pytest.mark.parametrize("has_trained", [True, False])
def test_a_stop_right_after_a_change_names_the_earlier_version_that_has_the_model(tmp_path, has_trained):
    home = second_version(found(tmp_path, 3, "quadratics", data=[{}] * 3), 5)
    earlier = home.path / "run"
    if not has_trained:
        (earlier / "average.safetensors").unlink()
    with pytest.raises(InvalidConfig, match="no training round") as refusal:
        write_unfinished(home)
    assert (f"name {earlier} instead" in str(refusal.value)) == has_trained
    assert ("train anew" in str(refusal.value)) != has_trained


def test_export_names_who_never_took_part(tmp_path, capsys):
    finish((home := found(tmp_path, 3, "quadratics")[0]), {"m2": "enroll"})
    run("export", home.path, tmp_path / "model.safetensors")
    said = capsys.readouterr().out
    assert "m2 never took part" in said
    assert "differ" not in said


def test_privacy_budgets_add_up_over_the_versions(tmp_path, monkeypatch):
    terms = {"training": {"rounds": 20, "clip_norm": 1.0}, "privacy": {"noise": 20.0, "epsilon": 1.0}}
    home = second_version(found(tmp_path, 3, "quadratics", terms), 20)
    charter = load_charter(home.charter_path)
    rho = charter.rounds * charter.budget.rho
    monkeypatch.setattr(spending, "read_owner", lambda _: Owner("00", "m0"))
    monkeypatch.setattr(spending, "read_spent", lambda *_: Spent(rho, 0))
    spent = spending.spendings(home, charter)
    assert spent.member.epsilon < 1.0 < spent.member.total == pytest.approx(charter.budget.spent(2 * rho))
    assert "MORE THAN THE BUDGET" in " ".join(describe_spent(spent))


@pytest.mark.parametrize(
    ("earlier", "person"),
    [({"privacy": None}, None), ({"training": TrainingTerms(window=5)}, None), ({}, "patient")],
    ids=["without DP", "without a bound", "for another unit"],
)
def test_versions_have_no_total_if_one_is_not_covered(tmp_path, monkeypatch, earlier, person):
    terms = {
        "training": {"rounds": 2},
        "privacy": {"examples": {"epsilon": 3.0, "noise": 9.0, "clip": 1.0, "rate": 0.1}},
    }
    home = found(tmp_path, 3, "quadratics", terms)[0]
    charter = load_charter(home.charter_path)
    before = spending._Version(charter.model_copy(update={"version": 7, **earlier}), Spent(0, 1), person)
    monkeypatch.setattr(spending, "_earlier_versions", lambda *_: [before])
    monkeypatch.setattr(spending, "read_spent", lambda *_: Spent(0, 1))
    spent = spending.spendings(home, charter)
    assert (spent.example.total, spent.example.uncovered) == (math.inf, ("version 7",))
    assert "NO LIMIT: this kind of DP does not cover the training under version 7" in " ".join(describe_spent(spent))
