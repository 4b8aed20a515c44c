"""What a training job shows and keeps if members were absent, or if it has failed. A pump replaces the network."""

import json
import shlex
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from p2pfl.commands.text.jobs import describe_job, job_json, list_jobs
from p2pfl.commands.text.ledger import audit_lines
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ledger import End
from p2pfl.core.terms import AveragingTerms
from p2pfl.core.trace import PeerFinished, RoundEnded
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.overlay.settle import MAY_DIFFER
from p2pfl.learning.vector import flatten
from p2pfl.models.opening import open_model
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.audit import audit
from p2pfl.node.disk.start_file import metadata_in
from p2pfl.node.jobs.kind import JobFailed
from p2pfl.node.jobs.training import run
from p2pfl.node.jobs.training.job import KIND, home_of
from p2pfl.web.outcomes import of_training
from tests.node.jobs.peers import Peers
from tests.released.answers import unpack
from tests.released.folders import HERE

NAMES = ("bank-a", "bank-b", "bank-c")


class Killed(BaseException):
    """Ends a run without any of its handlers."""


class Training:
    """A job of six rounds in force."""

    def __init__(self, banks, monkeypatch, **averaging):
        self.banks, self.monkeypatch = banks, monkeypatch
        terms = {"training": {"rounds": 6, "local_steps": 1}, "averaging": {"masks": "off", **averaging}}
        terms["deadlines"] = {"training": 0}
        self.job = banks["bank-a"].propose(target="default", epsilon="none", tell=print, **terms)
        banks.carry()
        for name in NAMES[1:]:
            banks[name].job(self.job.id).approve(tell=print)
        banks.carry()
        for name in ("bank-a", *NAMES):
            banks.step(name, self.job)
        self.own = [banks[name].job(self.job.id).in_force() for name in NAMES]
        self.pump = Peers([home_of(each) for each in self.own], judges=True)
        for peer in self.pump.prepared:
            peer.home.run_path.mkdir(exist_ok=True)

    def run(self, place, events, last=None, checkpoint=None):
        """Run a member's job with a machine that gives these events, and end it. With a `checkpoint` it is killed."""

        async def drive(_peer, _machine, _worker, hooks, *_, **__):
            for event in events:
                hooks.emit(event)
            if checkpoint is not None:
                hooks.persist(checkpoint)
                raise Killed
            hooks.adopt(6, last.vector, False)
            return SimpleNamespace(is_training=False)

        self.monkeypatch.setattr(run, "drive", drive)
        self.monkeypatch.setattr(run.Peer, "machine", lambda *_: SimpleNamespace(last_average=last))
        bank = self.banks[NAMES[place]]
        transport = SimpleNamespace(bytes_in=0, bytes_out=0)
        runtime = SimpleNamespace(transport=transport, signer=bank.signer, progress=print, dropped_out=set)
        end = End(job=self.job.id, outcome="failed")
        try:
            result = KIND.run(self.own[place], runtime)
            end = End(job=self.job.id, outcome="done", result=result.digest, figures=result.figures)
        finally:
            decisions.end(bank.file, bank.signer, bank.file.find(self.job.id), end)
            self.banks.carry()

    def kill(self, place, rounds):
        node = self.pump.nodes[place]
        with pytest.raises(Killed):
            self.run(place, node.rounds[:rounds], checkpoint=node.checkpoints[rounds - 1])

    def export(self, path, **options):
        return "\n".join(open_model(self.banks.folders["bank-a"], self.job, **options).export(path))


@pytest.fixture
def training(banks, monkeypatch):
    return Training(banks, monkeypatch)


def ended(outcome, heard):
    absent = {"bank-c": "enroll: not announced; here"}
    rounds = [RoundEnded(n, 1.0, heard, absent, 1.0, 0.0, False, outcome, steps=1) for n in range(6)]
    return [*rounds, PeerFinished("done", 7, agreed=True)]


