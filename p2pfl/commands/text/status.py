"""Formats the `Status` of a member as the lines that `p2pfl status` prints. Each begins with a label, such as `model`.

A member's *peer* is its process, and `status.peer` is the progress that it last wrote to its status file. The *charter*
is the members' signed agreement, and a *change* is a proposed next version of it.
"""

import re
from collections.abc import Iterator

from p2pfl.commands.common import PHASES
from p2pfl.commands.text.change import change_line
from p2pfl.core.terms import LOW_PROTECTION, PROTECTION
from p2pfl.core.text import counted, elapsed_text, printable, round_text, size_text
from p2pfl.core.total_epsilon import named
from p2pfl.node.disk.spending import Spendings
from p2pfl.node.monitoring.member_status import Status
from p2pfl.node.monitoring.paths import Paths
from p2pfl.node.monitoring.status_file import LastRound, Progress


def describe_status(status: Status, now: float, paths: Paths | None = None) -> Iterator[str]:
    """Yield a member's status line by line.

    Args:
        status: of a member.
        now: seconds since 1970.
        paths: those of its running peer.
    """
    progress = status.peer
    activity = "not running"
    if status.running:
        activity = "running"
    elif status.finished:
        activity = "finished"
    yield f"member    {status.member} in {status.folder}: {activity}"
    yield from _describe_charters(status)
    yield from _describe_members(status)
    if paths is not None:
        yield from (f"path      to {name} through {', '.join(hops)}" for name, hops in paths.through.items())
        yield from (f"warning   {line}" for line in paths.split_lines())
    if progress is not None:
        for name, offense in progress.excluded.items():
            yield f"excluded  {name}: {_offense_text(offense)}, which its own signatures prove"
        yield from _describe_progress(status, progress, now)
    if status.first_round:
        yield f"trace     starts at {round_text(status.first_round)}; logging.trace_bytes limits its size,"
        yield "          and p2pfl report has no earlier rounds either"
    if status.model is not None:
        after = "" if status.model.rounds is None else f", after {status.model.rounds} rounds"
        yield f"model     {status.model.path}: {size_text(status.model.bytes)}{after}"
        if status.model.contributors:
            yield f"data of   {printable(', '.join(status.model.contributors))}, as far as this peer saw"
    elif status.charter is None or status.charter.has_task:
        yield "model     none yet; the peer writes it when it stops"
    if status.privacy is not None:
        yield from _describe_budgets(status.privacy)
    yield f"disk      {size_text(status.disk.free_bytes)} free, {size_text(status.disk.run_bytes)} used by this run"


def _offense_text(offense: str) -> str:
    """Return why a member is excluded. The status file counts the round from 0, as all JSON does."""
    return re.sub(r"round ([0-9]{1,9})$", lambda stored: round_text(int(stored[1])), printable(offense))


def _describe_charters(status: Status) -> Iterator[str]:
    charter = status.charter
    if charter is None:
        yield f"charter   none: {status.charter_fault}"
    else:
        state = "in force" if charter.in_force else "not in force"
        yield f"charter   {charter.federation}, version {charter.version}, {charter.hash[:16]}: {state}"
        yield f"signed    {', '.join(charter.signed) or 'nobody yet'}"
        if charter.unsigned:
            yield f"unsigned  {', '.join(charter.unsigned)}"
        if status.charter_fault:
            yield f"problem   {status.charter_fault}"
        if charter.others_see:
            yield f"warning   {charter.others_see}"
        if charter.has_task and charter.protection != PROTECTION:
            yield f"checks    {LOW_PROTECTION}"
    for change in status.changes:
        keys_kept = set(change.record.kept)  # the members who stay in the new version with their present keys
        has_signed_with_present_key = status.member in change.signed & keys_kept
        # If the change is in force all the same, the others have removed this member, or have replaced its key.
        own_key_is_void = change.state == "in force" and not has_signed_with_present_key
        without_key = f", without the key of {status.member}" if own_key_is_void else ""
        yield f"change    {change_line(change)}{without_key}"
    if status.following is not None:
        coming = status.following
        yield f"next      {coming.federation}, version {coming.version}: {'; '.join(coming.faults) or 'in force'}"


def _describe_members(status: Status) -> Iterator[str]:
    """Yield a line for each presence, such as "reachable" or "away", with the other members that have it."""
    remark = "" if status.running else " (this peer is not running)"
    for presence in sorted(set(status.members.values())):
        names = [name for name in status.members if status.members[name] == presence]
        yield f"members   {presence}: {', '.join(names)}{remark}"


def _describe_budgets(privacy: Spendings) -> Iterator[str]:
    for what, spent in (("all data of this member", privacy.member), (f"one {privacy.unit}", privacy.example)):
        if spent is None:
            continue
        left = counted(spent.rounds_left, "round")
        yield f"privacy   epsilon {spent.epsilon:.4g} of {spent.budget:g} spent for {what}; {left} left"
        if spent.uncovered:
            yield f"          no total: this kind of DP does not cover the training under {named(spent.uncovered)}"
        elif spent.total != spent.epsilon:
            yield f"          epsilon {spent.total:.4g} together with the earlier versions of the charter"


def _describe_progress(status: Status, progress: Progress, now: float) -> Iterator[str]:
    rounds = status.rounds or 0
    # After the charter's rounds, peers may go on averaging until their models agree.
    further = f", and {progress.rounds - rounds} without training" if progress.rounds > rounds else ""
    ago = elapsed_text(max(0.0, now - progress.written_at))
    done = f"{min(progress.rounds, rounds)} of {rounds} completed{further}"
    yield f"round     {done}; {_state(status, progress)}; updated {ago} ago"
    for transfer in progress.running_transfers(now):
        yield f"transfer  {transfer}"
    if progress.reason:
        heading = "failed" if progress.outcome == "failed" else "warning"
        yield f"{heading:10}{printable(progress.reason)}"
    if progress.last is not None:
        yield f"last      {_last_round_text(progress.last)}"
    metrics = ", ".join(f"{name} {value:.4g}" for name, value in progress.metrics.items() if value is not None)
    if metrics:
        yield f"measured  {printable(metrics)} on this member's held-out data"


def _state(status: Status, progress: Progress) -> str:
    if status.running:
        return PHASES.get(progress.state, progress.state)
    return progress.outcome or f"ended unexpectedly while {PHASES.get(progress.state, progress.state)}"


def _last_round_text(last: LastRound) -> str:
    outcome = f" {last.outcome}," if last.outcome else ""
    absent = f" (absent: {', '.join(last.absent)})" if last.absent else ""
    loss = "" if last.loss is None else f", loss {last.loss:.4g}"
    reason = f"; {printable(last.reason)}" if last.reason else ""
    others = counted(last.heard, "other member")
    return f"{round_text(last.round)}:{outcome} averaged with {others}{absent}, {last.seconds:.2g} s{loss}{reason}"
