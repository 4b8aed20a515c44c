"""Turns visits into findings about the other members: connections, charters, releases, firewalls and clocks."""

import statistics
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig, RemoteError, WrongCharter, WrongVersion
from p2pfl.core.text import printable, size_text
from p2pfl.node.doctor.findings import Environment, Finding, Level
from p2pfl.node.doctor.probes import Visit
from p2pfl.node.monitoring.doctor_messages import DialResult, MemberInfo, is_older
from p2pfl.node.monitoring.doctor_protocol import Answers
from p2pfl.node.monitoring.paths import ADD_A_LINK, Paths, advice_to_connect
from p2pfl.node.network.addresses import parse
from p2pfl.node.network.proxies import ProxyRefused
from p2pfl.node.network.racing import NO_ANSWER, NO_WAY, NoRoute
from p2pfl.node.network.resolving import NameNotFound

CLOCK_WARN = 2.0
"""Seconds that a clock may be off before records of different members are hard to compare. A guess."""
CLOCK_FAIL = 60.0
"""Seconds that a clock may be off before address records of a member that moves are ignored for too long. A guess."""
ROUND_BYTES = 9.634
"""Bytes that a peer sends per averaged value and round, as measured in groups of four."""
_NO_NEIGHBOR = "is no neighbor, and is connected through other members"
_INDIRECT = "is connected only through other members, which suffices on a graph on which it is no neighbor"
_COMPARE_CHARTERS = "compare it with that member's copy: p2pfl charter diff"
_SET_CLOCK = "synchronize the clock with NTP: timedatectl set-ntp true"


def member_findings(
    charter: BaseCharter,
    visits: Mapping[str, Visit],
    environment: Environment,
    in_force: bool,
    listened: bool = True,
) -> list[Finding]:
    """Return the findings about all visited members, in the order of their names.

    Args:
        charter: the charter, or a draft of it.
        visits: the last visit to each member, by name.
        environment: the versions to compare with.
        in_force: whether all members have signed. Before that, a member that does not answer is only a warning.
        listened: whether this member could be dialed back during the visits.
    """
    findings: list[Finding] = []
    silent = [name for name, visit in visits.items() if _is_silent(visit) and not visit.path]
    unroutable = [name for name, visit in visits.items() if _all_are(NoRoute, visit)]
    is_nobody_heard = len(silent) + len(unroutable) == len(visits)
    if is_nobody_heard and len(silent) > 1:  # Then the cause is probably at this site.
        findings.append(_no_outbound_finding(in_force))
    non_neighbors = non_neighbors_in(charter, visits.keys())
    for name in sorted(visits):
        visit = visits[name]
        note = _unneeded_link_finding(charter, name, visit, is_no_neighbor=name in non_neighbors)
        findings += _reach_findings(name, visit, in_force) if note is None else [note]
        if visit.answers is not None:
            findings.append(link_finding(charter, name, visit.answers))
            findings += _version_findings(charter, name, visit.answers.info, environment)
            if listened and not visit.path:
                findings.append(_firewall_finding(name, visit.answers, environment, charter))
    return [*findings, *_clock_findings(visits)]


def split_findings(paths: Paths) -> list[Finding]:
    """Warn of each member whose loss would split the network."""
    return [Finding("reach", Level.WARN, line, ADD_A_LINK) for line in paths.split_lines()]


def reached_through_others(findings: Sequence[Finding]) -> set[str]:
    """Return the members that `member_findings` found connected, but not directly."""
    return {finding.member for finding in findings if finding.what in (_NO_NEIGHBOR, _INDIRECT)}