def test_an_absent_member_is_named_wherever_the_result_shows(training, tmp_path):
    last = training.pump.finish().nodes[0].machine.last_average
    training.run(0, ended("full", ("bank-b",)), last)
    job = training.job
    warning = "under half of the training: bank-c in 0 of 6 rounds"
    for lines in (
        describe_job(job),
        list_jobs(job.consortium, every=False),
        of_training(job, job.finished()).warnings,
    ):
        assert any(warning in line for line in lines)
    assert warning in training.export(tmp_path / "model.safetensors")
    assert json.loads(json.dumps(job_json(job)))["participation"]["members"]["bank-c"]["most"] == 0
    with pytest.warns(UserWarning, match=warning):
        job.result()
    verified = "\n".join(audit_lines(audit(job.passport(tmp_path / "job.passport"), None, ())))
    assert "takes part" not in verified
    assert "bank-a in 6 of 6 rounds" in verified
    assert "does not show whether the model has any data of bank-b, bank-c" in verified


def test_a_training_without_any_average_fails_unless_the_member_has_caught_up(training):
    node = training.pump.finish().nodes[0]
    with pytest.raises(JobFailed, match=r"no average in 6 rounds.*no update of bank-c came in time"):
        training.run(0, ended("skip", ()), LastAverage(7, node.asked[0].vector))
    with pytest.raises(InvalidConfig, match="no training round gave this member an average"):
        training.job.result(unfinished=True)
    training.run(1, ended("void", ()), node.machine.last_average)
    assert training.banks["bank-b"].job(training.job.id).state == "done"


def test_settling_alone_gives_no_unfinished_model(training):
    initial = training.pump.finish().nodes[0].asked[0].vector
    events = [*ended("skip", ())[:-1], PeerFinished("stopped", 7, agreed=False)]
    with pytest.raises(P2pflError):
        training.run(0, events, LastAverage(7, initial))
    with pytest.raises(InvalidConfig, match="no training round gave this member an average"):
        training.job.result(unfinished=True)


def test_a_killed_training_gives_its_last_and_its_best_average_only_on_request(training, tmp_path, monkeypatch):
    node = training.pump.finish().nodes[0]
    training.kill(0, 4)
    job, file = training.job, tmp_path / "kept.safetensors"
    for refused in (job.result, lambda: training.export(file), lambda: job.consortium.propose(continues=job)):
        with pytest.raises(P2pflError, match="--unfinished"):
            refused()
    with pytest.warns(UserWarning, match="unfinished: this is the average after 4 of 6 rounds"):
        vector = flatten(job.result(unfinished=True))
    assert np.array_equal(vector, node.checkpoints[3].base[: len(vector)])
    assert "bank-c in 4 of 4 rounds" in training.export(file, unfinished=True)
    assert metadata_in(file).items() >= {"unfinished": "true", "rounds": "4"}.items()

    stored = training.own[0].folder / "run/best.vector"
    best = open_model(tmp_path, job, unfinished=True, best=True)
    assert "the best of those" in best.export(file)[1]
    assert metadata_in(file)["best_rounds"] == metadata_in(stored)["rounds"]
    assert np.array_equal(flatten(KIND.model_in(training.own[0], file)), load_file(stored)["model"])
    stored.unlink()
    assert "--best" not in training.export(file, unfinished=True)
    monkeypatch.setattr("p2pfl.report.peer_run.PeerRun.evaluations", lambda _: {0: {"val_size": 1.0}})
    with pytest.raises(
        InvalidConfig, match=r"score or loss, and evaluate returned only val_size.*export without --best"
    ):
        training.export(file, unfinished=True, best=True)


def test_an_unfinished_model_says_that_it_is_unjudged_or_rejected(training):
    training.pump.finish()
    training.kill(0, 4)
    with pytest.warns(UserWarning, match="not judged.*--best"):
        training.job.result(unfinished=True)
    folder = training.own[0].folder / "run"
    tensors = load_file(folder / "unfinished.safetensors")
    for stopped_after, told in (("4", "clearly rejects it.*--best"), ("3", "not judged.*rejected an earlier")):
        save_file(tensors, folder / "model.safetensors", {"rounds": stopped_after, "best_rounds": "2"})
        with pytest.warns(UserWarning, match=told):
            training.job.result(unfinished=True)


