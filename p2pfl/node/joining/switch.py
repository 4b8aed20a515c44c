"""A peer begins under the charter that is in force when it starts: the present one, or the next one."""

from collections.abc import Callable, Collection

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trace import Note
from p2pfl.node.disk.charter_file import load_charter
from p2pfl.node.disk.home import Home, begin_next, has_run, upcoming
from p2pfl.node.disk.membership import own_membership
from p2pfl.node.disk.port_lock import RUNNING
from p2pfl.node.disk.start_file import carry_over
from p2pfl.node.disk.store import exclusive, make_folder
from p2pfl.node.joining.start_model import agreed_start
from p2pfl.node.monitoring.logs import log_event, logging_to


def switch_to_next_charter(home: Home) -> Home:
    """Change to the next charter, if all members have signed it; return the member under the charter in force.

    Raises:
        InvalidConfig: this member is not in the next charter, or its peer runs.
        StoreFailed: the model cannot be taken along.
    """
    following = upcoming(home)
    if following is home:
        return home
    charter = load_charter(following.charter_path)
    if charter.member(home.config.name) is None:
        raise InvalidConfig(
            f"{home.config.name} has left {charter.name}: version {charter.version} is in force without it; its last "
            f"model is in {home.run_path}"
        )
    with exclusive(home.run_path, RUNNING):
        if charter.continues is not None:
            carry_over(home, following, charter)
        return begin_next(home)


def begin_charter(home: Home, tell: Callable[[str], None], absent: Collection[str] = ()) -> Home:
    """Change to the next charter, if all members have signed it; return the member under the charter to run under.

    Args:
        home: the member.
        tell: called with a line about a change. The log gets it too.
        absent: who was away when this member's peer stopped for the next charter.

    Raises:
        InvalidConfig: this member is not in the next charter, or a file is missing or wrong.
        TransportError: no other member has the model to go on with.
    """

    def note(line: str) -> None:
        with logging_to(home.config.logging, home.path):
            log_event(Note(line))
        tell(line)

    veterans = frozenset[str]()
    if upcoming(home) is not home:
        if home.charter_path.exists():
            veterans = frozenset(load_charter(home.charter_path).names())
        home = switch_to_next_charter(home)
        charter = load_charter(home.charter_path)
        note(f"{charter.name}: version {charter.version} is in force, with {', '.join(charter.names())}")
    present = load_charter(home.charter_path)
    if present.continues is not None and not has_run(home):
        identity = home.identity()
        own_membership(home, present, identity)
        make_folder(home.run_path)
        with exclusive(home.run_path, RUNNING):
            agreed_start(home, present, identity, veterans, absent, note)
    return home
