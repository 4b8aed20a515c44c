"""Proposing, approving and signing in members' folders: limits, budgets, policies, crashes and backups."""

import json
import shutil

import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ledger import TERMS_FILE
from p2pfl.gossip.consortium import limits
from p2pfl.gossip.consortium.ledger import Version
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.budgets import charge_own_training
from p2pfl.node.consortium.client import Consortium, JobEnded
from p2pfl.node.consortium.files import RESULT, path_for
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState, write_peer_state
from p2pfl.node.consortium.policies import apply_policies, verify_policies
from p2pfl.node.disk.store import exclusive

OTHERS = ("bank-b", "bank-c")
POLICY = {"kinds": ["toy"], "proposers": ["bank-a"], "members": ["bank-a", "bank-c"], "dataset": "loans"}


def test_two_members_run_a_job_and_the_third_gets_no_terms(banks, p2pfl):
    job = banks.run(banks.propose(members=["bank-b"], approvers=["bank-b"]))
    assert job.wait().result() == ("bank-a", "bank-b")
    assert "bank-c is not invited" in p2pfl("jobs", banks.folders["bank-c"], job.id[:8])
    assert banks["bank-c"].job(job.id).state == "done"
    file, peers = banks["bank-a"].file, banks["bank-a"].file.charter.roster()
    assert path_for(file, peers[1], job.id, TERMS_FILE).exists()
    for peer, name in ((peers[2], TERMS_FILE), (peers[2], RESULT), (peers[1], "../options.json")):
        assert path_for(file, peer, job.id, name) is None


def test_patience_outlasts_the_start_of_the_own_peer(banks, monkeypatch):
    job = banks["bank-a"].propose({"kind": "toy"})
    assert not banks["bank-b"].peer.is_serving
    monkeypatch.setattr("p2pfl.node.consortium.client.time.sleep", lambda _: banks.carry())
    assert banks["bank-b"].job(job.id, patience=60).id == job.id


def test_a_command_does_not_wait_for_a_job_while_no_peer_runs(banks, p2pfl, monkeypatch):
    monkeypatch.setattr("p2pfl.node.consortium.client.time.sleep", lambda _: pytest.fail("the command waits"))
    assert "no such job" in p2pfl("jobs", banks.folders["bank-b"], "0123abcd", code=2)
    assert "first 4 characters" in p2pfl("jobs", banks.folders["bank-b"], "012", code=2)


def test_the_commands_say_whom_a_job_waits_for(banks, p2pfl, tmp_path):
    a, b, c = banks.folders.values()
    (tmp_path / "job.toml").write_text('kind = "toy"\ntitle = "from a file"\n')
    said = p2pfl("propose", a, tmp_path / "job.toml", "--min-members", 2)
    job = said.split()[2].rstrip(":")
    assert "it waits for bank-b, bank-c" in said
    assert "has not received it yet" in p2pfl("jobs", a, job)
    assert "needs 2 members, and only bank-a approved" in p2pfl("start", a, job, code=2)
    banks.carry()
    assert "WAITS FOR YOU" in p2pfl("jobs", b)
    headings = [line.split(":")[0].strip() for line in p2pfl("approve", "--yes", b, job).splitlines()[2:8]]
    assert headings == ["it reads", "it sends", "others learn", "noise", "code", "who takes part"]
    assert "only bank-a, who proposed it" in p2pfl("withdraw", b, job, code=2)
    banks.carry()
    assert "starts with bank-a, bank-b" in p2pfl("start", a, job)
    banks.carry()
    assert "has started without bank-c" in p2pfl("approve", "--yes", c, job, code=2)
    p2pfl("withdraw", a, job)
    assert [each["state"] for each in json.loads(p2pfl("jobs", a, "--json"))["jobs"]] == ["withdrawn"]


def test_another_members_words_stay_text(banks, p2pfl):
    words = "\x1b[2Jx\n  noise:  much\r\u202e[bold]"
    job = banks.propose(title=words, note=words)
    banks["bank-b"].job(job.id).refuse(words)
    banks.carry()
    folder = banks.folders["bank-c"]
    for said in (p2pfl("jobs", folder), p2pfl("jobs", folder, job.id), p2pfl("ledger", folder)):
        assert "[bold]" in said
        assert all(line.isprintable() and not line.startswith("  noise:  much") for line in said.split("\n"))
    with pytest.raises(JobEnded, match="refused") as ended:
        job.result()
    assert str(ended.value).isprintable()


