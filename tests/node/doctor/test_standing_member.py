"""`doctor` and `status` know a member that runs `p2pfl serve`: its peer, its datasets, its policies and its disk."""

import json
import socket
import subprocess
import sys
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from p2pfl.core.errors import TransportError
from p2pfl.core.terms import SharedTerms
from p2pfl.node.consortium.peer_state import SERVE_LOCK, PeerState, write_peer_state
from p2pfl.node.disk.port_lock import has_served, peers_turn
from p2pfl.node.disk.shared_values import TOTALS, write_values
from p2pfl.node.disk.store import exclusive
from p2pfl.node.doctor import examine as examining
from p2pfl.node.doctor import standing_checks
from p2pfl.node.doctor.findings import Environment, Level
from p2pfl.node.doctor.member_checks import member_findings
from p2pfl.node.doctor.probes import Visit
from p2pfl.node.network.addresses import parse
from tests.living import free_ports
from tests.node.consortium.conftest import banks, p2pfl  # noqa: F401
from tests.pump import charter_for

POLICY = {"kinds": ["describe"], "proposers": ["bank-b"], "members": ["bank-b", "bank-c"], "dataset": "loans"}


@pytest.fixture
def doctor(banks, monkeypatch):  # noqa: F811
    """Examine bank-a without visits; return its report, and the lines that are not ok."""
    monkeypatch.setattr(examining, "_visit_members", lambda *_: [])

    def examine(free=10**12, **options):
        report = examining.examine(banks.folders["bank-a"], Environment(free=lambda _: free), **options)
        return report, [finding.line() for finding in report.findings if finding.level is not Level.OK]

    return examine


@contextmanager
def serving(file):
    """Hold the locks of a standing peer."""
    with peers_turn(file.home, print), exclusive(file.folder, "runs", SERVE_LOCK):
        yield


def test_the_ports_of_a_standing_peer_are_its_own(banks, doctor):  # noqa: F811
    (metrics_port,) = free_ports(1)
    banks.configure("bank-a", lambda values: values["metrics"].update(port=metrics_port))
    file = banks["bank-a"].file
    port = parse(file.home.config.listen[0]).port
    assert doctor()[0].next.startswith("p2pfl serve ")
    with socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", metrics_port)):
        assert [line[:10] for line in doctor()[1]] == ["FAIL port:"] * 2
        with serving(file):
            report, (warning,) = doctor()
    assert (report.passed, report.next) == (True, "nothing to do: the peer runs")
    assert "has no link for jobs with bank-b, bank-c" in warning
    assert has_served(file.home)


@pytest.mark.parametrize(("is_reached", "level"), [(True, Level.OK), (False, Level.WARN)])
def test_the_peer_does_not_miss_a_member_behind_a_neighbor(banks, doctor, monkeypatch, is_reached, level):  # noqa: F811
    file = banks["bank-a"].file
    visits = {"bank-c": Visit({"address": TransportError("no")}, is_reached_by_others=is_reached)}
    findings = member_findings(file.charter, visits, Environment(), in_force=True)
    monkeypatch.setattr(examining, "_visit_members", lambda *_: findings)
    with serving(file):
        write_peer_state(file, PeerState(linked=("bank-b",)))
        report, _ = doctor()
    assert [each.level for each in report.findings if each.check == "peer"] == [level]


def test_a_connection_through_others_is_a_warning_once_a_job_needs_more(banks):  # noqa: F811
    def warnings():
        findings = standing_checks.standing_findings(banks["bank-a"].file.home, {"bank-c"})
        return [each.what for each in findings if each.level is not Level.OK]

    assert warnings() == []
    banks.propose()
    (warning,) = warnings()
    assert warning.endswith("needs a direct or forwarded connection to bank-c")


