"""What the pages of a continued training tell an approver, from its proposal to its result."""

import html
from dataclasses import replace

import pytest

from p2pfl.node.consortium.job_objects import with_own_part
from p2pfl.node.disk import shared_values
from p2pfl.node.jobs.training import job as training
from p2pfl.node.monitoring.status_file import STATUS_FILE, Progress
from p2pfl.studies.plots import Plot, Series
from p2pfl.web import charts, model_origin
from p2pfl.web.advice import for_people
from p2pfl.web.outcomes import of_training
from p2pfl.web.verdict import training_verdict
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import BOTH, finish, trial_in
from tests.web.browser import Browser, unfolded
from tests.web.chinese import is_chinese


@pytest.fixture
def chain(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:3]))
    first = finish(banks, banks["bank-a"].propose(like=trial_in(tmp_path, shared=BOTH, training={"rounds": 4})))
    second = banks["bank-c"].propose(continues=first.id, tell=print)
    banks.carry()
    return banks, first, second, Browser(banks.folders["bank-b"]).enter()


def test_warnings_stand_before_the_button_and_only_unseen_ones_ask_again(chain):
    _, _, job, page = chain
    address = f"en/jobs/{job.id}"
    reply = page.ask(address)
    assert reply.text.index("totals of the same names") < reply.text.index("Approve and sign")
    assert page.ask(address, {"do": "approve", "warned": "another"}).status == 202
    assert page.ask(address, [*reply.fields(), ("do", "approve")]).status == 303
    assert f">{job.id[:8]}</code>" in page.ask("en/jobs").text


def test_only_a_verified_model_is_called_the_members_result(chain):
    _, first, job, page = chain
    shown = html.unescape(page.ask(f"en/jobs/{job.id}").text)
    assert f"bank-a chose the weights of the first job, {first.id[:8]}" in shown
    assert "the proposer chose" not in shown
    terms = page.bank.job(job.id).terms()
    model = terms.files / terms.charter.model.file
    model.write_bytes(model.read_bytes()[:-4] + bytes(4))
    model_origin._is_result.cache_clear()
    assert "the proposer chose" in page.ask(f"en/jobs/{job.id}").text


def test_a_new_member_is_warned_about_itself_and_no_code_runs_for_that(chain):
    _, _, job, page = chain
    own = with_own_part(page.bank.file, page.bank.job(job.id).terms(), page.bank.job(job.id).dataset(), {})
    assert "has joined" not in str(training.warnings_without_data(own))
    [warning] = [each for each in training.warnings_without_data(replace(own, earlier=tuple)) if "has joined" in each]
    assert "its own statistics" in warning
    assert "its own update" in warning
    assert is_chinese(for_people("zh", warning))
    task = own.charter.task.model_copy(update={"source": "task.py"})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(training, "dropped_bound_warnings", lambda _: pytest.fail("this imports the task"))
        training.warnings_without_data(replace(own, charter=own.charter.model_copy(update={"task": task})))


def test_the_warning_about_a_full_batch_is_chinese(chain):
    _, _, job, _ = chain
    charter = job.terms().charter
    [warning] = training._full_batch_warnings(charter, charter.training.batch_size)
    assert is_chinese(for_people("zh", warning))


def test_adams_moments_are_a_technical_detail(page, tmp_path):
    job = page.bank.propose(like=trial_in(tmp_path), training={"share_moments": True}, tell=print)
    assert [fact.is_prominent for fact in training_verdict(job.terms()).facts if fact.label == "Adam"] == [False]


def test_an_awaited_member_is_named(chain):
    banks, _, job, page = chain
    for name in BANKS[:2]:
        banks[name].job(job.id).approve(tell=print)
    banks.carry()
    for name in (job.proposer, *job.invited):
        banks.step(name, job)
    banks.carry()
    run = page.bank.job(job.id).terms().folder / "run"
    run.mkdir(exist_ok=True)
    (run / STATUS_FILE).write_text(Progress(written_at=0, started_at=0, waiting=("bank-c",)).model_dump_json())
    [row] = [line for line in unfolded(page.ask(f"en/jobs/{job.id}")).split("<tr>") if "is awaited" in line]
    assert row.startswith("<td>bank-c")


def test_the_result_has_round_0_and_the_algorithm(chain):
    banks, _, job, _ = chain
    run = finish(banks, job).finished().folder / "run"
    (run / shared_values.EVALUATIONS).write_text('{"rounds": 0, "metrics": {"auc": 0.5}, "is_best": false}\n')
    shared_values.write_values(run / shared_values.FINAL, {"auc": 0.75}, {"rounds": "4"})
    outcome = of_training(job, job.finished())
    assert (outcome.tables[0].columns[2], outcome.tables[0].rows[0][1:3]) == ("all members, round 0", [0.75, 0.5])
    assert outcome.algorithm in ("fedavg", job.terms().charter.training.algorithm)


@pytest.mark.parametrize(
    ("losses", "is_logarithmic"), [([10, 0.1, 0.001], True), ([3, 2, 1], False), ([2, 1, 0], False)]
)
def test_a_curve_marks_measured_rounds_and_spreads_orders_of_magnitude(losses, is_logarithmic):
    drawn = charts.layout(Plot("", "", "lines", charts.ROUND, "loss", [Series("", [0, 9, 10], losses)]))
    assert drawn.y.is_logarithmic == is_logarithmic
    assert drawn.curves[0].marks == [(0, 10), (90, 115), (100, 220)]


def test_a_rising_accuracy_keeps_its_linear_axis():
    plot = Plot("", "", "lines", charts.ROUND, "accuracy", [Series("", [1], [0.95]), Series("", [0, 1], [0.001, 0.9])])
    assert not charts.layout(plot).y.is_logarithmic
