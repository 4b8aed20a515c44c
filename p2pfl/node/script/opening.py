"""Chooses how a script reaches its peer: through the member's folder, or through the command in `P2PFL_VIA`."""

from contextlib import AbstractContextManager, closing
from functools import partial
from pathlib import Path

from p2pfl.node.script import peer_link
from p2pfl.node.script.remote.command import run_command, via
from p2pfl.node.script.remote.link import RemoteLink


def open_link(folder: Path, job: str | None) -> AbstractContextManager[peer_link.Link]:
    """Return the context of the link of the one process that trains for a member. `P2PFL_VIA` replaces `folder`."""
    if command := via():
        return closing(RemoteLink(partial(run_command, command), job))
    return peer_link.open_link(folder, job)
