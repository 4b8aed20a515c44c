"""A job's files, stale pages, live updates and the lists, in Chromium. The members have no peers."""

# ruff: noqa: F811 - fixtures

import itertools
import json
import re

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import p2pfl as library
from p2pfl.core.causes import Cause
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Evaluated, PeerFinished
from p2pfl.gossip.consortium.endings import failed_end
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.consortium import decisions
from p2pfl.node.consortium.audit import audit
from p2pfl.node.consortium.audit_file import NotVerified
from p2pfl.node.consortium.change_proposal import propose_change
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.comparison_state import ComparisonState
from p2pfl.node.consortium.job_folder import JobFolder, Step
from p2pfl.node.disk import shared_values
from p2pfl.node.disk.mistakes_file import Mistake, add_mistake
from p2pfl.node.disk.model_comparison import MODELS, Comparison, Gain, Interval
from p2pfl.node.disk.own_statistics import Own, OwnStatisticsFiles, note_script
from p2pfl.node.disk.page_access import Access
from p2pfl.node.disk.run_files import MODEL_FILE, STOPS_FILE
from p2pfl.node.disk.tracefile import TRACE_FILE, TraceWriter
from p2pfl.node.monitoring.status_file import STATUS_FILE, LastRound, Progress
from p2pfl.web import visit
from p2pfl.web.language import reword, translate
from tests.living import (
    BANKS,
    living,  # noqa: F401
    make_consortium,
)
from tests.node.consortium import surveys
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import finish, measured_job, trial_in
from tests.vertical.trained_pair import Pair
from tests.web.browser import DESCRIBE
from tests.web.chromium import chromium, tab  # noqa: F401

FOCUSED = "document.activeElement.textContent"


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, BANKS[:3]))


@pytest.fixture
def home(banks):
    return banks.folders["bank-a"]


@pytest.fixture
def often(monkeypatch):
    monkeypatch.setattr(visit, "REFRESH_SECONDS", 0.1)


def proposed(banks, values=DESCRIBE, **keys):
    """Return a job of bank-b as bank-a sees it."""
    job = banks["bank-b"].propose(values, tell=print, **keys)
    banks.carry()
    return banks["bank-a"].job(job.id)


def started(banks, job):
    for name in ("bank-a", "bank-c"):
        banks[name].job(job.id).approve(tell=print)
    banks.carry()
    for name in (job.proposer, *job.invited):
        banks.step(name, job)
    run = job.in_force().folder / "run"
    run.mkdir(exist_ok=True)
    return run


def named(job, file=MODEL_FILE):
    return file.replace(".", f"-{job.id[:8]}.")


def end_trace(job, *events):
    run = job.finished().folder / "run"
    trace = TraceWriter(run / TRACE_FILE, traffic=lambda: (0, 0))
    for event in (*events, PeerFinished("done", 4, agreed=True, reason="")):
        trace.write(event)
    trace.close()
    return run


def test_the_download_is_the_export_also_with_tied_weights(tab, banks, home, tmp_path, p2pfl):
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3))
    model[1].weight = model[0].weight
    trial = trial_in(tmp_path)
    library.save_model(model, trial / "start.safetensors")
    job = finish(banks, banks["bank-a"].propose(like=trial))
    run = end_trace(job)
    assert "1.weight" not in load_file(run / MODEL_FILE)
    p2pfl("export", home, tmp_path / named(job), "--passport")
    library.export(job, tmp_path / "python.safetensors")

    tab.visit(home, f"en/jobs/{job.id}")
    downloaded = tab.download(named(job), tmp_path / "downloads")
    passport = tab.download(f"{named(job)}.passport", tmp_path / "downloads")

    assert downloaded.read_bytes() == (tmp_path / named(job)).read_bytes()
    assert downloaded.read_bytes() == (tmp_path / "python.safetensors").read_bytes()
    assert passport.read_bytes() == (tmp_path / passport.name).read_bytes()
    torch.testing.assert_close(load_file(downloaded), dict(model.state_dict()))
    assert not audit(downloaded).findings
    assert not list(run.parent.glob("download-*"))


