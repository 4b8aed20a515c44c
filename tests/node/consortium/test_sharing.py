"""Proposing and approving a script's statistics and metrics, and jobs that only evaluate."""

import re
from unittest.mock import Mock

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.commands.job_models import newest_training
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE, Inputs, ListedBranch, ListedTransformer
from p2pfl.core.terms.shared import TOTALS_FILE
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState, write_peer_state
from p2pfl.node.disk import shared_values
from p2pfl.node.disk.charter_file import parse_charter, render_charter
from p2pfl.node.disk.store import exclusive
from p2pfl.script.launch.job_run import seed_variable
from p2pfl.script.links.job_peer import JobPeer
from p2pfl.script.links.waiting import Waiting
from p2pfl.studies import Describe
from p2pfl.web.language import reword
from tests.living import BANKS, make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.sharing import BOTH, METRICS, STATISTICS, TOTALS, finish, trial_in

STOPPING = {"monitor": "auc", "patience": 5}
NO_ROUNDS = {"rounds": 0}


def told_at(banks, name, job):
    banks.carry()
    told = []
    banks[name].job(job.id).approve(tell=told.append)
    return "\n".join(line for line in told if not line.startswith("WEAKER"))


def assert_translated(job):
    judgment = job.judgment()
    for text in (*job.summary(), judgment.reason, *(each.consequence for each in judgment.weaker)):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text)), reword("zh", text)


def test_metrics_stay_local_unless_asked_for(banks, tmp_path, p2pfl):
    trial = trial_in(tmp_path, shared=BOTH, share_metrics=False)
    command = ("propose", banks.folders["bank-a"], "--like", trial)
    local = p2pfl(*command)
    assert 'once before training; "count" int64; "sum" float64[2]' in local
    assert "auc" not in local
    shared = p2pfl(*command, "--share-metrics", "--set", "shared.every=5")
    assert 'every 5 rounds and the last; "auc" BinaryAUROC("confmat" int64[200, 2, 2]); "loss" as a mean' in shared
    assert "totals have no noise" in shared
    assert "stop the training" in p2pfl(*command, "--set", "training.monitor=auc")
    trial_in(tmp_path, shared={"metrics": METRICS}, training=STOPPING)
    unshared = p2pfl(*command, "--no-share-metrics")
    assert "auc" not in unshared
    assert "loss" not in unshared


def test_refused_proposals(banks, tmp_path):
    trial = trial_in(tmp_path, shared=BOTH)
    start = str(trial / "start.safetensors")
    personal = {"algorithm": "partial-sharing", "options": {"personal": ["w"]}}
    for changes, message in [
        ({"members": ["bank-b"], "averaging": {"masks": "off"}}, "need 3 members, not 2"),
        ({"min_members": 2, "averaging": {"masks": "off"}}, "need 3 members, not 2"),
        ({"averaging": {"colluders": 2}}, "need 4 members, not 3"),
        ({"shared": {"totals": "0" * 64}}, "comes from --continue"),
        ({"share_metrics": False, "training": STOPPING}, "add --share-metrics"),
        ({"training": NO_ROUNDS}, "--continue JOB or --start FILE"),
        ({"training": NO_ROUNDS, "start": start}, "does not work with secure_sum"),
        ({"training": NO_ROUNDS | personal, "start": start}, "personal layers"),
        ({"training": NO_ROUNDS, "start": start, "epsilon": 3}, "does not work with secure_sum"),
    ]:
        with pytest.raises(InvalidConfig, match=message):
            banks["bank-a"].propose(like=trial, **changes)
    with pytest.raises(InvalidConfig, match="only to scripts"):
        banks["bank-a"].propose(task="quadratics", share_metrics=True)


