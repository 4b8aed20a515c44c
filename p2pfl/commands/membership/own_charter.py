"""What the commands that invite, join, sign or change ask first: whether this member has a charter in force, and a key.

A *charter* is the agreement of all members, and is *in force* once all have signed it. A `Home` is this member's folder
with its settings and key. Functions import what they need themselves, so that the command line starts quickly.
"""

from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:
    from p2pfl.node.disk.home import Home


def is_signed(path: Path) -> bool:
    """Return whether there is a charter in this file that all its members have signed."""
    from p2pfl.crypto.charter.signing import charter_faults
    from p2pfl.node.disk.charter_file import load_any_charter

    return path.exists() and not charter_faults(load_any_charter(path))


def is_in_force(home: "Home") -> bool:
    """Return whether a member has a charter in force."""
    return is_signed(home.charter_path)


def under_present_charter(home: "Home") -> "Home":
    """Return the member's settings, after switching them to the newest version of the charter that all have signed.

    A running peer makes this switch itself, so then nothing is changed here.
    """
    from p2pfl.node.disk.port_lock import has_peer
    from p2pfl.node.switch import switch_to_next_charter

    return home if has_peer(home) else switch_to_next_charter(home)


def verify_key(home: "Home") -> None:
    """End the command if this member has lost its key: only the others can let a new one in."""
    from p2pfl.node.monitoring.status import lost_key

    if not home.identity_path.exists():
        raise InvalidConfig(f"{home.identity_path}: the private key is missing; {lost_key(home)}")
