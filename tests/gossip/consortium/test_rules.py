"""The ledger's rules. All members here write into one ledger."""

import random

import pytest

from p2pfl.core.errors import InvalidConfig, RemoteError
from p2pfl.core.ledger import MAX_ENTRY_BYTES, Approve, Propose, Refuse, Start, Withdraw, read_entry
from p2pfl.gossip.consortium import costs
from p2pfl.gossip.consortium.duties import Duty, next_duty, start_of
from p2pfl.gossip.consortium.entries import charter_values, verify_entry
from p2pfl.gossip.consortium.limits import (
    APPROVAL_SECONDS,
    MAX_OPEN_JOBS,
    MAX_OPEN_PROPOSALS,
    open_jobs,
    open_proposals,
    verify_room,
)
from p2pfl.gossip.consortium.participants import valid_starts
from p2pfl.gossip.consortium.results import agreed_result, proof_of
from p2pfl.gossip.consortium.status import State, job_status
from tests.gossip.consortium.banks import FIRST, NAMES, SIGNERS, Bank, ledger_under, proposal, version_of

LATE = APPROVAL_SECONDS + 1


class Table:
    def __init__(self):
        self.ledger = ledger_under()
        self.a, self.b, self.c, self.d = self.banks = [Bank(name, self.ledger) for name in NAMES]

    def propose(self, approvers="a", **values):
        job = self.ledger.job(self.a.write(proposal(**values)).id)
        self.approvals = {bank.name: bank.write(bank.approval(job)).id for bank in self.banks if bank.name in approvers}
        return job

    def start(self, job, names, by=None):
        return (by or self.a).write(Start(job=job.id, approvals=tuple(self.approvals[name] for name in names)))

    def sign(self, job, names, **changes):
        for bank in (bank for bank in self.banks if bank.name in names):
            bank.write(bank.signature(job, job_status(self.ledger, job, bank.name).participants, **changes))

    def in_force(self, names="abc", **changes):
        job = self.propose(names, min_members=2)
        self.start(job, names)
        self.sign(job, names, **changes)
        return job

    def states(self, job):
        return [job_status(self.ledger, job, name).state for name in NAMES]

    def duties(self, job, now=0.0, **values):
        return [next_duty(self.ledger, job, name, now, **values) for name in NAMES]


@pytest.fixture
def table():
    return Table()


def test_a_job_goes_from_its_proposal_to_its_end(table):
    job = table.propose("abc", min_members=3)
    assert job_status(table.ledger, job, "a").waits_for == ("d",)
    assert table.duties(job) == [None] * 4
    table.d.write(Refuse(job=job.id))
    assert table.duties(job) == [Duty.START, None, None, None]
    table.a.write(start_of(table.ledger, job))
    assert table.duties(job) == [Duty.SIGN] * 3 + [None]
    table.sign(job, "ab")
    assert table.duties(job) == [None, None, Duty.SIGN, None]
    table.sign(job, "c")
    assert table.duties(job) == [Duty.RUN] * 3 + [None]
    table.a.end(job)
    assert table.states(job) == [State.DONE, State.RUNNING, State.RUNNING, State.REFUSED]


def test_what_is_in_force_does_not_depend_on_the_order_of_entries(table):
    job = table.in_force()
    table.d.write(table.d.approval(job))
    table.b.end(job)
    for seed in range(20):
        other, entries = ledger_under(), list(table.ledger.entries)
        random.Random(seed).shuffle(entries)
        for entry in entries:
            other.add(entry)
        for name in NAMES:
            assert job_status(other, other.job(job.id), name) == job_status(table.ledger, job, name)


@pytest.mark.parametrize(
    ("names", "by"),
    [("ab", "a"), ("aab", "a"), ("bcd", "a"), ("abc", "b")],
    ids=["too few", "one approval twice", "without the proposer", "by another member"],
)
def test_a_start_against_the_rules_counts_for_nobody(table, names, by):
    job = table.propose("abcd", min_members=3)
    table.start(job, names, getattr(table, by))
    assert valid_starts(table.ledger, job) == []


def test_a_start_cannot_use_the_approval_of_another_job_or_of_somebody_uninvited(table):
    table.propose("ab", min_members=2)
    earlier = table.approvals["b"]
    job = table.propose("ad", invited=("a", "b"), title="another")
    table.a.write(Start(job=job.id, approvals=(table.approvals["a"], earlier)))
    table.start(job, "ad")
    assert valid_starts(table.ledger, job) == []


