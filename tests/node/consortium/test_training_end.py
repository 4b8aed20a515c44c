"""The model with which a member ends a training job, if it has fetched the result, or the job continues another."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import trio

import p2pfl
from p2pfl.commands.text.jobs import list_jobs, result_lines
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import End
from p2pfl.core.trace import RoundEnded
from p2pfl.gossip.consortium.results import ReportedModels
from p2pfl.gossip.consortium.status import job_status
from p2pfl.gossip.overlay.settle import why_unproven
from p2pfl.learning.vector import assign, flatten, load_model, save_model
from p2pfl.models import result_file
from p2pfl.models.opening import open_for_use
from p2pfl.models.personal.making import personalize_job
from p2pfl.node.consortium import decisions, process, runner
from p2pfl.node.consortium.files import RESULT, path_for
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.own_figures import note_figures
from p2pfl.node.disk.run_files import AVERAGE_FILE, BEST_FILE, FINETUNED_FILE, MODEL_FILE
from p2pfl.node.disk.start_file import metadata_in, write_over
from p2pfl.node.disk.tracefile import MAX_BYTES, TRACE_FILE, TraceWriter, older_of
from p2pfl.node.jobs.kind import Result
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.jobs.training.contributions.terms import published
from p2pfl.node.jobs.training.ending import REJECTED, end_trace_of_fetched, model_warning
from p2pfl.node.jobs.training.job import KIND, home_of
from p2pfl.node.jobs.training.result_fault import result_fault
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.report.trained_model import load_trained, metadata_of
from p2pfl.web.outcomes import of_training

AWAY, OTHERS = "bank-b", ("bank-a", "bank-c")


def in_force(banks, **values):
    job = banks["bank-a"].propose(**values)
    banks.carry()
    for name in (AWAY, "bank-c"):
        banks[name].job(job.id).approve()
    banks.carry()
    for name in ("bank-a", AWAY, *OTHERS):
        banks.step(name, job)
    return banks[AWAY].job(job.id).in_force()


@pytest.fixture
def spoiled(banks):
    """A job whose last average is a good one turned round. One member saw the good one, and then was away."""
    job = in_force(banks, target="default", epsilon="none", training={"rounds": 30})
    peer = Peer.prepare(home_of(job))
    model, task, train = peer.trainer.model, peer.federation.task.task, peer.data.train
    task.measure(model, train)
    optimizer = task.optimizer(model.parameters())
    for _ in range(60):
        optimizer.zero_grad()
        task.loss(model(train.inputs), train.targets).backward()
        optimizer.step()
    good, run = flatten(model), peer.home.run_path
    run.mkdir(exist_ok=True)
    OwnBest(peer).see(29, good, peer.trainer.evaluate(good))
    assign(model, good)
    with torch.no_grad():
        model.layers[2].weight.neg_()
    save_model(run / AVERAGE_FILE, model, {"rounds": "30"})
    end = End(job=job.id, outcome="done", result=KIND.digest_of(run / AVERAGE_FILE), rounds=30)
    for name in OTHERS:
        decisions.end(banks[name].file, banks[name].signer, banks[name].file.find(job.id), end)
    banks.carry()

    def auc(path):
        load_model(path, model)
        return peer.trainer.evaluate(flatten(model))["auc"]

    return SimpleNamespace(job=job, run=run, end=end, auc=auc)


def fetch(banks, spoiled, monkeypatch, *, dies=False):
    """Let the standing peer of the member that was away end the job. Its process runs in this one."""
    bank = banks[AWAY]

    async def run_process(work, home, job, *_):
        return -9 if dies else process.main(work, home.path / home.file, job)

    async def fetch_result(*_):
        return True

    monkeypatch.setattr(runner, "run_process", run_process)
    monkeypatch.setattr(process, "adopt", lambda: bank.signer)
    entries = bank.file.find(spoiled.job.id)
    participants = job_status(bank.file.ledger, entries, AWAY).participants
    others = SimpleNamespace(linked=set(), fetch_result=fetch_result)
    end = trio.run(runner.Runner(spoiled.job, entries, participants, bank.signer, others, print).run)
    assert end == spoiled.end
    decisions.end(bank.file, bank.signer, entries, end)
    banks.carry()


def with_trace_bytes(job, size):
    config = job.home.config
    config = config.model_copy(update={"logging": config.logging.model_copy(update={"trace_bytes": size})})
    return home_of(replace(job, home=replace(job.home, config=config)))


def test_a_small_trace_limit_loses_no_round_that_is_paid_for(banks):
    job = in_force(banks, target="default", epsilon="none", contributions=True, training={"rounds": 200})
    home = with_trace_bytes(job, 10_000)
    path = home.run_path / TRACE_FILE
    trace = TraceWriter(path, lambda: (0, 0), home.config.logging.trace_bytes)
    for number in range(200):
        trace.write(RoundEnded(number, 1.0, (), {}, None, 0.0, False, outcome="full"))
    trace.close()
    assert published(job, path, Result("", 200)).figures["summed"] == 200


def test_the_trace_has_room_for_all_rounds_of_a_long_job_that_is_paid_for(banks):
    job = in_force(banks, target="default", epsilon="none", contributions=True, training={"rounds": 300_000})
    home = home_of(job)
    path = home.run_path / TRACE_FILE
    trace = TraceWriter(path, lambda: (0, 0))
    absent = tuple(f"member-with-a-long-name-{number}" for number in range(63))
    trace.write(RoundEnded(0, 1.0, absent, {}, None, 0.0, False, outcome="partial"))
    trace.close()
    assert home.config.logging.trace_bytes > 300_000 * path.stat().st_size


def test_a_member_that_fetches_the_result_keeps_a_trace_above_the_default_limit(banks):
    home = with_trace_bytes(in_force(banks, target="default", epsilon="none"), 2 * MAX_BYTES)
    path = home.run_path / TRACE_FILE
    home.run_path.mkdir(exist_ok=True)
    save_model(home.run_path / MODEL_FILE, torch.nn.Linear(1, 1), {})
    older_of(path).write_text("older\n")
    with path.open("wb") as file:  # a sparse file
        file.seek(MAX_BYTES)
        file.write(b"\n")
    end_trace_of_fetched(home, rounds=1)
    assert older_of(path).stat().st_size == len("older\n")


def test_a_fetched_average_is_judged_and_so_is_a_job_that_continues_it(banks, spoiled, monkeypatch):
    fetch(banks, spoiled, monkeypatch)
    assert spoiled.auc(spoiled.run / AVERAGE_FILE) < 0.4
    assert spoiled.auc(spoiled.run / MODEL_FILE) == spoiled.auc(spoiled.run / AVERAGE_FILE)
    assert model_warning(spoiled.run) == REJECTED
    done, best = banks[AWAY].job(spoiled.job.id), spoiled.run / "exported.safetensors"
    for use in (done.result, partial(p2pfl.export, done, best)):
        with pytest.raises(InvalidConfig, match=r"the result has auc .*--best .*unfinished"):
            use()
    outcome = of_training(done, spoiled.job)
    assert "--best writes the best model, which has auc 0." in outcome.refusal
    assert outcome.offered() == ["best-model.safetensors"]
    with pytest.warns(UserWarning):
        p2pfl.export(done, best, best=True)
    assert spoiled.auc(best) > 0.6
    with pytest.raises(InvalidConfig, match="run p2pfl finetune"):
        p2pfl.export(done, best, finetuned=True)
    write_result = partial(result_file.write, banks.folders[AWAY], done.id, best)
    add_mistake(spoiled.run, Mistake("few-averages", "another problem", "", outcome="allowed"))
    with pytest.raises(InvalidConfig, match="the result has auc"):
        write_result()
    add_mistake(spoiled.run, Mistake("worse-result", "this problem", "", outcome="allowed"))
    write_result()
    assert spoiled.auc(best) < 0.4

    seen = []
    following = banks[AWAY].propose(continues=spoiled.job.id, confirm=lambda _, checked: seen.extend(checked.warnings))
    assert any(spoiled.job.id[:8] in warning and REJECTED in warning for warning in seen)

    banks.carry()
    for name in OTHERS:
        banks[name].job(following.id).approve(confirm=lambda *_: None)
    banks.carry()
    for name in (AWAY, AWAY, *OTHERS):
        banks.step(name, following)
    job = following.in_force()
    run = home_of(job).run_path
    run.mkdir(exist_ok=True)
    (run / AVERAGE_FILE).write_bytes((spoiled.run / AVERAGE_FILE).read_bytes())
    KIND.fetched(job, Result(spoiled.end.result, 30))
    assert (run / BEST_FILE).exists()
    assert "the earlier jobs" in result_fault(run, job.charter).problem


def test_a_member_that_cannot_judge_still_gets_the_result_and_is_told(banks, spoiled, monkeypatch):
    fetch(banks, spoiled, monkeypatch, dies=True)
    assert spoiled.auc(spoiled.run / MODEL_FILE) < 0.4
    assert "has not checked the model" in model_warning(spoiled.job.folder / "run")


def test_jobs_and_the_web_ui_warn_if_models_may_differ(banks, spoiled, monkeypatch):
    fetch(banks, spoiled, monkeypatch, dies=True)
    model, warning = spoiled.run / MODEL_FILE, why_unproven(["bank-c"])
    write_over(model, model, model, metadata_in(model) | {"warning": warning})
    job = banks[AWAY].job(spoiled.job.id)
    assert not job.model_warning(), "all members report one model"
    monkeypatch.setattr(ReportedModels, "is_unanimous", False)
    assert "WARNING: the final averaging lacked bank-c" in "".join(list_jobs(banks[AWAY], every=True))
    assert f"WARNING: {warning}" in result_lines(job)
    assert warning in of_training(job, spoiled.job).warnings


@pytest.mark.parametrize("is_common", [False, True])
def test_on_a_graph_only_neighbors_get_a_result_that_is_not_common(banks, is_common):
    job = in_force(banks, target="default", epsilon="none", averaging={"topology": "path", "settle_rounds": 500})
    results = {"bank-a": "a", "bank-b": "a" if is_common else "b", "bank-c": "a"}  # bank-c copies the hash.
    for name, digit in results.items():
        end = End(job=job.id, outcome="done", result=digit * 64)
        decisions.end(banks[name].file, banks[name].signer, banks[name].file.find(job.id), end)
    banks.carry()
    neighbor, distant = (
        path_for(banks["bank-a"].file, banks[name].signer.identity.peer_id, job.id, RESULT)
        for name in ("bank-b", "bank-c")
    )
    assert neighbor.name == AVERAGE_FILE
    assert distant == (neighbor if is_common else None)


def without_best_round(job, run):
    """Let the untrained model be the best one that the member has seen."""
    peer = Peer.prepare(home_of(job))
    (run / BEST_FILE).unlink()
    note_figures(run, best={}, best_rounds=None)
    untrained = flatten(peer.trainer.model)
    OwnBest(peer).see(0, untrained, peer.trainer.evaluate(untrained) | {"auc": 0.5})


def test_the_untrained_model_is_never_the_best_one(banks, spoiled, monkeypatch, tmp_path):
    without_best_round(spoiled.job, spoiled.run)
    fetch(banks, spoiled, monkeypatch)
    done = banks[AWAY].job(spoiled.job.id)
    outcome = of_training(done, spoiled.job)
    assert outcome.refusal.endswith("no trained model that does better")
    assert "--best" not in model_warning(spoiled.run)
    assert not outcome.offered()
    with pytest.raises(InvalidConfig, match="no round has improved on the untrained model"):
        p2pfl.export(done, tmp_path / "best.safetensors", best=True)


def test_the_model_that_is_asked_for_is_judged_and_the_best_of_all_is_advised(banks, spoiled, monkeypatch, tmp_path):
    without_best_round(spoiled.job, spoiled.run)
    fetch(banks, spoiled, monkeypatch)
    folder, done, said = banks.folders[AWAY], banks[AWAY].job(spoiled.job.id), []
    use = partial(open_for_use, folder, done, None, said.append, finetuned=True, unfinished=False, best=False)
    auc = personalize_job(folder, done.id).scores["personalized"]
    outcome = of_training(done, spoiled.job)
    assert outcome.refusal.endswith(f"; --finetuned takes your personalized model, which has auc {auc:.4g}")
    assert outcome.offered() == ["personalized-model.onnx"]
    use()
    assert f"rejects the global model; the personalized model has auc {auc:.4g}, and passes" in said[0]
    with pytest.raises(InvalidConfig, match=r"write a file that ends in \.onnx"):
        p2pfl.export(done, tmp_path / "model.safetensors", finetuned=True)

    trained = load_trained(home_of(spoiled.job).path, None)
    save_model(spoiled.run / FINETUNED_FILE, trained.model, metadata_of(trained))  # as bad as the result
    with pytest.raises(InvalidConfig, match=r"fine-tuned model has .*rejected too.*after p2pfl finetune, --finetuned"):
        use()
    good = trained.model
    with torch.no_grad():
        good.layers[2].weight.neg_()
    save_model(spoiled.run / FINETUNED_FILE, good, metadata_of(trained))
    use()
    assert "the fine-tuned model has auc" in said[1]