@pytest.mark.parametrize(
    ("values", "fault"),
    [
        ({"members": ["bank-x"]}, "bank-x is not a member"),
        ({"members": ["bank-a"]}, "needs another member"),
        ({"min_members": 4}, "from 2 to 3"),
        ({"dataset": "lones"}, "choose one of loans"),
        ({"title": "x" * 201}, "at most 200"),
        ({"rounds": 3}, "unknown key"),
        ({"name": "mine"}, "only the consortium's charter"),
        ({"real_kind": "other"}, "its settings are other"),
        ({"options": {"id": ["x"]}}, "unknown key"),
    ],
)
def test_a_wrong_proposal_is_refused_in_one_line_and_leaves_nothing(banks, values, fault):
    with pytest.raises(InvalidConfig, match=fault):
        banks["bank-a"].propose({"kind": "toy"}, **values)
    assert not banks["bank-a"].jobs()
    assert not list(banks.folders["bank-a"].glob("jobs/*"))


def test_a_member_whose_peer_takes_no_jobs_cannot_be_invited(banks):
    file = banks["bank-a"].file
    file.create()
    write_peer_state(file, PeerState(without_jobs=("bank-c",)))
    with exclusive(file.folder, "", SERVE_LOCK):
        with pytest.raises(InvalidConfig, match="bank-c takes no jobs"):
            banks.propose()
        banks.propose(members=["bank-b"])


def test_data_that_does_not_fit_approves_nothing(banks):
    banks.add_dataset("bank-a", "credits", "loans.csv")
    job = banks.propose(dataset="credits")
    banks.add_dataset("bank-b", "bad", "bad.csv", is_bad=True)
    with pytest.raises(InvalidConfig, match="choose one with --dataset"):
        banks["bank-b"].job(job.id).approve()
    with pytest.raises(InvalidConfig, match="does not fit"):
        banks["bank-b"].job(job.id).approve("bad")
    assert banks["bank-b"].job(job.id).waits_for_you


def test_a_failed_check_stays_in_sight_of_its_member_and_of_no_other(banks, p2pfl):
    job, (a, b, _) = banks.propose(), banks.folders.values()
    write_peer_state(banks["bank-a"].file, PeerState(received={job.id: OTHERS}))
    before = p2pfl("jobs", a, job.id)
    assert "ask bank-b, bank-c: a member whose data fails" in before
    banks.add_dataset("bank-b", "bad", "bad.csv", is_bad=True)
    p2pfl("approve", "--yes", b, job.id, "--dataset", "bad", code=2)
    JobFolder.of(banks["bank-b"].file.home, job.id).note_problem("policy 1 does not approve it")  # as its peer does
    banks.carry()
    assert "WAITS FOR YOU: the check failed" in p2pfl("jobs", b)
    assert "problem here: the data does not fit" in (shown := p2pfl("jobs", b, job.id))
    assert "--reason" in shown.splitlines()[-1]
    assert f"job {job.id[:8]} has failed its check here" in p2pfl("status", b)
    assert p2pfl("jobs", a, job.id) == before
    view = banks["bank-b"].job(job.id).approve("loans").view()
    assert (view.problem, view.check_failed) == ("", False)


def test_a_fifth_open_job_and_too_many_proposals_are_refused(banks, monkeypatch):
    monkeypatch.setattr(limits, "MAX_OPEN_PROPOSALS", 5)
    jobs = [banks.propose(approvers=["bank-b"] if number < 4 else []) for number in range(5)]
    with pytest.raises(InvalidConfig, match="has 4 open jobs"):
        banks["bank-b"].job(jobs[4].id).approve()
    with pytest.raises(InvalidConfig, match="5 open proposals"):
        banks.propose()
    banks["bank-b"].job(jobs[0].id).refuse()
    banks["bank-b"].job(jobs[4].id).approve()


def test_a_budget_is_checked_at_the_approval_and_again_before_the_signature(banks):
    banks.add_dataset("bank-b", "loans", "loans.csv", epsilon=8.0)
    with pytest.raises(InvalidConfig, match="has no differential privacy"):
        banks.propose(approvers=OTHERS)
    first, second = (banks.propose(approvers=OTHERS, epsilon=6.0) for _ in range(2))
    banks.run(first)
    with pytest.raises(InvalidConfig, match=r"6\.0\d is spent; this job would make it 9\."):
        banks.run(second)
    assert second.state == "signing"
    with pytest.raises(InvalidConfig, match="is spent"):
        banks.propose(approvers=OTHERS, epsilon=5.0)
    assert banks.run(banks.propose(approvers=OTHERS, epsilon=4.0)).state == "done"


def test_each_versions_training_is_charged_to_the_default_data_set(banks):
    banks.add_dataset("bank-a", "default", "loans.csv", epsilon=8.0)
    file = banks["bank-a"].file
    model = {"file": "m", "sha256": "0" * 64, "parameters": 10}
    terms = {"name": "banks", "task": {"source": "digits", "sha256": "0" * 64}, "model": model}
    noisy = {"training": {"rounds": 1000, "clip_norm": 1.0}, "privacy": {"noise": 10.0, "epsilon": 3.0}}

    def charge(number, **values):
        charter = Charter.model_validate({**terms, "version": number, **values})
        file.ledger.present = charter.hash().hex()
        file.ledger.versions[file.ledger.present] = Version(charter, 0.0)
        charge_own_training(file)

    charge(2, **noisy)
    charge(2, **noisy)
    with pytest.raises(InvalidConfig, match=r"version 3 does not train here.* 6\.\d+ is spent"):
        charge(3, **noisy)
    with pytest.raises(InvalidConfig, match="has no differential privacy"):
        charge(4)