def test_the_page_refuses_what_export_refuses(tab, banks, home, tmp_path, p2pfl):
    reason = "the training has ended with its initial model, because no round has improved auc"
    job, run = measured_job(banks, tmp_path)
    shared_values.write_values(run / shared_values.FINAL, {"auc": 0.5}, {"rounds": "0"})
    (run / STOPS_FILE).touch()
    assert reason in p2pfl.fault("export", home, tmp_path / MODEL_FILE, "--job", job.id)
    with pytest.raises(InvalidConfig, match=reason):
        library.export(job, tmp_path / MODEL_FILE)

    tab.visit(home, f"en/jobs/{job.id}")

    assert re.search(f"Do not deploy this model\\s+{reason}", tab.text())
    assert not tab.get_by_role("link", name=named(job)).count()
    for name in (named(job), f"{named(job)}.passport"):
        answer = tab.request.get(f"{tab.url}/{name}")
        assert (answer.status, reason in answer.text()) == (400, True)


def test_own_statistics_of_batch_norm_give_two_files(tab, banks, home, tmp_path, p2pfl):
    job, run = measured_job(banks, tmp_path)
    OwnStatisticsFiles(run, job.terms().charter.training).store(Own({}, 1))
    note_script(run, evaluates_own=True)
    tab.visit(home, f"en/jobs/{job.id}")
    assert "there are two files" in tab.text()
    assert tab.request.get(f"{tab.url}/{named(job)}").status == 400
    for which in ("own-statistics", "averaged-statistics"):
        p2pfl("export", home, tmp_path / MODEL_FILE, f"--{which}")
        downloaded = tab.download(named(job, f"model-{which}.safetensors"), tmp_path)
        assert downloaded.read_bytes() == (tmp_path / MODEL_FILE).read_bytes()


def test_a_survey_shows_its_values_and_gives_them_as_export_does(tab, banks, home, tmp_path, p2pfl):
    job = surveys.finish(banks, surveys.in_force(banks))
    p2pfl("export", home, tmp_path / "exported.json", "--job", job.id)
    tab.visit(home, f"en/jobs/{job.id}")
    assert re.search(r"classes\s+cat\s+classes\s+dog", tab.text())
    assert tab.download(named(job, "values.json"), tmp_path).read_bytes() == (tmp_path / "exported.json").read_bytes()


@pytest.mark.filterwarnings("ignore:.*scores for each person")
@pytest.mark.parametrize(
    ("terms", "names"),
    [
        ({"model": "regression"}, ("model.csv", "model.csv")),
        ({"model": "trees", "trees": 1, "depth": 1}, ("model.json", "model.csv")),
    ],
    ids=["regression", "trees"],
)
def test_each_member_downloads_its_part_of_a_vertical_model(tab, tmp_path, p2pfl, terms, names):
    pair = Pair(tmp_path, ["consent=trees"] if "trees" in terms else [], **terms)
    members = Offline(pair.members.folders)
    job = members["bank"].job(pair.bank.id)
    members.carry()
    members["shop"].job(job.id).approve("people", id="id", tell=print)
    members.carry()
    members.run(job)
    for (member, folder), name in zip(members.folders.items(), names, strict=True):
        p2pfl.well("export", folder, tmp_path / name, "--job", job.id)
        tab.visit(folder, f"en/jobs/{job.id}")
        assert tab.download(named(job, name), tmp_path / member).read_bytes() == (tmp_path / name).read_bytes()