def non_neighbors_in(charter: BaseCharter, others: Collection[str], *, has_totals: bool = False) -> set[str]:
    """Return those of the other members that the charter's own training does not link with this one."""
    if not isinstance(charter, Charter) or not charter.averaging.is_graph:
        return set()
    if charter.shared is not None and charter.shared.sums_statistics and not has_totals:
        return set()  # That sum links all pairs.
    from p2pfl.gossip.overlay.topology import overlay_of  # noqa: PLC0415 - groups need no networkx

    try:
        graph = overlay_of(charter)
    except InvalidConfig:  # Not all have joined.
        return set()
    names = charter.names()
    me = next(place for place, name in enumerate(names) if name not in others)
    return set(others) - {names[place] for place in graph[me]}


def _unneeded_link_finding(charter: BaseCharter, name: str, visit: Visit, *, is_no_neighbor: bool) -> Finding | None:
    """Return a note on a member that cannot be dialed, if this member can take part all the same; else None."""
    has_refused = any(isinstance(error, RemoteError) for error in visit.failures.values())
    if (_has_connected(visit) and not visit.path) or has_refused:
        return None
    if visit.path or visit.may_be_forwarded:
        forwarders = ", ".join(visit.path) or "other members, unless they decline to forward"
        return Finding("reach", Level.OK, f"cannot be dialed, and is reached through {forwarders}", member=name)
    if is_no_neighbor and visit.is_reached_by_others:
        return Finding("reach", Level.OK, _NO_NEIGHBOR, member=name)
    if is_no_neighbor:
        what = "is no neighbor, and no member that answers knows a connection to it"
        return Finding("reach", Level.WARN, what, "ask that member to start its peer", name)
    if visit.is_reached_by_others and not isinstance(charter, Charter):
        level = Level.WARN if charter.forwarding else Level.OK
        return Finding("reach", level, _INDIRECT, f"for other jobs with it, {advice_to_connect(charter)}", name)
    return None


def _is_silent(visit: Visit) -> bool:
    """Return whether nothing at all came back from any address of a member.

    Addresses with `NoRoute` were never tried, such as IPv6 on a machine without it. A name that cannot be resolved
    counts as silence, because sites that require a proxy often block DNS, too.
    """
    errors = [error for error in visit.failures.values() if not isinstance(error, NoRoute)]
    if _has_connected(visit) or not errors:
        return False
    return all(isinstance(error, NameNotFound) or str(error).startswith(NO_ANSWER) for error in errors)


def _has_connected(visit: Visit) -> bool:
    return visit.answers is not None or visit.fault is not None


def _all_are(kind: type[Exception], visit: Visit) -> bool:
    """Return whether all addresses of a member failed for the same reason."""
    return bool(visit.failures) and all(isinstance(error, kind) for error in visit.failures.values())


def _no_outbound_finding(in_force: bool) -> Finding:
    what = "no address of any member answers: this site seems to let no connection out"
    todo = "if connections leave it through an HTTP proxy, write the proxy's URL into proxy in peer.toml"
    return Finding("reach", Level.FAIL if in_force else Level.WARN, what, todo)


def _reach_findings(name: str, visit: Visit, in_force: bool) -> list[Finding]:
    """Return the findings on how far a visit got: refused, not connected, connected without answers, or answered."""
    refusals = [error for error in visit.failures.values() if isinstance(error, RemoteError)]  # by the other side
    for error in refusals:
        if isinstance(error, WrongCharter):
            return [Finding("charter", Level.FAIL, printable(error.reason), _COMPARE_CHARTERS, name)]
    failures = [f"{address}: {printable(_reason(error))}" for address, error in visit.failures.items()]
    if not _has_connected(visit):
        what = f"does not answer: {'; '.join(failures)}"
        if refusals:
            return [Finding("reach", Level.FAIL, what, "compare its address and its key with the charter", name)]
        return [Finding("reach", Level.FAIL if in_force else Level.WARN, what, _advice_to_reach(visit), name)]
    warnings = [
        Finding("reach", Level.WARN, f"does not answer at {line}", "another of its addresses works", name)
        for line in failures
    ]
    if visit.fault is not None:
        what = f"accepts connections, but does not answer the doctor: {printable(_reason(visit.fault))}"
        todo = "it may run an older p2pfl: compare p2pfl --version"
        return [*warnings, Finding("reach", Level.WARN, what, todo, name)]
    serves = "its peer runs" if visit.answers and visit.answers.info.serves == "peer" else "its doctor waits"
    return [*warnings, Finding("reach", Level.OK, f"answers: {serves}", member=name)]


