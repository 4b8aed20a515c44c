"""The page and `p2pfl jobs` say when a job's table has changed."""

from pathlib import Path

import numpy as np
import pytest

from p2pfl.commands.text.jobs import result_lines
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk import data_digests
from p2pfl.node.disk.data_digests import keep_used_data, notes_on_change
from p2pfl.node.disk.dataset import Dataset, DatasetLimits
from tests.studies.noisy.banks import EACH, approved, offline_banks
from tests.studies.noisy.people import STUDIES, answer_of, people
from tests.web.browser import Browser


@pytest.fixture
def job(tmp_path, monkeypatch):
    """A study that is done, with the record of its table."""
    banks = offline_banks(tmp_path)
    random = np.random.default_rng(0)
    answer = answer_of(STUDIES["describe"], people(3000, random), random)
    monkeypatch.setattr("p2pfl.studies.job.kind.agreed_answer", lambda _: answer)
    finished = banks.run(approved(banks, EACH["describe"])).finished()
    keep_used_data(finished.folder, finished.dataset.data)
    return finished


def test_a_change_after_the_job_or_between_its_starts_is_told(job):
    page = Browser(job.home.path).enter()

    def told():
        printed = "\n".join(result_lines(Consortium(job.home.path).job(job.id)))
        shown = page.ask(f"zh/jobs/{job.id}").text
        changes = ("since this job read it" in printed, "between two starts" in printed)
        assert ("在本任务读取之后已变化" in shown, "两次启动之间" in shown) == changes
        return changes

    assert told() == (False, False)
    with Path(job.dataset.data["path"]).open("a") as table:
        table.write("\n")
    assert told() == (True, False)
    keep_used_data(job.folder, job.dataset.data)
    assert told() == (False, True)


def test_the_page_does_not_read_a_large_table(job, monkeypatch):
    monkeypatch.setattr(data_digests, "QUICK_BYTES", 10)
    monkeypatch.delattr(data_digests, "digests_of")
    shown = Browser(job.home.path).enter().ask(f"zh/jobs/{job.id}").text
    assert "太大" in shown
    assert "p2pfl jobs" not in shown


def test_a_folder_is_large_by_the_number_of_its_files(tmp_path, monkeypatch):
    monkeypatch.setattr(data_digests, "QUICK_FILES", 1)
    scans = tmp_path / "scans"
    scans.mkdir()
    dataset = Dataset("scans", {"path": str(scans)}, DatasetLimits())
    (scans / "1.png").touch()
    keep_used_data(tmp_path, dataset.data)
    assert not notes_on_change(tmp_path, dataset, quickly=True)
    (scans / "2.png").touch()
    assert "too large" in notes_on_change(tmp_path, dataset, quickly=True)[0]
    assert "has changed" in notes_on_change(tmp_path, dataset)[0]
    (tmp_path / data_digests.DATA_FILE).unlink()
    assert not notes_on_change(tmp_path, dataset, quickly=True)


def test_a_download_reads_no_table(job, monkeypatch):
    monkeypatch.delattr(data_digests, "digests_of")
    page = Browser(job.home.path).enter()
    assert page.ask(f"en/jobs/{job.id}/answer.json").status == 200