def test_a_site_that_only_tests_gets_the_totals_and_a_warning(tmp_path, p2pfl):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    bank = banks["bank-a"]
    training = finish(banks, bank.propose(like=trial_in(tmp_path, shared=BOTH, training=STOPPING), members=BANKS[:3]))
    evaluation = bank.propose(continues=training, training=NO_ROUNDS, tell=print)
    for name in ("bank-b", "bank-d"):
        told = told_at(banks, name, evaluation)
        assert "statistics or metrics of bank-d;" in told
        assert told.count("ask a member of both jobs") == told.count("lacks the model and totals") == (name == "bank-d")
    listed = [line.split()[:2] for line in p2pfl("jobs", banks.folders["bank-d"]).splitlines()]
    assert [evaluation.id[:8], "evaluation"] in listed
    assert [training.id[:8], "training"] in listed
    assert ": evaluation, proposed by" in p2pfl("jobs", banks.folders["bank-d"], evaluation.id)
    terms = banks["bank-d"].job(evaluation.id).terms()
    np.testing.assert_equal(load_file(terms.files / TOTALS_FILE), TOTALS)
    assert b"secret" not in (terms.files / TOTALS_FILE).read_bytes()
    assert terms.charter.is_evaluation
    assert not terms.charter.shared.sums_statistics
    assert parse_charter(render_charter(terms.charter), "charter").hash() == terms.charter.hash()
    assert evaluation.judgment().reason.startswith("Nothing is trained")
    assert_translated(training)
    assert_translated(evaluation)
    with pytest.raises(InvalidConfig, match="no settings for training"):
        bank.propose(like=evaluation, training={"rounds": 3})
    with pytest.raises(InvalidConfig, match="use --continue"):
        bank.propose(like=training, training=NO_ROUNDS)