@pytest.mark.parametrize(("rounds", "finding"), [(4, "is this member's last"), (3, "stopped in another round")])
def test_members_continue_without_the_one_that_dropped_out(training, banks, rounds, finding):
    node = training.pump.finish().nodes[0]
    training.kill(0, 4)
    training.kill(1, rounds)
    following = banks["bank-a"].propose(continues=training.job, unfinished=True, members=["bank-b"], tell=print)
    banks.carry()
    told = []
    banks["bank-b"].job(following.id).approve(tell=told.append)
    assert any("is unfinished" in line and finding in line for line in told)
    terms = following.terms()
    start = flatten(KIND.model_in(training.own[0], terms.files / terms.charter.model.file))
    assert np.array_equal(start, node.checkpoints[3].base[: len(start)])


def test_a_stored_job_with_low_protection_fails_and_names_the_proposal_that_goes_on(banks, monkeypatch):
    with pytest.MonkeyPatch.context() as earlier_release:
        earlier_release.setattr(AveragingTerms, "has_low_protection", False)
        training = Training(banks, monkeypatch, protection=3)
        node = training.pump.finish().nodes[0]
        training.kill(0, 4)
    with pytest.raises(JobFailed, match=r"averaging\.protection is below 4") as refusal:
        KIND.run(training.own[0], runtime=None)
    _, _, command = str(refusal.value).partition("run p2pfl ")
    assert shlex.split(command)[2:] == ["--continue", training.job.id[:8], "--unfinished"]

    terms = banks["bank-a"].propose(continues=training.job, unfinished=True, tell=print).terms()
    assert terms.charter.averaging.protection == 4
    start = flatten(KIND.model_in(training.own[0], terms.files / terms.charter.model.file))
    assert np.array_equal(start, node.checkpoints[3].base[: len(start)])


def test_a_stopped_single_training_exports_its_last_average(p2pfl, tmp_path):
    unpack(HERE / "1a3f03c", tmp_path)
    member = tmp_path / "half" / "bank-a"
    at_stop = member / "run" / "model.safetensors"
    save_file({name: values + 1 for name, values in load_file(at_stop).items()}, at_stop, metadata_in(at_stop))
    assert "unfinished" in p2pfl("export", member, tmp_path / "out.safetensors")
    np.testing.assert_equal(load_file(tmp_path / "out.safetensors"), load_file(member / "run" / "average.safetensors"))


def test_programs_are_told_if_the_models_may_differ(training):
    last = training.pump.finish().nodes[0].machine.last_average
    training.run(0, [*ended("full", NAMES[1:])[:-1], PeerFinished("done", 7, agreed=False, reason=MAY_DIFFER)], last)
    assert MAY_DIFFER in job_json(training.job)["model_warning"]
    with pytest.warns(UserWarning, match="job") as caught:
        training.job.result()
    assert any(MAY_DIFFER in str(each.message) for each in caught)


def test_who_cancels_a_job_keeps_its_last_average(training, banks, p2pfl, tmp_path):
    node = training.pump.finish().nodes[0]
    training.job.refuse("good enough")
    training.kill(0, 4)
    following = banks["bank-a"].propose(continues=training.job, unfinished=True, tell=print).refuse()
    assert following.unfinished() is None
    terms = following.terms()
    p2pfl("export", banks.folders["bank-a"], tmp_path / "kept.safetensors", "--unfinished")
    for path in (tmp_path / "kept.safetensors", terms.files / terms.charter.model.file):
        vector = flatten(KIND.model_in(training.own[0], path))
        assert np.array_equal(vector, node.checkpoints[3].base[: len(vector)])