def test_a_member_signs_one_of_two_starts(table):
    job = table.propose("abcd", min_members=2)
    table.start(job, "abc")
    table.sign(job, "b")
    table.start(job, "ab")
    table.start(job, "abd")
    for participants in valid_starts(table.ledger, job):
        table.a.write(table.a.signature(job, participants))
    assert table.duties(job)[1] is None
    assert sorted(job_status(table.ledger, job, "b").participants.members) == ["a", "b", "c"]


@pytest.mark.parametrize("changes", [{"salt": "2" * 64}, {"charter": "3" * 64}], ids=["salt", "charter"])
def test_a_signature_with_another_salt_or_of_another_charter_brings_nothing_into_force(table, changes):
    job = table.propose("abc", min_members=3)
    table.start(job, "abc")
    table.sign(job, "ab")
    table.sign(job, "c", **changes)
    assert table.states(job)[:2] == [State.SIGNING] * 2


def test_a_late_approval_is_not_in_the_job(table):
    job = table.in_force()
    table.d.write(table.d.approval(job))
    assert table.duties(job)[3] is Duty.LAPSE
    assert open_jobs(table.ledger, "d") == []


def test_a_second_start_cannot_use_an_approval_that_the_first_left_out(table):
    job = table.propose("abcd", min_members=2)
    table.start(job, "ab")
    assert table.duties(job)[2:] == [Duty.LAPSE] * 2
    table.c.end(job, "lapsed")
    assert table.states(job)[:2] == [State.SIGNING] * 2
    table.start(job, "acd")
    assert table.duties(job)[2] is None


def test_only_the_proposer_withdraws_and_only_until_the_job_is_in_force(table):
    job = table.propose("abc")
    table.b.write(Withdraw(job=job.id))
    assert table.states(job)[0] is State.WAITING
    table.a.write(Withdraw(job=job.id))
    assert table.states(job) == [State.WITHDRAWN] * 4
    running = table.in_force()
    table.a.write(Withdraw(job=running.id))
    assert table.states(running)[1] is State.RUNNING


def test_a_refusal_stops_a_signature_and_ends_a_members_part(table):
    job = table.propose("abc", min_members=3)
    table.start(job, "abc")
    table.sign(job, "a")
    table.b.write(Refuse(job=job.id))
    assert table.duties(job) == [Duty.LAPSE] * 3 + [None]
    running = table.in_force()
    table.b.write(Refuse(job=running.id))
    assert table.duties(running) == [Duty.RUN, Duty.LEAVE, Duty.RUN, None]


def test_a_withheld_signature_cannot_begin_a_job_after_two_weeks(table):
    job = table.propose("abc", min_members=3)
    table.start(job, "abc")
    table.sign(job, "ab", cost={"member": 3.0})
    assert table.duties(job, LATE)[:3] == [Duty.LAPSE] * 3
    table.a.end(job, "lapsed")
    assert (costs.signed_jobs(table.ledger, "a", "loans"), open_jobs(table.ledger, "a")) == ([], [])
    table.sign(job, "c")
    assert table.duties(job, LATE)[:2] == [None, Duty.GIVE_UP]
    assert table.duties(job, LATE, has_begun=True)[1] is Duty.RUN
    table.b.end(job, "late")
    assert [job.cost for job in costs.signed_jobs(table.ledger, "b", "loans")] == [{"member": 3.0}]


def test_another_members_clock_changes_nothing(table):
    table.a.now = 2**34
    assert table.duties(table.in_force())[1:3] == [Duty.RUN] * 2


def test_a_new_version_lets_proposals_lapse_and_jobs_go_on(table):
    waiting, running = table.propose("abcd", title="waits"), table.in_force()
    second = ledger_under(FIRST, version_of(number=2))
    for entry in table.ledger.entries:
        second.add(entry)
    assert job_status(second, second.job(waiting.id), "a").state is State.LAPSED
    assert next_duty(second, second.job(waiting.id), "a", 0.0) is None
    assert next_duty(second, second.job(running.id), "a", 0.0) is Duty.RUN


def test_a_member_with_a_new_key_writes_nothing_about_the_jobs_of_its_old_one(table):
    job, members = table.in_force(), list(FIRST.members)
    members[0] = members[0].model_copy(update={"peer_id": SIGNERS["e"].identity.peer_id})
    second = ledger_under(FIRST, FIRST.model_copy(update={"version": 2, "members": tuple(members)}))
    for entry in table.ledger.entries:
        second.add(entry)
    assert [next_duty(second, second.job(job.id), name, 0.0) for name in "ab"] == [None, Duty.RUN]
    assert open_jobs(second, "a") == []