def test_refuse_in_an_old_tab_asks_before_it_leaves_a_running_job(tab, banks, home):
    job = proposed(banks)
    tab.visit(home, f"en/jobs/{job.id}")
    started(banks, job)
    tab.fill("[name=reason]", "not this year")

    tab.press("Refuse")
    assert re.search("bank-a approved.*bank-b started.*Do you want to leave it", tab.text(), re.DOTALL)
    assert job.state == "running"

    tab.press("Leave this job")
    assert job.refused == {"bank-a": "not this year"}
    assert re.search(r"you have left.*bank-a[^\n]*\s+not this year\s+has left", tab.text(), re.DOTALL)


def test_a_second_refusal_hears_of_the_first(tab, banks, home):
    job = proposed(banks)
    tab.visit(home, f"en/jobs/{job.id}")
    job.refuse("too early")
    tab.fill("[name=reason]", "no legal basis")
    tab.press("Refuse")
    assert re.search("bank-a refused: too early.*Your reason was not sent: no legal basis", tab.text(), re.DOTALL)
    job.refuse("too early")
    with pytest.raises(InvalidConfig, match="this reason was not sent"):
        job.refuse("no legal basis")


def test_an_approval_waits_for_news_but_not_for_another_approval(tab, banks, home):
    withdrawn, approved = proposed(banks, title="one"), proposed(banks, title="two")
    tab.visit(home, f"en/jobs/{withdrawn.id}")
    banks["bank-b"].job(withdrawn.id).withdraw("wrong table")
    banks.carry()
    tab.press("Approve and sign")
    assert "bank-b withdrawn: wrong table" in tab.get_by_role("alert").inner_text()

    tab.visit(home, f"en/jobs/{approved.id}")
    banks["bank-c"].job(approved.id).approve(tell=print)
    banks.carry()
    tab.press("Approve and sign")
    assert "bank-a" in approved.approved


def tab_to(tab, text):
    for _ in range(30):
        tab.keyboard.press("Tab")
        if tab.evaluate(FOCUSED) == text:
            return
    pytest.fail(f"the key Tab does not reach {text}")


def test_a_job_is_approved_with_the_keyboard_while_the_inbox_updates(tab, banks, home, often):
    job = proposed(banks, title="the first")
    tab.visit(home, "en/inbox")
    tab_to(tab, "the first")
    proposed(banks, title="the second")
    tab.get_by_text("the second").wait_for()
    assert tab.title().startswith("(2)")
    assert tab.evaluate(FOCUSED) == "the first"
    with tab.expect_navigation():
        tab.keyboard.press("Enter")
    tab_to(tab, "Approve and sign")
    with tab.expect_navigation():
        tab.keyboard.press("Enter")
    assert "bank-a" in job.approved


def test_an_update_keeps_folds_and_typed_text_and_says_when_it_ends(tab, banks, home, often):
    job = proposed(banks).approve(tell=print)
    tab.visit(home, f"en/jobs/{job.id}")
    tab.get_by_text("This job's log").click()
    tab.get_by_text("Leave this job…").click()
    tab.keyboard.press("Tab")
    tab.keyboard.type("half a ")
    started(banks, job)
    tab.get_by_text("started it with 3 members").wait_for()
    tab.get_by_role("heading", name="Progress").wait_for()
    tab.keyboard.type("reason")
    assert tab.input_value("[name=reason]") == "half a reason"
    assert tab.locator("details[open] > summary").all_inner_texts() == ["This job's log", "Leave this job…"]
    tab.stack.close()
    tab.get_by_text("This page is no longer updated").wait_for()


def test_the_browser_runs_no_other_script(tab, home):
    tab.visit(home, "en/inbox")
    tab.evaluate("document.body.append(Object.assign(document.createElement('script'), {text: 'window.ran = 1'}))")
    assert tab.evaluate("window.ran") is None


