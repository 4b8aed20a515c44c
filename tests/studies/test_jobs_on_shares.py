"""The study `trees` as a job on shares: its proposal, its restarts in the simulator, and real peers."""

import json
import os
import signal
import stat
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
import xgboost
from pydantic import ValidationError

from p2pfl import studies
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.upload_log import Answered
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.mpc.shares import streams
from p2pfl.mpc.shares.clear import run_in_clear
from p2pfl.node.jobs.kind import JobFailed
from p2pfl.simulation.faults import Crash
from p2pfl.studies.catalog import StudyCharter
from p2pfl.studies.files import read_study_rows
from p2pfl.studies.job.kind import KIND
from p2pfl.studies.job.run import keep_agreed, study_machine
from p2pfl.studies.job.shares import SECRET_BYTES, SECRET_FILE
from p2pfl.studies.models.fitted import load_fitted
from p2pfl.studies.protocol.shares_machine import SharesMachine
from p2pfl.tables.read_options import options_of
from tests.living import BANKS, living  # noqa: F401
from tests.studies.proposals import RUNTIME, edit, proposed, started
from tests.studies.protocol.shares.network import network
from tests.studies.tables import cancer, members_of, shares

TREES = studies.Trees(target="default", trees=3)
COLUMNS = ["age", "tsize", "pnodes", "progrec"]


def test_the_proposal_names_the_holders_and_says_what_they_can_read(banks):
    job, checked = proposed(banks, TREES)
    assert job.charter.terms()["engine"] == 1
    sends = KIND.summary(job).sends
    assert "nobody outside has audited" in sends
    assert "are bank-a, bank-b, and their dealer is bank-c. Any two of these three together can read" in sends
    assert "can work out" not in sends
    assert not any("hold shares" in warning for warning in checked.warnings)

    sends = KIND.summary(replace(job, min_members=2)).sends
    assert "the later names move up" in sends
    assert "With 2 members, the others can work out this member's number of rows" in sends

    job, checked = proposed(banks, TREES.changed(colluders=2))
    assert "are bank-a, bank-b, bank-c. All holders together can read" in KIND.summary(job).sends
    assert any(warning.startswith("3 members hold shares, which takes over 3 times") for warning in checked.warnings)


def test_trees_without_the_engine_are_read_and_never_started(banks):
    job, _ = proposed(banks, TREES)
    terms = {key: value for key, value in job.charter.terms().items() if key != "engine"}
    old = replace(job, charter=KIND.charter(terms, "bank-a", {}))
    assert "whole rows can be rebuilt" in KIND.summary(old).others_learn
    for step in (KIND.check_terms, KIND.check, KIND.verify_members, lambda job: study_machine(job, RUNTIME)):
        with pytest.raises(InvalidConfig, match=r"bank-a proposed these trees with p2pfl 0\.2.*must upgrade"):
            step(old)


def test_other_studies_have_no_engine(banks):
    job, _ = proposed(banks, studies.Regression("debt ~ age"))
    assert "engine" not in job.charter.terms()
    with pytest.raises(ValidationError, match="does not run on shares"):
        StudyCharter.model_validate(dict(job.charter) | {"engine": 1})


def test_each_start_draws_from_the_same_secret_and_the_same_order_of_rows(banks):
    job, _ = proposed(banks, TREES)
    path = job.folder / SECRET_FILE
    first = study_machine(job, RUNTIME)
    stored = path.read_bytes()
    assert isinstance(first, SharesMachine)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert first._member.secret == study_machine(job, RUNTIME)._member.secret == stored[:SECRET_BYTES]

    edit(job, lambda table: table[::-1])
    with pytest.raises(JobFailed, match="or their order"):
        study_machine(job, RUNTIME)
    edit(job, lambda table: table[::-1])
    path.unlink()
    with pytest.raises(JobFailed, match="is lost or damaged"):
        study_machine(job, RUNTIME)

    path.write_bytes(stored)
    for _ in range(2):
        study_machine(job, RUNTIME)
    with pytest.raises(JobFailed, match="has started 4 times"):
        study_machine(job, RUNTIME)
    keep_agreed(job.folder, Answered(0, bytes(32), b""))
    assert not path.exists()


def model_in_clear(study, tables, secrets):
    """Return the model that members with these rows and secrets get without any shares."""
    names = {str(place): str(place) for place in range(len(tables))}
    members = [Party(b"", me, names, study.min_rows).member(suite("aes"), os.urandom, lambda *_: None) for me in names]
    running = [
        study.run(replace(member, secret=secret), study.prepare(rows))
        for member, rows, secret in zip(members, tables, secrets, strict=True)
    ]
    return json.dumps(run_in_clear(running)[0].models)


