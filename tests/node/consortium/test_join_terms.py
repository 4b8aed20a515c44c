"""New jobs on a graph end with rounds of all members, and approvers are told how each job ends."""

import re
import warnings

import pytest

from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.group.feasibility import sharing_faults
from p2pfl.node.charter.default_stars import verify_masked_end, with_last_sum
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.disk.run_files import AVERAGE_FILE
from p2pfl.node.disk.start_file import write_over
from p2pfl.node.jobs.training.star_price import star_price
from p2pfl.web.language import reword
from tests.living import make_consortium
from tests.node.consortium.offline import Offline
from tests.node.consortium.proposing import propose
from tests.node.consortium.ring_drafts import ring_draft
from tests.node.consortium.sharing import BOTH, finish, trial_in

MONITOR = {"share_metrics": True, "training": {"monitor": "auc", "patience": 2}}


@pytest.fixture
def banks(tmp_path):
    return Offline(make_consortium(tmp_path, charter=ConsortiumCharter(name="banks", forwarding=True)))


@pytest.fixture
def ring(tmp_path):
    terms = {"averaging": {"topology": "ring"}, "training": {"rounds": 20}}
    return trial_in(tmp_path, shared=BOTH, share_metrics=False, **terms)


def weak_ends(job):
    weaker = [each for each in job.judgment().weaker if "without secure aggregation" in each.consequence]
    for text in (*star_price(job.terms().charter).values(), *(each.consequence for each in weaker)):
        assert not re.search(r"[a-z]+ [a-z]+", reword("zh", text))
    return [each.setting for each in weaker]


def test_without_a_join_nobody_is_asked_to_settle(banks, ring):
    job, charter, _ = propose(banks, like=ring, averaging={"join": False})
    assert (charter.has_last_sum, charter.join_round, charter.averaging.settle_rounds) == (True, None, 0)
    assert weak_ends(job) == ["averaging.join"]


def test_a_new_job_has_a_join(banks, ring):
    job, charter, _ = propose(banks, like=ring, averaging={"trained_only": False}, **MONITOR)
    assert charter.join_round == 16
    assert not weak_ends(job)
    for fact in ("in the last 4 rounds", "unless 3 of the 4 members", "metrics, from round 17 on"):
        assert fact in job.summary().others_learn
    assert "final averaging" not in str(job.summary())
    assert not sharing_faults(charter, 64)


@pytest.mark.parametrize(("rounds", "weaker"), [(500, ["averaging.last_sum"]), (0, [])])
def test_settling_is_weaker(banks, ring, rounds, weaker):
    job, charter, _ = propose(banks, like=ring, averaging={"last_sum": False, "settle_rounds": rounds})
    assert charter.averaging.join is None
    assert weak_ends(job) == weaker


UNMASKED_END = "without secure aggregation; use --topology groups"


def test_without_forwarding_a_graph_is_refused_and_each_way_out_works(tmp_path, ring):
    banks = Offline(make_consortium(tmp_path))
    with pytest.raises(InvalidConfig, match=f"{UNMASKED_END}.*forwarding=true.*last_sum=true.*settle_rounds=1000") as e:
        propose(banks, like=ring)
    assert not re.search(r"with[a-z]* [a-z]+", reword("zh", str(e.value)))
    assert not propose(banks, like=ring, topology="groups")[1].averaging.is_graph
    assert propose(banks, like=ring, averaging={"last_sum": True})[1].join_round == 16
    assert not weak_ends(propose(banks, like=ring, averaging={"settle_rounds": 0})[0])
    settling = propose(banks, like=ring, averaging={"settle_rounds": 1000})[0]
    assert weak_ends(settling) == ["averaging.last_sum"]
    with pytest.raises(InvalidConfig, match=UNMASKED_END):
        propose(banks, like=settling.id)