def test_only_a_member_that_was_seen_in_a_round_takes_part(tab, banks, home, tmp_path, p2pfl):
    job = proposed(banks, None, like=trial_in(tmp_path))
    run = started(banks, job)
    (run.parent / "progress.json").write_text(json.dumps(Step("training", 0, 4)._asdict()))

    def members(**progress):
        (run / STATUS_FILE).write_text(Progress(written_at=0, started_at=0, **progress).model_dump_json())
        tab.visit(home, f"en/jobs/{job.id}")
        return tab.locator("section:has(> h2:text-is('Members')) td > .tag").all_inner_texts()

    assert members(lacks_script=True) == ["has no running script", "has signed", "has signed"]
    assert re.findall(r"(?m)^ +bank-. +(.*)$", p2pfl.well("jobs", home, job.id)) == ["has signed"] * 3
    last = LastRound(round=0, outcome="partial", heard=1, absent=("bank-c",), loss=None, seconds=1.0)
    linked = {"bank-b": "reachable", "bank-c": "reachable"}
    assert members(last=last, members=linked) == ["takes part", "takes part", "missed the last round"]


def test_a_script_that_has_stopped_is_named_and_only_approvers_read_why(tab, banks, home, tmp_path):
    job = proposed(banks, None, like=trial_in(tmp_path))
    run = started(banks, job)
    stop = Mistake("input-far", "age has the value 999", "correct it", outcome="stopped")
    add_mistake(run, stop)
    tab.visit(home, "en/jobs?q=stopped")
    assert "your script has stopped" in tab.text()
    tab.visit(home, f"en/jobs/{job.id}", Access(home).add_person("li", ["reader"]))
    assert re.search(r"Your script has stopped\s+input-far\s+Next step", tab.text())
    tab.visit(home, f"en/jobs/{job.id}")
    assert re.search(r"Your script has stopped\s+input-far age has the value 999; correct it", tab.text())

    JobFolder(run.parent).note_passed_over(str(stop))  # as `run --follow` does
    for address in ("en/", "en/inbox", "en/jobs", f"en/jobs/{job.id}"):
        tab.visit(home, address, Access(home).add_person("li", ["reader", "proposer"]))
        assert "passed over" in tab.text()
        assert "the value 999" not in tab.content()


def test_only_approvers_read_why_a_table_has_failed_its_check(tab, banks, home):
    job = proposed(banks)
    JobFolder.of(banks["bank-a"].file.home, job.id).note_failed_check("line 7 has 'Jane Roe'")
    tab.visit(home, f"en/jobs/{job.id}")
    assert tab.content().count("Jane Roe") == 2  # as the problem, and in the log
    for address in ("en/", "en/inbox", "en/jobs", f"en/jobs/{job.id}"):
        tab.visit(home, address, Access(home).add_person("li", ["reader", "proposer"]))
        assert "Jane Roe" not in tab.content()
    assert "only an approver can read" in tab.text()


def test_a_download_from_a_job_without_a_result_does_not_quote_its_problem(tab, banks, home):
    job = proposed(banks)
    JobFolder.of(banks["bank-a"].file.home, job.id).note_problem("line 7 has 'Jane Roe'")
    tab.visit(home, f"en/jobs/{job.id}/{MODEL_FILE}", Access(home).add_person("li", ["reader"]))
    assert "Jane Roe" not in tab.content()
    assert visit.NO_SUCH_PAGE in tab.text()


def test_a_change_of_the_charter_says_who_proposes_and_who_leaves(tab, banks, home):
    change = propose_change(banks["bank-b"].file.home, ["forwarding=true"], without=["bank-c"], tell=print)
    Drafts(banks["bank-a"].file.home).take(
        change.charter, banks["bank-b"].file.charter.member("bank-b").peer_id, change.record.kept, change.record.stances
    )
    tab.visit(home, "en/inbox")
    assert re.search(
        r"Proposed by\s+bank-b\s+Who leaves\s+bank-c\s+Changed settings\s+forwarding[^\n]*\s+Members", tab.text()
    )
    assert tab.title().startswith("(1)")