@pytest.mark.long
@pytest.mark.parametrize(
    ("members", "crashing", "terms"),
    [
        pytest.param(4, 0, {"target": "cens"}, id="holder"),
        pytest.param(4, 2, {"target": "time", "weights": "estrec"}, id="dealer"),
        pytest.param(4, 3, {"target": "tgrade", "patience": 2}, id="other member"),
        pytest.param(2, 1, {"target": "cens"}, id="one of two"),
    ],
)
def test_after_a_crash_the_model_is_the_same_and_no_keystream_serves_twice(members, crashing, terms, monkeypatch):
    study = studies.Trees(columns=COLUMNS, trees=3, depth=2, bins=8, **terms)
    tables = [*members_of(study, shares(cancer(), members)).values()]
    keys = []
    derive = streams.Pair.stream

    def noted(pair, *arguments, **options):
        stream = derive(pair, *arguments, **options)
        keys.append(stream._keystream)
        return stream

    def first_bytes(keystream):
        keystream.expand_into(0, memoryview(out := bytearray(16)))
        return bytes(out)

    def growing(member):
        def tell(text, done, total):
            if (member.place, text, done) == (crashing, "grows trees", 1) and not crashes:
                crashes.append(Crash(simulated.now, crashing, 2.0))
                simulated.halt()

        attempts.append(member.place)
        answer = yield from study.run(
            replace(member, tell=tell, min_rows=study.min_rows), study.prepare(tables[member.place])
        )
        return json.dumps(answer.models).encode()

    # A first run finds the time at which the first tree is done. The second replays it, and crashes then.
    crashes, attempts = [], []
    simulated, _ = network(growing, members)
    simulated.run(10_000)
    attempts.clear()
    monkeypatch.setattr(streams.Pair, "stream", noted)
    simulated, machines = network(growing, members, crashes)
    simulated.run(10_000)

    assert [peer.error for peer in simulated.peers] == [None] * members
    assert sorted(attempts) == sorted([*range(members)] * 2)
    wanted = model_in_clear(study, tables, [bytes([place]) * 32 for place in range(members)])
    assert {machine.agreed.answer.decode() for machine in machines.values()} == {wanted}
    _, uses = np.unique(np.frombuffer(b"".join(map(first_bytes, keys)), "V16"), return_counts=True)
    assert uses.max() == 2  # once at each end of a pair


def growing_with_secrets(living, job, names):  # noqa: F811
    """Wait until a job grows trees, and return its members' secrets, which go when it ends."""
    living.until(lambda: (step := living.job(names[-1], job).step) and step.done > 1, "trees grow")
    return [(living.folders[name] / "jobs" / job.id / SECRET_FILE).read_bytes()[:SECRET_BYTES] for name in names]


def assert_xgboost_loads_the_model_of_the_clear(living, job, paths, secrets):  # noqa: F811
    charter = job.terms().charter
    tables = [read_study_rows(charter.study, path, charter.columns, options_of({}), None)[0] for path in paths]
    wanted = model_in_clear(charter.study, tables, secrets)
    for name, path, rows in zip(job.members, paths, tables, strict=True):
        ended = living.job(name, job)
        assert json.dumps(ended.result().models) == wanted
        folder = ended.finished().folder
        assert not (folder / SECRET_FILE).exists()
        booster = xgboost.Booster(model_file=folder / "answer" / "model.json")
        assert booster.num_boosted_rounds() == charter.study.trees
        predictions = booster.predict(xgboost.DMatrix(pd.read_csv(path)[COLUMNS], nthread=1))
        assert predictions.std() > 0.02
        np.testing.assert_allclose(predictions, load_fitted(folder / "answer").predict(rows)[:, 1], atol=1e-5)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_two_peers_grow_trees(living, files):  # noqa: F811
    study = studies.Trees(target="cens", columns=COLUMNS, trees=15, depth=3, rate=0.2)
    job = started(living, study, files, members=[BANKS[1]])
    secrets = growing_with_secrets(living, job, BANKS[:2])
    assert (living.finish(job).state, job.members) == ("done", BANKS[:2])
    assert_xgboost_loads_the_model_of_the_clear(living, job, files[:2], secrets)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_four_peers_grow_the_same_trees_if_one_is_killed(living, files):  # noqa: F811
    study = studies.Trees(target="cens", columns=COLUMNS, trees=25, depth=3, rate=0.2, held_out=0.2)
    job = started(living, study, files)
    secrets = growing_with_secrets(living, job, BANKS)
    living.kill("bank-b", signal.SIGKILL)
    living.start("bank-b")
    assert living.finish(job).state == "done"
    folder = living.job("bank-b", job).finished().folder
    assert json.loads((folder / "rows.json").read_text())["starts"] == 2
    assert_xgboost_loads_the_model_of_the_clear(living, job, files, secrets)

    measure = studies.Evaluate(model=str(folder / "answer"))
    measured = living.finish(started(living, measure, files)).result()
    assert measured["metrics"]["rows"] == job.result()["fit"]["held out"]