def _advice_to_reach(visit: Visit) -> str:
    """Return what to do about a member that could not be dialed at any address."""
    errors = visit.failures.values()
    if any(isinstance(error, ProxyRefused) for error in errors):
        return "ask those who run your proxy"
    if _all_are(NoRoute, visit):  # One has only IPv4, and the other only IPv6.
        return "that member needs an address of the other kind too, or you both need a relay that has both"
    if errors and all(str(error).startswith(NO_WAY) for error in errors):  # such as private addresses
        return "that member needs an address that can be reached from outside, or you both need a relay"
    if _all_are(NameNotFound, visit):
        return "compare the name with that member's"
    ask = "ask that member to start its peer, or to run p2pfl doctor --wait 600"
    if _is_silent(visit):
        return f"a firewall may block the connection: have its port opened, and {ask}"
    return ask


def _reason(error: Exception) -> str:
    return error.reason if isinstance(error, RemoteError) else str(error)


def link_finding(charter: BaseCharter, name: str, answers: Answers) -> Finding:
    """Return whether a round's data can be sent to a member in time."""
    speed = answers.bytes_per_second
    what = f"round trip {answers.round_trip * 1e3:.3g} ms, {size_text(speed)}/s to it"
    if not isinstance(charter, Charter):  # It describes no training, so there are no rounds.
        return Finding("link", Level.OK, what, member=name)
    values = charter.model.parameters * charter.training.traits.vectors
    seconds = ROUND_BYTES * values / speed
    what += f": sending takes {seconds:.2g} s per round"
    if seconds > charter.deadlines.round:
        todo = f"deadlines.round is {charter.deadlines.round:g} s: agree on a longer timeout or a smaller model"
        return Finding("link", Level.WARN, what, todo, name)
    return Finding("link", Level.OK, what, member=name)


def _version_findings(charter: BaseCharter, name: str, info: MemberInfo, environment: Environment) -> list[Finding]:
    findings = []
    if info.charter != charter.hash():
        what = f"runs under charter {info.charter.hex()[:16]}, but this member under {charter.hash().hex()[:16]}"
        findings.append(Finding("charter", Level.FAIL, what, _COMPARE_CHARTERS, name))
    else:
        findings.append(Finding("charter", Level.OK, f"the same: {info.charter.hex()[:16]}", member=name))
    release = printable(info.release)
    both = f"runs p2pfl {release}, but this member {environment.release}"
    try:
        common = environment.wire.common(info.wire)
    except WrongVersion:
        what = f"{both}: their protocol versions, {info.wire} and {environment.wire}, are incompatible"
        todo = _advice_to_update(info.wire.highest < environment.wire.lowest, name)
        return [*findings, Finding("versions", Level.FAIL, what, todo, name)]
    if release != environment.release:
        what = f"{both}; they use protocol version {common}"
        todo = _advice_to_update(is_older(release, environment.release), name)
        return [*findings, Finding("versions", Level.WARN, what, todo, name)]
    return [*findings, Finding("versions", Level.OK, f"runs p2pfl {release}, as this member", member=name)]


def _advice_to_update(is_theirs_older: bool, name: str) -> str:
    return f"update p2pfl on {name if is_theirs_older else 'this member'}"


