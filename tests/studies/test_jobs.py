"""Studies among four real peers."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfl import studies
from p2pfl.core.errors import P2pflError
from p2pfl.node.consortium.client import Consortium
from p2pfl.studies.job.kind import save_answer
from tests.living import BANKS, living  # noqa: F401
from tests.studies.proposals import started

pytestmark = pytest.mark.timeout(900)
COLUMNS = ["age", "tgrade", "pnodes", "progrec"]
EACH = [
    studies.Describe(by="horTh"),
    studies.Crosstab(columns=["tgrade", "cens"]),
    studies.Compare(by="horTh", columns=["age", "tsize"]),
    studies.Correlation(),
    studies.Survival(time="time", event="cens", by="horTh"),
    studies.Cox("time + cens ~ age + tgrade"),
    studies.InformationValue(target="cens", columns=COLUMNS),
    studies.Scorecard(target="cens", columns=COLUMNS),
    studies.Evaluate(score="pnodes", target="cens"),
]


def assert_as_rehearsed(living, job, study, files):  # noqa: F811
    wanted, answers = studies.rehearse(study, files), [living.job(name, job).result() for name in BANKS]
    assert len({answer.chain for answer in answers}) == 1
    for answer in answers:
        assert answer.sums == wanted.sums
        for table in (table for table in wanted.tables if not table.is_own):
            near = [[pytest.approx(c, 1e-7, 1e-12) if isinstance(c, float) else c for c in row] for row in table.rows]
            assert answer[table.name].rows == near
    return answers, wanted


def test_four_peers_get_the_rehearsals_regression(living, files):  # noqa: F811
    study = studies.Regression("cens ~ age + tgrade * horTh + log(pnodes)", family="logistic")
    job = living.finish(started(living, study, files))
    assert_as_rehearsed(living, job, study, files)
    assert "A member that cheats can read single rows" in job.summary().others_learn
    assert {"answer.json", "coefficients.csv", "model.json"} <= set(os.listdir(job.finished().folder / "answer"))  # noqa: PTH208


@pytest.mark.long
@pytest.mark.parametrize(
    ("study", "warning"),
    [
        (studies.MetaAnalysis("time + cens ~ horTh + age", family="cox"), "your own estimates"),
        (studies.MetaAnalysis("cens ~ horTh + age", family="logistic", show_members=True), "with your name"),
        (studies.Mixed("log(time) ~ age + horTh", member_clusters=True), "your own means"),
    ],
)
def test_four_peers_are_told_that_their_own_figures_show(living, files, study, warning):  # noqa: F811
    job = living.finish(started(living, study, files))
    assert warning in job.judgment().weaker[0].consequence
    rehearsed = studies.rehearse(study, files)["coefficients"]["estimate"]
    for name in BANKS:
        answer = living.job(name, job).result()
        assert answer["coefficients"]["estimate"] == pytest.approx(rehearsed)
        assert all(set(table["member"]) == {name} for table in answer.tables if table.is_own)


@pytest.mark.long
def test_four_peers_keep_their_own_intercepts_and_cluster_ids(living, files):  # noqa: F811
    terms = {"family": "logistic", "member_intercepts": True, "cluster": "tsize", "weights": "pnodes"}
    study = studies.Regression("cens ~ ns(age, df = 3) + tgrade", **terms)
    job = living.finish(started(living, study, files))
    answers, wanted = assert_as_rehearsed(living, job, study, files)
    own = [estimate for answer in answers for estimate in answer["intercept"]["estimate"]]
    assert own == pytest.approx(wanted["intercept"]["estimate"])


@pytest.mark.long
@pytest.mark.parametrize("study", EACH, ids=lambda study: study.kind)
def test_four_peers_get_the_rehearsals_answer(living, files, study):  # noqa: F811
    assert_as_rehearsed(living, living.finish(started(living, study, files)), study, files)


@pytest.mark.long
def test_the_command_waits_for_the_answer_and_its_model_is_used_by_the_jobs_id(living, files, p2pfl):  # noqa: F811
    folder, dataset, before = living.folders["bank-a"], files[0].parent.name, {j.id for j in living["bank-a"].jobs()}

    def approve():
        new = living.until(lambda: [job for job in other.jobs() if job.id not in before])
        living.approve(new[0], *BANKS[1:], dataset=dataset)
        return new[0].id

    other = Consortium(folder)
    with ThreadPoolExecutor(1) as pool:
        approving = pool.submit(approve)
        printed = p2pfl(
            "study", "scorecard", folder, "--dataset", dataset, "--target", "cens", "--columns", "age,pnodes"
        )
    assert printed.code == 0, printed.error
    assert "others learn" in printed.out
    assert "points" in printed.out
    job = "--job", living.finish(other.job(approving.result())).id
    assert "rows that it was trained on" in p2pfl("evaluate", folder, *job).out
    assert "points" in p2pfl("predict", folder, files[1], *job, "--cutoff", "balanced").out
    assert p2pfl("export", folder, "card.onnx", *job, "--passport").code == 0


@pytest.mark.long
def test_all_members_learn_why_a_study_has_no_answer(living, files):  # noqa: F811
    job = living.finish(started(living, studies.Regression("age ~ cut(pnodes, 40)"), files))
    for name in BANKS:
        with pytest.raises(P2pflError, match=r"too few rows have pnodes\[>40\]"):
            living.job(name, job).result()


@pytest.mark.long
def test_the_demo_shows_that_together_is_better(tmp_path):
    from p2pfl.demo.study import run_demo

    lines = []
    run_demo(tmp_path, "sm4", 0, lines.append)
    print("\n".join(lines))  # noqa: T201
    for line in (line for line in lines if line.startswith(("regression ", "trees "))):
        *alone, together = map(float, line.split()[1:])
        assert together > sum(alone) / len(alone)
    assert sum("each bank has the same answer" in line for line in lines) == 3


@pytest.mark.long
def test_peers_weigh_by_their_own_copies_of_a_propensity_model(living, files, tmp_path):  # noqa: F811
    reading = {"derive": {"nodes": "cut(pnodes, c(0, 3, Inf))"}}
    for name, path in zip(BANKS, files, strict=True):
        living.add_dataset(name, tmp_path.name, path, reading=reading)
    treatment = studies.Regression("horTh ~ age + nodes", family="logistic", member_intercepts=True)
    first = living.finish(started(living, treatment, files))
    study = studies.Cox("Surv(time, cens) ~ horTh", propensity=first.id[:8], weights="ATE.stabilized")
    answer = living.finish(started(living, study, files)).result()

    save_answer(studies.rehearse(treatment, files, reading=reading), tmp_path / "treatment", plots=False)
    rehearsed = studies.rehearse(study.changed(propensity=str(tmp_path / "treatment")), files, reading=reading)
    assert answer["coefficients"].rows[0][1:] == pytest.approx(rehearsed["coefficients"].rows[0][1:], rel=1e-7)
