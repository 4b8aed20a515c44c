"""The page in a real Chromium, with real peers."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from p2pfl.demo.consortium import serving
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.audit_file import NotVerified
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk.page_access import Access
from p2pfl.node.disk.store import is_held
from tests.living import BANKS, PATIENCE, Living, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import measured_job, trial_in

pytestmark = pytest.mark.timeout(2 * PATIENCE)


def p2pfl(*words):
    return subprocess.run([sys.executable, "-m", "p2pfl", *words], capture_output=True, text=True, check=True).stdout


def download(page, name, folder):
    with page.expect_download() as begun:
        page.get_by_role("link", name=name, exact=True).click()
    begun.value.save_as(folder / name)
    return folder / name


def test_from_a_proposal_to_its_result(browser, tmp_path):
    folders, fetched = make_consortium(tmp_path, BANKS[:2]), []
    browser.on("request", lambda request: fetched.append(request.url))
    with Living(folders) as banks, serving(folders["bank-a"], "--page") as peer:
        banks.start("bank-b")
        banks.until(lambda: banks["bank-a"].peer.linked or peer.poll() is not None)
        link = Access(folders["bank-a"]).new_link()
        study = {"kind": "regression", "formula": "debt ~ age", "open_sums": True}
        job = banks["bank-b"].propose(study, title="<i>Debts</i>", tell=lambda _: None)
        browser.goto(link)
        browser.get_by_role("link", name="Review").press("Enter")
        assert browser.inner_text("h1") == "<i>Debts</i>"
        browser.get_by_role("button", name="Approve and sign").press("Enter")
        browser.get_by_text("2 of 2 members signed this result").wait_for()
        assert f"{banks.finish(job).result()['coefficients']['estimate'][1]:#.4g}" in browser.inner_text("table.data")
        assert browser.locator("svg circle").count() == 1
        assert "Intercept" in download(browser, "coefficients.csv", tmp_path).read_text()
        assert audit(download(browser, f"{job.id[:8]}.passport", tmp_path)).named_by == BANKS[:2]
        browser.set_viewport_size({"width": 360, "height": 700})
        browser.get_by_role("link", name="中文").click()
        browser.get_by_text("此任务会透露什么").wait_for()
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360
    assert {url.split("/")[2] for url in fetched} == {link.split("/")[2]}


def test_a_series_is_approved_with_one_click(browser, tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    first = banks["bank-b"].propose(like=trial_in(tmp_path), parameters={"lr": [0.01, 0.1, 1.0]})
    banks.carry()
    folder = banks.folders["bank-a"]
    jobs = banks["bank-a"].job(first.id).series()
    with serving(folder, "--page"):
        banks.until(lambda: is_held(folder / "page"))
        browser.goto(Access(folder).new_link())
        browser.get_by_role("link", name="Review").first.click()
        assert re.findall(r"lr=\S+", browser.inner_text("table.data")) == ["lr=0.01", "lr=0.1", "lr=1.0"]
        browser.screenshot(path=tmp_path / "series.png", full_page=True)
        browser.get_by_role("link", name=first.id[:8]).click()
        browser.get_by_role("button", name="Approve only this job").click()
        browser.get_by_text("You have approved.").wait_for()
        assert ["bank-a" in job.approved for job in jobs] == [True, False, False]
        browser.get_by_role("link", name=jobs[1].id[:8]).click()
        browser.set_viewport_size({"width": 360, "height": 700})
        browser.get_by_role("link", name="中文").click()
        browser.get_by_text("隐私总开销").wait_for()
        assert not re.search("[a-z]+ [a-z]+ [a-z]+", browser.inner_text("main"))
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360
        browser.get_by_role("button", name="批准全部 2 个任务").click()
        banks.until(lambda: all("bank-a" in job.approved for job in jobs))


@pytest.mark.long
def test_shared_metrics_have_curves_and_come_with_the_model(browser, tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    job, _ = measured_job(banks, tmp_path)
    folder = banks.folders["bank-a"]
    with serving(folder, "--page"):
        banks.until(lambda: is_held(folder / "page"))
        browser.goto(Access(folder).new_link())
        browser.get_by_role("link", name=job.title).first.click()
        lines = browser.get_by_role("img", name="By round").first.locator("polyline")
        heights = [float(point.split(",")[1]) for point in lines.first.get_attribute("points").split()]
        assert heights[0] > heights[1] > heights[3] > heights[2], "SVG counts downward"
        assert lines.count() == 2
        assert lines.first.bounding_box()["width"] > 200
        assert re.search(r"auc\s+0.8750\s+0.7750", browser.inner_text("main"))
        assert "<b>matrix over all members" in browser.inner_text("main")
        assert json.loads(download(browser, "shared-metrics.json", tmp_path).read_text())["rounds"] == 2
        assert b"secret" not in download(browser, "totals.safetensors", tmp_path).read_bytes()
        browser.screenshot(path=tmp_path / "job.png", full_page=True)
        browser.set_viewport_size({"width": 360, "height": 700})
        browser.get_by_role("link", name="中文").click()
        browser.get_by_text("最终模型是第 2 轮的模型").wait_for()
        assert browser.evaluate("document.documentElement.scrollWidth") <= 360


@pytest.mark.long
def test_a_session_outlives_the_pages_process_but_not_the_peer(browser, tmp_path):
    folders = make_consortium(tmp_path, BANKS[:2])
    with Living(folders) as banks:
        with serving(folders["bank-a"], "--page") as banks.processes["bank-a"]:
            banks.until(lambda: is_held(folders["bank-a"] / "page"))
            browser.goto(p2pfl("page", folders["bank-a"]).strip())
            browser.get_by_role("link", name="Ledger").click()
            os.kill(*banks.children("bank-a"), signal.SIGKILL)
            assert browser.reload().ok
        with serving(folders["bank-a"], "--page") as banks.processes["bank-a"]:
            banks.until(lambda: is_held(folders["bank-a"] / "page"))
            assert browser.reload().status == 401, "any program may have had the port"


@pytest.mark.long
def test_the_demo_shows_what_each_member_contributed_and_an_auditor_checks_it(browser, tmp_path):
    from p2pfl.studies.job.contribution_audit import check_evidence

    command = [sys.executable, "-m", "p2pfl", "demo", "--page", "--run", tmp_path / "demo"]
    with ExitStack() as stack:
        demo = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        stack.callback(demo.terminate)
        browser.goto(next(line for line in demo.stdout if line.startswith("http")).strip())
        browser.get_by_role("link", name="A common default model").click()
        browser.get_by_text("Technical details").click()
        browser.get_by_text(re.compile("HOW GOOD YOUR DATA IS")).wait_for()
        browser.get_by_role("button", name="Approve and sign").click()
        browser.get_by_text("4 of 4 members signed this result").wait_for()
        shown, job = browser.inner_text("main"), browser.url.rpartition("/")[2]
        download(browser, f"model-{job[:8]}.safetensors.passport", tmp_path)
        assert not audit(download(browser, f"model-{job[:8]}.safetensors", tmp_path)).findings

    members = json.loads(p2pfl("contributions", tmp_path / "demo/bank-a", job, "--json"))["members"]
    assert members == {
        name: vars(part) for name, part in Consortium(tmp_path / "demo/bank-a").job(job).contributions().members.items()
    }
    assert min(members, key=lambda name: members[name]["share"]) == "bank-d"
    assert sum(round(100 * each["payment"]) for each in members.values()) == 0
    assert re.search(rf"bank-d.*{members['bank-d']['payment']:+,.2f}".replace("+", r"\+"), shown)
    assert "your benefit" not in shown, "only the comparison has a figure for training alone"
    assert set(re.findall(r"in (\d+) of \d+ rounds", shown)) == {str(each["rounds"]) for each in members.values()}
    assert "ask for an audit" not in shown

    p2pfl("contributions", tmp_path / "demo/bank-a", job, "--output", evidence := tmp_path / "evidence")
    assert check_evidence(evidence).value == pytest.approx(members["bank-a"]["value"], abs=1e-4)
    shutil.copy(tmp_path / "demo/bank-b/jobs" / job / "contributions/alone.safetensors", evidence)
    with pytest.raises(NotVerified, match="named before the sum"):
        check_evidence(evidence)
    (evidence / "basis.json").write_text("{}")
    with pytest.raises(NotVerified, match="members signed"):
        check_evidence(evidence)