def test_the_ledger_and_the_jobs_are_searched_by_what_they_show(tab, banks, home):
    waiting, refused = proposed(banks, title="Ages"), proposed(banks, title="Debts").refuse("no legal basis")

    def titles(screen, words):
        tab.visit(home, screen)
        tab.get_by_role("searchbox").fill(words)
        tab.press("搜索" if screen.startswith("zh") else "Search")
        return tab.locator("td > a").all_inner_texts()

    assert titles("en/jobs", refused.id) == ["Debts"]
    assert titles("en/jobs", "waits for you") == ["Ages"]
    assert titles("zh/jobs", translate("zh", "waits for you")) == ["Ages"]
    assert titles("en/ledger", "bank-a refused legal") == ["Debts"]
    assert titles("en/ledger", waiting.id) == titles("en/ledger", "ages") == ["Ages", "Ages"]


def test_each_metric_of_a_script_has_its_number(tab, banks, home, tmp_path):
    job = finish(banks, banks["bank-a"].propose(like=trial_in(tmp_path)))
    metrics = {f"dice_{organ}": organ / 8 for organ in range(1, 8)}
    end_trace(job, Evaluated(4, metrics))
    tab.visit(home, f"en/jobs/{job.id}")
    assert list(map(float, tab.locator(".figures b").all_inner_texts())) == list(metrics.values())


def test_refuse_in_a_series_says_that_it_is_for_one_job(tab, banks, home, tmp_path):
    job = proposed(banks, None, like=trial_in(tmp_path), parameters={"lr": [0.1, 1.0]})
    tab.visit(home, f"en/jobs/{job.id}")
    tab.press("Refuse only this job")
    assert [list(each.refused) for each in job.series()] == [["bank-a"], []]


def test_a_job_beyond_the_budget_offers_no_approval(tab, banks, home):
    banks.add_dataset("bank-a", "loans", "loans.csv", epsilon=1.0)
    job = proposed(banks)
    tab.visit(home, f"en/jobs/{job.id}")
    assert "has a privacy budget of epsilon 1" in tab.text()
    assert tab.locator("main button").all_inner_texts() == ["Refuse"]


def test_the_gain_shows_all_its_numbers_on_a_phone(tab, banks, home, tmp_path, monkeypatch):
    interval = Interval(-0.0038, -0.0082, 0.0005)
    figures = dict.fromkeys(MODELS, 0.8028)
    gains = tuple(Gain(model, over, interval, interval) for over, model in itertools.combinations(MODELS, 2))
    comparison = Comparison(509, "AUC", "log loss", figures, figures, gains, fitted_rows=2191, is_sample=False)
    monkeypatch.setattr(JobHandle, "comparison_state", lambda _: ComparisonState("done", comparison))
    job, _ = measured_job(banks, tmp_path)
    tab.set_viewport_size({"width": 360, "height": 700})
    tab.visit(home, f"en/jobs/{job.id}")
    table = tab.locator(".scroll", has_text="personalized over global")
    assert table.evaluate("each => each.scrollWidth - each.clientWidth") == 0


@pytest.mark.long
def test_a_member_that_is_not_invited_learns_who_has_the_proposal(tab, living):
    job = living["bank-a"].propose(DESCRIBE, dataset="loans", members=["bank-b", "bank-c"], tell=print)
    try:
        living.job("bank-d", job)
        tab.visit(living.folders["bank-d"], f"en/jobs/{job.id}")
        tab.get_by_text("has not answered").nth(1).wait_for()
        assert "not received yet" not in tab.text()
    finally:
        job.withdraw()


def test_two_jobs_downloads_verify_in_one_folder(tab, banks, home, tmp_path, p2pfl):
    trial, folder, jobs = trial_in(tmp_path), tmp_path / "downloads", []
    for width in (2, 3):
        library.save_model(nn.Linear(width, 1), trial / "start.safetensors")
        jobs.append(job := finish(banks, banks["bank-a"].propose(like=trial)))
        end_trace(job)
        tab.visit(home, f"en/jobs/{job.id}")
        for name in (named(job), f"{named(job)}.passport"):
            tab.download(name, folder)
    first, second = (folder / named(job) for job in jobs)
    for model in (first, second):
        assert model.name in p2pfl.well("verify", f"{model}.passport")

    renamed = second.rename(folder / "renamed.safetensors")
    first.rename(second)
    with pytest.raises(NotVerified, match="give it with --model"):
        audit(second)
    p2pfl.well("verify", f"{second}.passport", "--model", renamed)