def test_a_proposer_starts_no_fifth_job(table):
    for number in range(MAX_OPEN_JOBS):
        table.a.now = number
        first = table.in_force()
    job = table.propose("abcd")
    assert table.duties(job)[0] is None
    table.a.end(first)
    assert table.duties(job)[0] is Duty.START


def test_open_proposals_and_their_files_have_limits(table):
    with pytest.raises(InvalidConfig, match=r"4\.3 GB"):
        verify_room([table.propose(size=3 << 30)], proposal(size=2 << 30), "a")
    jobs = [table.propose(title=str(number)) for number in range(MAX_OPEN_PROPOSALS - 1)]
    with pytest.raises(InvalidConfig, match="20 open proposals"):
        verify_room(open_proposals(table.ledger, "a"), proposal(), "a")
    table.a.write(Withdraw(job=jobs[0].id))
    verify_room(open_proposals(table.ledger, "a"), proposal(), "a")


def test_a_result_is_fetched_only_if_more_members_name_it_than_collude(table):
    job = table.in_force("abcd")
    participants = job_status(table.ledger, job, "a").participants
    table.b.end(job, result="2" * 64)
    table.b.end(job, result="2" * 64)
    table.c.end(job)
    assert agreed_result(job, participants, "a", 1) is None
    table.d.end(job)
    end, holders = agreed_result(job, participants, "a", 1)
    assert (end.result, holders) == ("1" * 64, ("c", "d"))


@pytest.mark.parametrize("key", ["name", "members", "security", "relays", "salts"])
def test_a_proposer_sets_nothing_that_belongs_to_the_consortium(key):
    with pytest.raises(InvalidConfig, match=key):
        charter_values(FIRST, "0" * 64, {key: "mine"}, {"a": None, "b": None})


def test_an_entry_needs_its_authors_signature_and_may_invite_only_members(table):
    job = table.in_force()
    honest, stranger = table.a.entry(proposal()), Bank("e", table.ledger).entry(proposal())
    name, _, body = table.b.entry(table.b.approval(job)).line.split(b" ", 2)
    forged = read_entry(b" ".join([name, honest.line.split(b" ")[1], body]))
    participants = job_status(table.ledger, job, "a").participants
    wrong = [table.a.entry(proposal(invited=names)) for names in (("a", "e"), ("b", "c"))]
    verify_entry(honest, FIRST)
    for entry in (stranger, forged, table.a.entry(table.a.signature(job, participants, charter="3" * 64)), *wrong):
        with pytest.raises(RemoteError):
            verify_entry(entry, FIRST)


@pytest.mark.parametrize("name", ["../peer.toml", "a/b", "a\\b", ".hidden", "Charter.toml", "", "MODEL", "a\nb"])
def test_a_proposal_names_no_file_outside_its_folder(name):
    values = proposal().model_dump()
    with pytest.raises(ValueError, match="file"):
        Propose.model_validate(values | {"files": values["files"] | {name: values["files"]["model"]}})


def test_an_entry_beyond_the_limit_is_neither_written_nor_read(table):
    large = Approve(job="0" * 64, commitment="0" * 64, dataset="loans", conditions={"x": "y" * MAX_ENTRY_BYTES})
    with pytest.raises(InvalidConfig, match="may have 16384"):
        table.a.entry(large)


def test_a_flood_and_contradicting_ends_give_the_same_state_in_any_order(table):
    job = table.propose("abc", min_members=3)
    for number in range(20):
        table.c.write(table.c.approval(job).model_copy(update={"dataset": f"other-{number}"}))
    table.start(job, "abc")
    table.sign(job, "abc")
    table.b.end(job, "failed")
    table.c.end(job, "failed")
    table.c.now = 1
    table.c.end(job)

    def seen(entries):
        ledger = ledger_under()
        for entry in entries:
            ledger.add(entry)
        return [job_status(ledger, ledger.job(job.id), name) for name in NAMES]

    entries = table.ledger.entries
    assert [each.state for each in seen(entries)] == [State.RUNNING, State.FAILED, State.FAILED, State.FAILED]
    for seed in range(10):
        assert seen(random.Random(seed).sample(entries, len(entries))) == seen(entries)
    assert len(proof_of(job, job_status(table.ledger, job, "a").participants)) == 1 + 3 + 1 + 3 + 2