def _firewall_finding(name: str, answers: Answers, environment: Environment, charter: BaseCharter) -> Finding:
    failures = [each for each in answers.dialed_back if each.reason]
    if not failures:
        return Finding("firewall", Level.OK, "can dial this member back", member=name)
    reasons = "; ".join(f"{printable(each.address)}: {printable(each.reason)}" for each in failures)
    if len(failures) < len(answers.dialed_back):
        return Finding("firewall", Level.WARN, f"cannot dial back {reasons}", "another of our addresses works", name)
    advice = _advice_to_open(failures, environment)
    outcome = "depend on forwarders" if charter.forwarding else "never connect"
    todo = f"{advice}, or announce an address through a relay: two members that cannot be dialed {outcome}"
    return Finding("firewall", Level.WARN, f"cannot dial this member back: {reasons}", todo, name)


def _advice_to_open(failures: Sequence[DialResult], environment: Environment) -> str:
    """Return who probably blocks connections to this member's addresses, and what to do about it."""
    if all(each.reason.startswith(NO_WAY) for each in failures):
        return "others have no route to it: announce a public address"
    announced: set[str] = set()
    for each in failures:
        with suppress(InvalidConfig):  # the other member repeats our addresses, so they may be anything
            parsed = parse(each.address)
            if parsed.is_ip and not parsed.relay:
                announced.add(parsed.host)
    if announced and not announced & environment.ips():
        return "this machine has another address, so a router with NAT stands before it: have it forward that port"
    if all(each.reason.startswith(NO_ANSWER) for each in failures):
        return "a firewall drops the connections: open that port for it"
    return "open that port for it"


def _clock_findings(visits: Mapping[str, Visit]) -> list[Finding]:
    """Return a finding for each clock that is off, or one that says that all agree."""
    answers = {name: visit.answers for name, visit in visits.items() if visit.answers is not None}
    if not answers:
        return []
    wrong_clocks = _compare_two_clocks(answers) if len(answers) == 1 else _compare_with_median(answers)
    if wrong_clocks:
        return wrong_clocks
    largest = max(abs(answer.ahead) for answer in answers.values())
    members = "member" if len(answers) == 1 else f"{len(answers)} members"
    return [Finding("clock", Level.OK, f"within {largest:.2g} s of the {members} that answered")]


def _compare_two_clocks(answers: Mapping[str, Answers]) -> list[Finding]:
    """Compare this machine's clock with that of the only member that has answered."""
    [(name, answer)] = answers.items()
    level = _clock_level(answer.ahead, uncertainty=answer.within)
    if level is Level.OK:
        return []
    what = f"{_offset(answer.ahead)} this machine's clock: one of the two is wrong"
    return [Finding("clock", level, what, _SET_CLOCK, name)]


def _compare_with_median(answers: Mapping[str, Answers]) -> list[Finding]:
    """Compare three or more clocks, this machine's included, with their median."""
    # `ahead` is in seconds ahead of this machine's clock, whose own offset is therefore 0.
    offsets = [0.0, *(answer.ahead for answer in answers.values())]
    median = statistics.median(offsets)
    findings = []
    if (level := _clock_level(-median, uncertainty=0.0)) is not Level.OK:
        what = f"this machine's clock is {_offset(-median)} the median of all {len(offsets)} clocks"
        findings.append(Finding("clock", level, what, _SET_CLOCK))
    for name, answer in sorted(answers.items()):
        offset = answer.ahead - median
        if (level := _clock_level(offset, uncertainty=answer.within)) is not Level.OK:
            what = f"{_offset(offset)} the median of all {len(offsets)} clocks"
            findings.append(Finding("clock", level, what, _SET_CLOCK, name))
    return findings


def _clock_level(offset: float, uncertainty: float) -> Level:
    certainly_off = abs(offset) - uncertainty
    if certainly_off > CLOCK_FAIL:
        return Level.FAIL
    return Level.WARN if certainly_off > CLOCK_WARN else Level.OK


def _offset(ahead: float) -> str:
    return f"{abs(ahead):.3g} s {'ahead of' if ahead > 0 else 'behind'}"