@pytest.mark.parametrize("has_approved", [False, True], ids=["refusing", "leaving"])
def test_a_reason_stays_in_the_other_language_and_the_list_has_it(tab, banks, home, has_approved):
    job = proposed(banks)
    if has_approved:
        started(banks, job)
    tab.visit(home, f"en/jobs/{job.id}")
    if has_approved:
        tab.get_by_text("Leave this job…").click()
    tab.fill("[name=reason]", "no <b>legal</b> basis")
    with tab.expect_navigation():
        tab.get_by_role("link", name="中文").click()
    assert (tab.input_value("[name=reason]"), job.refused) == ("no <b>legal</b> basis", {})
    tab.press(translate("zh", "Leave this job" if has_approved else "Refuse"))
    for screen in ("jobs", "ledger"):
        tab.visit(home, f"en/{screen}")
        assert f"{'has left' if has_approved else 'refused'}: no <b>legal</b> basis" in tab.text()
        assert ("refused" in tab.text()) != has_approved


def test_only_the_member_that_has_left_is_blamed(tab, banks):
    job = proposed(banks)
    started(banks, job)
    banks["bank-c"].job(job.id).refuse("audit")
    banks.carry()
    for name in ("bank-a", "bank-b"):
        file = banks[name].file
        decisions.end(file, banks[name].signer, file.find(job.id), failed_end(job.id, "failed", Cause.MEMBERS))
    banks.carry()
    tab.visit(banks.folders["bank-b"], f"en/jobs/{job.id}")
    why = tab.inner_text("section:has(> h2:text-is('Why it failed'))")
    assert ("bank-c has left it" in why, "bank-a" in why) == (True, False)
    assert re.search(r"bank-a[^\n]*\s+could not go on", tab.text())


def test_a_survey_says_that_it_waits_for_your_script_and_a_reader_has_not_approved(tab, banks, home):
    job = surveys.in_force(banks)
    tab.visit(home, f"en/jobs/{job.id}", Access(home).add_person("li", ["reader"]))
    assert "The job waits for your script" in tab.text()
    assert not re.search("this member's|You have approved", tab.text())
    surveys.total_of(banks, job)
    tab.reload()
    assert "waits for your script" not in tab.text()


def test_a_training_names_one_algorithm_and_the_round_of_its_metrics_and_is_chinese(tab, banks, home):
    job = proposed(banks, {"target": "default", "training": {"rounds": 3}})
    trace = TraceWriter(started(banks, job) / TRACE_FILE, traffic=lambda: (0, 0))
    for rounds, caption in ((0, "the initial model (round 0)"), (2, "after round 2")):
        trace.write(Evaluated(rounds, {"accuracy": 0.5 + rounds / 10, "loss": 1 - rounds / 10}))
        tab.visit(home, f"en/jobs/{job.id}")
        assert caption in tab.text()
    trace.close()
    assert ("fedavg" in tab.content(), "d-psgd" in tab.content()) == (True, False)
    assert tab.locator(".ticks-x").first.locator("text").all_text_contents() == ["0", "1", "2"]
    tab.visit(home, f"zh/jobs/{job.id}")
    assert not re.search("round|loss|accuracy|predict", tab.text())


def test_only_a_title_that_p2pfl_has_made_is_translated(tab, banks, home):
    proposed(banks)
    proposed(banks, title="predict churn")
    tab.visit(home, "zh/jobs")
    titles = tab.locator("td > a").all_inner_texts()
    assert set(titles) == {"predict churn", reword("zh", "Description of 1 column")} - {"Description of 1 column"}