def test_a_job_on_a_graph_needs_only_the_neighbors(monkeypatch, tmp_path):
    charter = charter_for(4, 1, topology="ring")
    me, neighbor, opposite, _ = charter.names()
    monkeypatch.setattr(standing_checks, "open_job", lambda *_: SimpleNamespace(charter=charter, folder=tmp_path))
    file = SimpleNamespace(me=me, open_jobs=lambda: [SimpleNamespace(id="1234")])
    (finding,) = standing_checks._needed_link_findings(file, {neighbor, opposite})
    assert finding.what == f"job 1234 needs a direct or forwarded connection to {neighbor}"

    charter = charter.model_copy(update={"shared": SharedTerms(statistics={"rows": {"type": "int64"}})})
    (finding,) = standing_checks._needed_link_findings(file, {opposite})
    assert finding.what.endswith(opposite)
    write_values(tmp_path / "run" / TOTALS, {"rows": 9}, {})
    assert not list(standing_checks._needed_link_findings(file, {opposite}))


def test_a_full_disk_fails(doctor):
    assert [doctor(free)[1][0][:10] for free in (10**6, 10**8)] == ["FAIL disk:", "warn disk:"]


@pytest.mark.parametrize("content", [None, b""])
def test_each_data_set_must_be_readable(banks, doctor, content):  # noqa: F811
    banks.add_dataset("bank-a", "cards", "cards.csv")
    if content is not None:
        (banks.folders["bank-a"] / "cards.csv").write_bytes(content)
    (line,) = doctor()[1]
    assert line.startswith("FAIL data: the dataset cards")


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({"columns": ["age", "incme"]}, "policy 2 lists incme, which the dataset loans does not have"),
        ({"proposers": ["bank-x"]}, "policy 2 names bank-x, who is not in the charter"),
        ({"members": ["bank-b"]}, "policy 2 never approves"),
    ],
)
def test_each_policy_is_checked(banks, doctor, change, warning):  # noqa: F811
    banks.configure("bank-a", lambda values: values.update(approve=[POLICY, POLICY | change]))
    report, (line,) = doctor()
    assert warning in line
    assert any(finding.what.startswith("policy 1 approves describe from bank-b") for finding in report.findings)


def test_a_notice_is_sent_only_on_request(banks, doctor):  # noqa: F811
    assert "there is no target" in doctor(test_notices=True)[1][0]
    sent = banks.folders["bank-a"] / "sent"
    banks.configure("bank-a", lambda values: values.update(notices={"command": ["tee", "sent"]}))
    assert (doctor()[1], sent.exists()) == ([], False)
    assert (doctor(test_notices=True)[1], sent.exists()) == ([], True)
    banks.configure("bank-a", lambda values: values.update(notices={"command": ["./missing"]}))
    assert doctor()[1][0].startswith("FAIL notices: the command: its program is missing")


def test_status_shows_jobs_data_sets_and_policies(banks, p2pfl):  # noqa: F811
    folder = banks.folders["bank-a"]
    banks.configure("bank-a", lambda values: values.update(approve=[POLICY]))
    job = banks.propose(by="bank-b")
    with serving(banks["bank-a"].file):
        shown = p2pfl("status", folder)
        assert "policy    1: describe on loans; 0 of 10 approved in 24 hours" in shown
        assert f"next: job {job.id[:8]} waits for you" in shown
        banks.add_dataset("bank-a", "cards", "cards.csv", epsilon=8.0)
        assert "cards.csv CANNOT BE READ; epsilon 0 of 8 spent for each row" in p2pfl("status", folder)
        standing = json.loads(p2pfl("status", folder, "--json"))["standing"]
    assert (standing["serving"], standing["jobs"], standing["waiting"]) == (True, {"waiting": 1}, [job.id])


WITHOUT_TORCH = """
import sys
from importlib import metadata

def version(name, of_installed=metadata.version):
    return of_installed("not-installed" if name == "torch" else name)

class NoTorch:
    def find_spec(self, name, *_):
        if name == "torch":
            raise ModuleNotFoundError("No module named 'torch'", name=name)

metadata.version = version
sys.meta_path.insert(0, NoTorch())
from p2pfl.cli import main
main()
"""


@pytest.mark.long
def test_without_torch_the_doctor_works_and_a_training_says_what_to_install(banks):  # noqa: F811
    def run(command, *arguments):
        words = [sys.executable, "-c", WITHOUT_TORCH, command, banks.folders["bank-a"], *arguments]
        return subprocess.run(words, capture_output=True, text=True, check=False)

    examined = run("doctor")
    assert "no torch" in examined.stdout, examined.stderr
    assert "the dataset loans" in examined.stdout
    assert "pip install torch" in run("propose", "--target", "default").stderr
