"""What members learn of each other when the consortium changes: a new member, a removed one, and their contacts."""

import shutil

import pytest

from p2pfl import studies
from p2pfl.commands.membership.joining import _own_folder
from p2pfl.commands.membership.new_member import MemberOptions, open_member
from p2pfl.core.causes import Cause
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.consortium.endings import failed_end
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.consortium.policies import apply_policies
from p2pfl.node.disk.home import change_settings, open_home
from tests.living import BANKS, Living, make_consortium
from tests.node.charter.versions import put_in_force
from tests.node.consortium.offline import Offline

STUDY = studies.Describe(columns=["income"])


def ignore(_):
    """Take the lines of a check, whose warnings would otherwise be errors here."""


def approved_study(banks, names, **options):
    job = banks["bank-a"].propose(STUDY, tell=ignore)
    banks.carry()
    for name in names:
        banks[name].job(job.id).approve(tell=ignore, **options.get(name, {}))
    banks.carry()
    return job


def test_a_new_members_first_study_warns_and_without_its_consent_is_refused(tmp_path):
    folders = make_consortium(tmp_path)
    charter = Consortium(folders["bank-a"]).file.charter
    put_in_force(folders, charter, 2, BANKS[:3])
    old = Offline({name: folders[name] for name in BANKS[:3]})
    old.run(approved_study(old, BANKS[1:3]))
    put_in_force(folders, charter, 3, BANKS)
    policy = {"kinds": ["describe"], "proposers": ["bank-a"], "members": BANKS[:3], "dataset": "loans"}
    change_settings(open_home(folders["bank-d"]), {"approve": [policy]})
    banks = Offline(folders)
    job = approved_study(banks, BANKS[1:3])
    new = banks["bank-d"]
    with pytest.raises(InvalidConfig, match="was in studies before, under another key or folder"):
        apply_policies(new.file, new.signer, new.file.find(job.id))
    told = []
    new.job(job.id).approve(tell=told.append)
    assert any("unless you approve with --consent bank-d" in line for line in told)
    banks.carry()
    banks.step("bank-a", job)
    with pytest.raises(InvalidConfig):
        banks.step("bank-b", job)
    banks.carry()
    assert new.job(job.id).state == "refused"
    assert "--consent bank-d" in new.job(job.id).refused["bank-b"]

    assert banks.run(approved_study(banks, BANKS[1:], **{"bank-d": {"consent": ["bank-d"]}})).state == "done"
    job = approved_study(banks, ())
    apply_policies(new.file, new.signer, new.file.find(job.id))
    assert "bank-d" in new.job(job.id).approved


def test_a_folder_from_a_backup_that_was_made_before_a_study_ran_is_a_warning(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    job = approved_study(banks, BANKS[1:3])
    folder = job.terms().folder
    shutil.copytree(folder, tmp_path / "backup")
    banks.run(job)
    shutil.rmtree(folder)
    shutil.copytree(tmp_path / "backup", folder)
    with pytest.warns(UserWarning, match=f"the record of the rows of job {job.id[:8]} is missing"):
        banks["bank-a"].propose(STUDY)


@pytest.mark.parametrize(
    ("copied", "warning"),
    [((), "under another key or folder"), (("ledger", "jobs"), "by only 1")],
    ids=["lost", "kept"],
)
def test_a_member_with_a_new_key_is_warned_or_has_its_history(tmp_path, copied, warning):
    old = Offline(make_consortium(tmp_path, BANKS[:3]))
    old.run(approved_study(old, BANKS[1:3]))
    (tmp_path / "new").mkdir()
    folder = make_consortium(tmp_path / "new", BANKS[:3])["bank-a"]
    for name in copied:
        shutil.copytree(old.folders["bank-a"] / name, folder / name)
    put_in_force(old.folders | {"bank-a": folder}, old["bank-a"].file.charter, 2, BANKS[:3])
    with (folder / "loans.csv").open("a") as table:
        table.write("30,40000,0.5,north,no\n")
    told = []
    Consortium(folder).propose(STUDY, tell=told.append)
    assert any(warning in line for line in told)


def test_a_proposal_that_a_change_of_the_charter_has_ended_says_so(banks):
    job = banks.propose()
    put_in_force(banks.folders, banks["bank-a"].file.charter, 2, BANKS[:3])
    assert (job.state, job.view().status()) == ("lapsed", "the consortium's charter has changed before it began")


@pytest.mark.long
@pytest.mark.timeout(900)
def test_contacts_reach_the_others_and_a_member_that_was_removed_while_away_is_told(tmp_path, p2pfl):
    folders = make_consortium(tmp_path, BANKS[:3], settings={"bank-b": {"contact": "数据办公室,\n<b@example.org>"}})
    put_in_force(folders, Consortium(folders["bank-a"]).file.charter, 2, BANKS[:2])
    with Living(folders) as living:
        living.start("bank-a", "bank-b")
        living.until(lambda: living["bank-a"].contacts == {"bank-b": "数据办公室, <b@example.org>"})
        living.configure("bank-b", lambda values: values.update(contact="c@example.org"))
        living.until(lambda: living["bank-a"].contacts == {"bank-b": "c@example.org"})
        living.kill("bank-b")
        living.until(lambda: 'the contact of bank-b: "c@example.org"' in p2pfl("jobs", folders["bank-a"]))
        with Living({"bank-c": folders["bank-c"]}) as removed:
            removed.start()
            removed.until(lambda: "turned away by bank-a" in removed.log("bank-c"))
            assert "according to whom this peer is no member" in p2pfl("jobs", folders["bank-c"])


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_training_begins_without_a_member_that_has_failed_and_keeps_its_rows_held_out(tmp_path, p2pfl):
    folders = make_consortium(tmp_path)
    terms = {"training": {"rounds": 3}, "deadlines": {"start": 3600.0}}
    banks = Offline(folders)
    job = banks["bank-a"].propose(target="default", task="tabular@2", epsilon="none", tell=ignore, **terms)
    banks.carry()
    for name in BANKS[1:]:
        banks[name].job(job.id).approve(tell=ignore)
    banks.carry()
    for name in ("bank-a", *BANKS):
        banks.step(name, job)
    failing = banks["bank-d"]
    decisions.end(failing.file, failing.signer, failing.file.find(job.id), failed_end(job.id, "failed", Cause.TABLE))
    banks.carry()
    with Living(folders) as living:
        assert living.start(*BANKS[:3]).finish(job).state == "done"

    measured = p2pfl("evaluate", folders["bank-a"], "--job", job.id)
    table = folders["bank-a"] / "loans.csv"
    header, *rows = table.read_text().splitlines(keepends=True)
    table.write_text("".join([header, *reversed(rows)]))
    assert p2pfl("evaluate", folders["bank-a"], "--job", job.id) == measured


def test_joining_with_the_old_folder_keeps_its_history_under_a_new_key(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    banks.run(approved_study(banks, BANKS[1:3]))
    folder, charter = banks.folders["bank-a"], banks["bank-a"].file.charter
    open_home(folder).identity_path.unlink()
    assert _own_folder(folder, "bank-e") == folder / "bank-e"
    open_member(_own_folder(folder, "bank-a"), MemberOptions(announce=["127.0.0.1:4001"]))
    put_in_force(banks.folders, charter, 2, BANKS[:3])
    with (folder / "loans.csv").open("a") as table:
        table.write("30,40000,0.5,north,no\n")
    told = []
    Consortium(folder).propose(STUDY, tell=told.append)
    assert any("by only 1" in line for line in told)
