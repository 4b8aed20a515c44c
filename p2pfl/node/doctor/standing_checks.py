"""Checks a standing peer: its process, disk space, retention and notifications."""

import stat
from collections.abc import Collection, Iterator

import trio

from p2pfl.core.errors import InvalidConfig, problem_and_advice
from p2pfl.core.text import counted, quoted, size_text
from p2pfl.node.consortium.job_objects import open_job
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.peer_state import read_peer_state
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import RUN_FOLDER
from p2pfl.node.disk.shared_values import TOTALS
from p2pfl.node.doctor.findings import Environment, Finding, Level, failed
from p2pfl.node.doctor.member_checks import non_neighbors_in
from p2pfl.node.doctor.start_checks import folder_fault
from p2pfl.node.monitoring.paths import advice_to_connect
from p2pfl.node.upkeep import notices
from p2pfl.node.upkeep.privileges import ADVICE, privilege_problem
from p2pfl.node.upkeep.sending import NotSent, send, verify_command, verify_url
from p2pfl.node.upkeep.targets import Target, targets_of

LEAST_BYTES = 64 << 20
"""Free space below which a job may fail. A guess."""


def disk_finding(home: Home, environment: Environment) -> Finding:
    """Check that the member's folder can be written, and that its disk has room for jobs."""
    if (fault := folder_fault(home.path)) is not None:
        return fault
    free = environment.free(home.path)
    what = f"{home.path}: {size_text(free)} free"
    todo = f"make room, for instance with p2pfl clean {quoted(home.path)}"
    if free < LEAST_BYTES:
        return Finding("disk", Level.FAIL, what, todo)
    if free < home.config.notices.disk_bytes:
        return Finding("disk", Level.WARN, what, todo)
    return Finding("disk", Level.OK, what)


def standing_findings(home: Home, indirect: Collection[str]) -> Iterator[Finding]:
    """Check the ledger, and say whom the standing peer reaches, and how long it keeps results.

    `indirect` are the members that are connected only through others. Each has its own finding.
    """
    try:
        file = LedgerFile(home)
        file.verify_not_restored()
    except InvalidConfig as error:
        yield failed("peer", error)
        return
    peer = read_peer_state(file)
    others = [name for name in file.charter.names() if name != file.me]
    if not peer.is_serving:
        yield Finding("peer", Level.OK, "p2pfl serve does not run; its ledger can be read")
    elif removal := peer.removal_warning():
        yield Finding("peer", Level.WARN, *problem_and_advice(removal))
    elif missing := [name for name in others if name not in peer.linked and name not in indirect]:
        what = f"p2pfl serve runs, but has no link for jobs with {', '.join(missing)}"
        yield Finding("peer", Level.WARN, what, "see the lines on reach; each member must run p2pfl serve")
    else:
        how = ", directly or through others" if indirect else ""
        yield Finding("peer", Level.OK, f"p2pfl serve runs, and is connected to all other members{how}")
    if unlinked := set(indirect) - set(peer.linked):
        yield from _needed_link_findings(file, unlinked)
    if days := home.config.retention.days:
        yield Finding("retention", Level.OK, f"results are removed {counted(days, 'day')} after a job has ended")


def _needed_link_findings(file: LedgerFile, unlinked: set[str]) -> Iterator[Finding]:
    """Warn of each open job for which a connection through other members is not enough."""
    for job in file.open_jobs():
        try:
            opened = open_job(file, job)
        except InvalidConfig:  # This member is not invited, or `p2pfl jobs` says what is wrong.
            continue
        charter = opened.charter
        if file.me not in charter.names():
            continue
        others = set(charter.names()) - {file.me}
        has_totals = (opened.folder / RUN_FOLDER / TOTALS).exists()
        if needed := unlinked & (others - non_neighbors_in(charter, others, has_totals=has_totals)):
            what = f"job {job.id[:8]} needs a direct or forwarded connection to {', '.join(sorted(needed))}"
            yield Finding("peer", Level.WARN, what, advice_to_connect(charter))


def notice_findings(home: Home, *, sends_test: bool) -> list[Finding]:
    """Check each target of notices, all at once. Only with `sends_test` does anything leave this machine."""
    targets = targets_of(home)
    if not targets:
        if sends_test:
            return [Finding("notices", Level.FAIL, "there is no target", "add urls or command under [notices]")]
        return []
    findings: dict[Target, Finding] = {}

    async def check(target: Target) -> None:
        findings[target] = await _target_finding(home, target, sends_test=sends_test)

    async def check_all() -> None:
        async with trio.open_nursery() as nursery:
            for target in targets:
                nursery.start_soon(check, target)

    trio.run(check_all)
    return [*(findings[target] for target in targets), *_notice_warnings(home)]


async def _target_finding(home: Home, target: Target, *, sends_test: bool) -> Finding:
    try:
        if sends_test:
            await send(home, target, notices.trial(home))
            return Finding("notices", Level.OK, f"{target.name} has taken a test notification")
        if target.command:
            verify_command(home, target)
        else:
            await verify_url(home, target)
    except NotSent as error:
        return Finding("notices", Level.FAIL, f"{target.name}: {error.problem}", error.advice)
    return Finding("notices", Level.OK, f"{target.name} is set up", "--test-notices sends a test")


def _notice_warnings(home: Home) -> Iterator[Finding]:
    if problem := privilege_problem(home):
        yield Finding("notices", Level.WARN, problem, ADVICE)


def password_findings(home: Home) -> Iterator[Finding]:
    """Warn if others can read passwords in `peer.toml`, which releases before 0.6.0 created readable for all."""
    path = home.path / home.file
    if (home.config.notices.urls or "@" in home.config.proxy) and path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH):
        what = f"{path}: others than its owner may read its URLs, and any password in them"
        check = "notices" if home.config.notices.urls else "settings"
        yield Finding(check, Level.WARN, what, f"run `chmod 600 {quoted(path)}`")