def test_an_evaluation_is_the_default_job_only_without_a_training(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    bank = banks["bank-a"]
    training = finish(banks, bank.propose(like=trial_in(tmp_path, shared=BOTH, training=STOPPING), members=BANKS[:3]))
    evaluation = finish(banks, bank.propose(continues=training, training=NO_ROUNDS, tell=print))
    assert newest_training(banks.folders["bank-a"]) == training.id
    assert newest_training(banks.folders["bank-d"]) == evaluation.id


def test_a_continued_job_keeps_the_totals(banks, tmp_path):
    bank = banks["bank-a"]
    first = finish(banks, bank.propose(like=trial_in(tmp_path, shared={"statistics": STATISTICS})))
    assert "totals" not in told_at(banks, "bank-b", bank.propose(continues=first))
    assert "totals of the same names" in told_at(banks, "bank-b", bank.propose(like=first, tell=print))
    with pytest.raises(InvalidConfig, match="not those whose totals"):
        bank.propose(continues=first, shared={"statistics": {"more": {"type": "int64"}}})
    (banks["bank-c"].job(first.id).finished().folder / "run" / shared_values.TOTALS).unlink()
    assert "lacks the totals" in told_at(banks, "bank-c", bank.propose(continues=first, tell=print))
    stored = first.finished().folder / "run" / shared_values.TOTALS
    shared_values.write_values(stored, TOTALS | {"count": np.array(8)}, {})
    assert "not this member's totals" in told_at(banks, "bank-b", bank.propose(continues=first, tell=print))
    shared_values.write_values(stored, TOTALS | {"sum": np.full(2, np.nan)}, {})
    with pytest.raises(InvalidConfig, match="not finite"):
        bank.propose(continues=first)
    stored.unlink()
    with pytest.raises(InvalidConfig, match="totals of secure_sum are missing"):
        bank.propose(continues=first)


def test_two_sums_never_have_one_seed_for_their_noise_and_a_continued_job_keeps_its_split(banks, tmp_path):
    def seed_of(job):
        return seed_variable(bank, job.id)

    bank = banks["bank-a"]
    first = finish(banks, bank.propose(like=trial_in(tmp_path, shared={"statistics": STATISTICS})))
    second = finish(banks, bank.propose(continues=first))
    assert seed_of(first) == seed_of(second) == seed_of(bank.propose(continues=second))
    assert seed_of(first) != seed_of(bank.propose(like=first, tell=print))
    without_sum = trial_in(tmp_path)
    assert seed_of(bank.propose(like=without_sum)) == seed_of(bank.propose(like=without_sum, title="next"))


@pytest.mark.parametrize("summed", [(), ("count",)])
def test_only_the_sums_of_a_listed_transformer_keep_the_dataset_s_seed(banks, tmp_path, summed):
    trial = trial_in(tmp_path, inputs=INPUTS_FILE, shared={"statistics": {"inputs/count": {"type": "int64"}}})
    listed = ListedTransformer(name="inputs", branches=(ListedBranch(steps="Step()", summed=summed),))
    (trial / INPUTS_FILE).write_bytes(Inputs(format=1, transformers=(listed,)).content())
    bank = banks["bank-a"]
    first, second = (seed_variable(bank, bank.propose(like=trial, title=each, tell=print).id) for each in "ab")
    assert (first == second) == bool(summed)


def test_a_private_model_from_a_graph_is_evaluated_with_a_trial_s_metrics(banks, tmp_path):
    bank = banks["bank-a"]
    trial = trial_in(tmp_path, shared={"metrics": METRICS}, share_metrics=False)
    noise = {"privacy": {"noise": 9.0, "epsilon": 3.5}, "training": {"clip_norm": 1.0}}
    private = finish(banks, bank.propose(like=trial, topology="ring", averaging={"settle_rounds": 500}, **noise))
    with pytest.raises(InvalidConfig, match="add --like TRIAL"):
        bank.propose(continues=private, training=NO_ROUNDS)
    evaluation = bank.propose(continues=private, like=trial, training=NO_ROUNDS)
    assert [*evaluation.terms().charter.shared_metrics] == ["auc", "loss"]
    assert (private.judgment().verdict.name, evaluation.judgment().verdict.name) == ("BOUNDED", "PEOPLE")


def test_statistics_and_later_metrics_expose_nobody(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    bank = banks["bank-a"]
    trial = trial_in(tmp_path, shared=BOTH, share_metrics=False)
    training = finish(banks, bank.propose(like=trial, members=BANKS[:3]))
    evaluation = bank.propose(continues=training, like=trial, training=NO_ROUNDS, tell=print)
    assert "totals" not in told_at(banks, "bank-b", evaluation)
    assert "metrics of bank-d;" in told_at(banks, "bank-b", bank.propose(like=trial, tell=print))


def test_a_continued_training_warns_that_it_evaluates_the_same_model_again(banks, tmp_path):
    bank = banks["bank-a"]
    first = finish(banks, bank.propose(like=trial_in(tmp_path, shared={"metrics": METRICS})))
    assert "totals of the same names" in told_at(banks, "bank-b", bank.propose(continues=first, tell=print))


def test_two_jobs_that_are_proposed_together_warn_of_their_difference(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    trial = trial_in(tmp_path, shared=BOTH)
    three, four = (banks["bank-a"].propose(like=trial, members=BANKS[:count], tell=print) for count in (3, 4))
    assert "bank-d" not in told_at(banks, "bank-b", three)
    assert "metrics of bank-d;" in told_at(banks, "bank-b", four)


def test_neither_a_study_nor_a_job_without_colluders_isolates_a_member_silently(tmp_path):
    banks = Offline(make_consortium(tmp_path, BANKS[:4]))
    bank = banks["bank-a"]
    trial = trial_in(tmp_path, shared={"statistics": STATISTICS})
    finish(banks, bank.propose(like=trial, members=BANKS[:3]))
    swapped = bank.propose(like=trial, members=[*BANKS[:2], BANKS[3]], averaging={"colluders": 0}, tell=print)
    study = bank.propose(Describe(columns=["income"]), tell=print)
    told = [told_at(banks, name, job) for name, job in (("bank-b", swapped), ("bank-c", study))]
    assert ["can show the own statistics" in each for each in told] == [True, True]


def test_an_approved_job_that_may_start_without_a_member_is_a_warning(tmp_path):
    bank = Offline(make_consortium(tmp_path))["bank-a"]
    trial = trial_in(tmp_path, shared=BOTH)
    first = bank.propose(like=trial, min_members=3)
    told = []
    bank.propose(like=trial, tell=told.append)
    assert f"if job {first.id[:8]} starts without a member" in str(told)


def test_statistics_on_a_graph_name_a_member_that_is_reached_only_through_others(tmp_path, capsys):
    banks = Offline(make_consortium(tmp_path))
    bank = banks["bank-a"]
    ring = {"topology": "ring", "masks": "off"}

    def told_while_summing():
        channel = Mock(is_silent_for=Mock(side_effect=[True, True, False]))
        Waiting(JobPeer(banks.folders["bank-a"], job.id)).tell_until_message(channel, run, "sum", is_for_sum=True)
        return capsys.readouterr().err

    with exclusive(bank.file.folder, "held", SERVE_LOCK):
        write_peer_state(bank.file, PeerState(indirect=("bank-d",)))
        told = []
        bank.propose(like=trial_in(tmp_path, averaging=ring), tell=told.append)
        trial = trial_in(tmp_path, averaging=ring, shared={"statistics": STATISTICS})
        bank.propose(like=trial, members=BANKS[:3], tell=told.append)
        assert "nobody forwards" not in str(told)
        job = bank.propose(like=trial, tell=told.append)
        (warning,) = re.findall("shared totals need.*connection to bank-d;.*", "\n".join(told))
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", warning))
        run = finish(banks, job).finished().folder / "run"
        assert told_while_summing() == ""
        (run / shared_values.TOTALS).unlink()
        assert told_while_summing() == f"sum: {warning}\n"