def by_policy(banks, job):
    """Do what the peer of bank-b has its process do; return whether that approved."""
    file = banks["bank-b"].file
    apply_policies(file, banks["bank-b"].signer, file.find(job.id))
    return "bank-b" in banks["bank-b"].job(job.id).approved


def test_without_a_policy_nothing_is_approved_and_with_one_so_many_a_day(banks):
    assert not by_policy(banks, banks.propose())
    banks.configure("bank-b", lambda values: values.update(approve=[POLICY | {"per_day": 2}]))
    assert by_policy(banks, banks.propose())
    assert by_policy(banks, banks.propose())
    with pytest.raises(InvalidConfig, match="has approved 2 jobs in the last 24 hours"):
        by_policy(banks, banks.propose())


@pytest.mark.parametrize(
    ("policy", "values", "objection"),
    [
        ({}, {"by": "bank-c"}, "proposers do not list bank-c"),
        ({"members": ["bank-a"], "min_members": 2}, {"min_members": 2}, "members do not list bank-c"),
        ({}, {"min_members": 2}, "could run with 2 members"),
        ({"columns": ["age"]}, {"columns": ["age", "income"]}, "columns do not list income"),
        ({"columns": ["age"]}, {}, "columns do not list any column"),
        ({"tasks": ["1" * 64]}, {"tasks": ["2" * 64]}, "tasks do not list 2222"),
        ({"expressions": ["age < 97"]}, {"expressions": ["age > 97"]}, "expressions do not list age > 97"),
        ({}, {"warning": "few rows"}, "few rows"),
    ],
)
def test_a_policy_approves_only_what_it_lists(banks, policy, values, objection):
    banks.configure("bank-b", lambda settings: settings.update(approve=[POLICY | policy]))
    with pytest.raises(InvalidConfig, match=objection):
        by_policy(banks, banks.propose(**values, tell=print))


def test_a_misspelled_kind_in_a_policy_is_noticed(banks):
    banks.configure("bank-b", lambda values: values.update(approve=[POLICY | {"kinds": ["trainig"]}]))
    with pytest.raises(InvalidConfig, match="'trainig' is no kind"):
        verify_policies(banks["bank-b"].file.home)


def test_a_writer_that_dies_at_any_byte_loses_no_earlier_entry(banks):
    job, folder = banks.propose(), banks.folders["bank-b"]
    path, signer = folder / "ledger" / "entries", banks["bank-b"].signer
    before, line = path.read_bytes(), banks["bank-a"].file.ledger.entries[0].line
    for length in (1, 64, len(line) // 2, len(line)):
        path.write_bytes(before + line[:length])
        (folder / "ledger" / "not-restored").write_text("")
        file = Consortium(folder).file
        decisions.refuse(file, signer, file.find(job.id), "no")
        assert [entry.body.content.type for entry in Consortium(folder).file.ledger.entries] == [
            "propose",
            "approve",
            "refuse",
        ]


@pytest.mark.parametrize("backup", ["without the marker", "with the marker", "over the folder"])
def test_a_restored_folder_signs_nothing_until_it_is_confirmed_and_gets_its_costs_back(banks, p2pfl, tmp_path, backup):
    banks.add_dataset("bank-b", "loans", "loans.csv", epsilon=8.0)
    banks.carry()
    folder = banks.folders["bank-b"]
    shutil.copytree(folder / "ledger", tmp_path / "backup")
    banks.run(banks.propose(approvers=OTHERS, epsilon=6.0))
    if backup != "with the marker":
        (tmp_path / "backup" / "not-restored").unlink()
    if backup != "over the folder":
        shutil.rmtree(folder / "ledger")
    shutil.copytree(tmp_path / "backup", folder / "ledger", dirs_exist_ok=True)
    del banks._clients["bank-b"]
    assert banks["bank-b"].file.is_restored == (backup != "with the marker")
    job = banks.propose(epsilon=6.0)
    assert "seems to be restored" in p2pfl("approve", "--yes", folder, job.id, code=2)
    assert "add --yes" in p2pfl("ledger", folder, "--confirm", code=2)
    confirmed = p2pfl("ledger", folder, "--confirm", "--yes")
    assert "may be missing from: bank-a, bank-c" in confirmed
    assert "can show too little as spent" in confirmed
    assert "is spent; this job would make it 9." in p2pfl("approve", "--yes", folder, job.id, code=2)
