"""A failing notice holds up no other, an outage loses none, and none deploys an older model over a newer one."""

import json
import os
import shutil
import subprocess

import pytest
import trio
import trio.testing

from p2pfl.core.config import PeerConfig
from p2pfl.node.disk.home import Home, change_settings
from p2pfl.node.upkeep import outbox
from p2pfl.node.upkeep.notices import Notice
from p2pfl.node.upkeep.outbox_file import OUTBOX_FILE, read_queues
from p2pfl.node.upkeep.sending import NotSent
from p2pfl.node.upkeep.targets import targets_of
from tests.docs.deploy_hook import hook_command


def ended(job, **values):
    values = {"event": "script_ended", "exit_code": 0, "output": job, "result": f"{job}/result"} | values
    return Notice(member="ant", about=job, subject=f"job {job}", text="", **values)


class Receiver:
    """A command that fails for its first `outage` calls, and for the outputs in `rejected`."""

    def __init__(self, folder):
        self.folder = folder
        self.home = Home(folder, PeerConfig(name="ant", notices={"command": ["deploy"]}))
        self.outage = 0
        self.rejected = set()
        self.taken = []
        self.log = []

    async def send(self, home, target, notice):
        self.outage -= 1
        if self.outage >= 0 or notice.output in self.rejected:
            raise NotSent("it has ended with code 1")
        self.taken.append(notice)

    def serve(self, *notices, seconds=60, after=0, **options):
        """Start a peer's outbox, post the notices `after` some seconds, and stop it `seconds` later."""

        async def run():
            box = outbox.Outbox(self.folder, lambda line, _: self.log.append(line))
            with trio.move_on_after(after + seconds):
                async with trio.open_nursery() as nursery:
                    box.post(self.home, [], nursery, **options)
                    await trio.sleep(after)
                    box.post(self.home, notices, nursery, **options)

        trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))

    @property
    def deployed(self):
        return [each.output for each in self.taken if each.exit_code == 0 and not each.is_evaluation]


@pytest.fixture
def receiver(tmp_path, monkeypatch):
    receiver = Receiver(tmp_path)
    monkeypatch.setattr(outbox, "send", receiver.send)
    return receiver


def test_status_names_a_failing_notice_and_later_ones_go_out(receiver, banks, p2pfl):
    banks.propose()
    file = banks["bank-b"].file
    receiver.home = change_settings(file.home, {"notices": {"command": ["deploy"]}})
    receiver.folder = file.folder
    receiver.rejected = {"jan", "feb"}
    receiver.serve(ended("jan"), ended("feb"))
    assert '("job feb") is set aside, and tried again later: it has ended' in p2pfl("status", file.home.path)
    receiver.serve(ended("mar"), after=10_000, seconds=10)
    assert receiver.deployed == ["mar"]
    assert '("job jan") is set aside for good' in p2pfl("status", file.home.path)
    receiver.rejected = set()
    receiver.serve()
    assert receiver.deployed == ["mar"]


@pytest.mark.parametrize("calls", range(12))
def test_whenever_an_outage_ends_all_notices_arrive_and_no_model_replaces_a_newer_one(receiver, calls):
    receiver.outage = calls
    receiver.serve(*map(ended, "123"))
    assert sorted(each.about for each in receiver.taken) == [*"123"]
    assert receiver.deployed == sorted({*receiver.deployed, "3"})


def test_only_a_notice_that_was_overtaken_is_given_up(receiver, monkeypatch):
    monkeypatch.setattr(outbox, "KEPT_SECONDS", -1)
    jobs = [*map(str, range(60))]
    receiver.rejected = set(jobs)
    receiver.serve(*map(ended, jobs), seconds=86_400)
    receiver.rejected = {"bad"}
    receiver.serve(ended("bad"), ended("later", exit_code=1))
    assert receiver.deployed == jobs
    assert "a notification to the command is given up: job bad" in receiver.log
    assert not any(read_queues(receiver.folder).values())


def test_a_model_is_deployed_late_if_no_newer_one_came(receiver):
    receiver.rejected = {"jan"}
    receiver.serve(ended("jan"), ended("test", is_evaluation=True), ended("feb", exit_code=1))
    assert len(receiver.taken) == 2
    receiver.rejected = set()
    receiver.serve()
    assert receiver.deployed == ["jan"]


@pytest.mark.parametrize(("dataset", "first_job", "late"), [("b", "feb", ["jan"]), ("a", "feb", []), ("b", "jan", [])])
def test_only_a_training_of_the_same_dataset_or_chain_outdates_a_model(receiver, dataset, first_job, late):
    receiver.rejected = {"jan"}
    receiver.serve(ended("jan", dataset="a", first_job="jan"), ended("feb", dataset=dataset, first_job=first_job))
    receiver.rejected = set()
    receiver.serve()
    assert receiver.deployed == ["feb", *late]


@pytest.mark.parametrize(("is_restored", "deployed"), [(False, ["jan"]), (True, [])])
def test_the_queue_of_an_earlier_release_is_sent_but_a_backups_deploys_nothing(receiver, is_restored, deployed):
    stored = {targets_of(receiver.home)[0].id: [ended("jan").model_dump(exclude={"is_evaluation"})]}
    (receiver.folder / OUTBOX_FILE).write_text(json.dumps(stored))
    receiver.serve(is_restored=is_restored)
    assert [each.about for each in receiver.taken] == ["jan"]
    assert receiver.deployed == deployed


@pytest.mark.skipif(not shutil.which("jq"), reason="needs jq")
def test_the_manuals_hook_deploys_only_the_newest_result_of_a_training_with_all_its_files(tmp_path):
    production = tmp_path / "in production" / "current"
    command = hook_command(production)
    names = ("p2pfl-result.safetensors", "p2pfl-result.inputs.json", "classes.json")
    for day, job in enumerate(("jan", "feb", "mar"), 1):
        (tmp_path / job).mkdir()
        for name in names:
            (tmp_path / job / name).write_text(job)
            os.utime(tmp_path / job / name, (day * 86_400,) * 2)

    def notify(job, **values):
        line = ended(job, **values).model_dump_json()
        code = subprocess.run(command, input=line, text=True, cwd=tmp_path, check=False).returncode
        (deployed,) = {(production / name).read_text() for name in names}
        return code, deployed

    assert notify("feb") == (0, "feb")
    assert notify("feb") == (0, "feb")
    assert notify("jan") == (1, "feb")  # A wrong clock looks the same, so `status` must name it.
    assert notify("mar", is_evaluation=True, result=None) == (0, "feb")
    assert notify("mar", exit_code=1) == (0, "feb")
    assert notify("unsaved") == (1, "feb")
    assert notify("mar") == (0, "mar")