@pytest.mark.parametrize(
    "terms",
    [
        {"averaging": {"last_sum": False}},
        {"deadlines": {"training": 0}},
        {"averaging": {"last_sum": False, "settle_rounds": 500}, "version": 1},  # as in a charter's file
    ],
)
def test_no_other_setting_makes_members_settle(banks, ring, terms):
    with pytest.raises(InvalidConfig, match=UNMASKED_END):
        propose(banks, like=ring, **terms)


def test_above_64_members_no_last_sum_is_advised(tmp_path):
    many = ring_draft(tmp_path).model_copy(update={"invited": tuple(f"m{number}" for number in range(65))})
    with pytest.raises(InvalidConfig, match=f"{UNMASKED_END}; or accept"):
        verify_masked_end(with_last_sum(many))


@pytest.mark.parametrize(
    ("terms", "fault"),
    [
        ({"averaging": {"join": False}, **MONITOR}, "need averaging.join"),
        ({"averaging": {"masks": "off"}, "share_metrics": True}, "need averaging.join"),
        ({"training": {"patience": 2}}, "does not work on a graph"),
    ],
)
def test_what_needs_a_global_model_is_refused_without_one(banks, ring, terms, fault):
    with pytest.raises(InvalidConfig, match=fault):
        propose(banks, like=ring, **terms)


def test_a_job_with_a_monitor_can_be_repeated_on_another_topology(banks, ring):
    job, _, _ = propose(banks, like=ring, **MONITOR)
    job, in_groups, _ = propose(banks, like=job.id, topology="groups")
    _, on_path, _ = propose(banks, like=job.id, topology="path")
    assert (in_groups.averaging.join, on_path.join_round, on_path.training.patience) == (None, 16, 2)


def test_the_join_follows_edits(tmp_path):
    assert ring_draft(tmp_path, forwarding=False, join=True).join_round
    assert with_settings(ring_draft(tmp_path, topology="groups"), {}, ["averaging.topology=ring"]).join_round
    draft = ring_draft(tmp_path)
    assert draft.join_round
    for change in ("forwarding=false", "averaging.topology=groups", "deadlines.reconnect=0", "averaging.join=false"):
        assert with_settings(with_settings(draft, {}, [change]), {}, ["training.rounds=9"]).averaging.join is None


def test_a_change_of_a_charter_to_a_graph_gets_the_end_of_a_new_one(tmp_path):
    first = ring_draft(tmp_path, topology="groups")
    following = first.model_copy(update={"version": 2, "continues": "0" * 64})
    new, changed = (with_settings(each, {}, ["averaging.topology=torus"]) for each in (first, following))
    assert changed.join_round  # Without it, one member could make the last sum fail, and all would settle unmasked.
    assert changed.averaging == new.averaging


def test_a_program_that_approves_is_told_what_is_weaker(banks, ring, capsys):
    job, _, _ = propose(banks, like=ring, averaging={"trained_only": False})
    banks.carry()
    told = []
    banks["bank-b"].job(job.id).approve(tell=told.append)
    with warnings.catch_warnings(action="ignore"):  # those about the data
        banks["bank-c"].job(job.id).approve()
    for lines in (told, capsys.readouterr().err.splitlines()):
        assert any(line.startswith("WEAKER: ") and "averaging.trained_only" in line for line in lines)


@pytest.mark.parametrize("topology", ["ring", "groups"])
def test_all_are_told_that_continuing_a_failed_job_shows_the_average_of_a_star(banks, ring, topology):
    failed = finish(banks, propose(banks, like=ring, topology=topology)[0], outcome="failed")
    for name in banks.folders:
        average = banks.folders[name] / "jobs" / failed.id / "run" / AVERAGE_FILE
        write_over(average, average, average, {"rounds": "16"})
    job, _, told = propose(banks, continues=failed, unfinished=True)
    banks.carry()
    approver = []
    banks["bank-b"].job(job.id).approve(tell=approver.append)
    for text in (told, " ".join(approver)):
        assert ("all invited members see bank-a's last average" in text) == (topology == "ring")
