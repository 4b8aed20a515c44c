"""Chooses how a script reaches its peer: through the member's folder, or through the command in `P2PFL_VIA`."""

import os
from contextlib import AbstractContextManager, closing
from functools import partial
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.script.links import peer_link
from p2pfl.script.links.alone.link import open_alone_link
from p2pfl.script.links.job_choice import job_to_join
from p2pfl.script.links.link import Link
from p2pfl.script.links.remote.command import run_command, via
from p2pfl.script.links.remote.link import RemoteLink
from p2pfl.script.model.weights import Weights
from p2pfl.script.role import ALONE, FOLDER, JOB


def folder_and_job(folder: str | Path | None, job: str | None, caller: str = "p2pfl.join") -> tuple[Path, str | None]:
    """Return the arguments of `p2pfl.join`, with the environment's values in place of None.

    Raises:
        InvalidConfig: neither names a folder.
    """
    given = os.environ.get(FOLDER)
    if folder is None:
        if not given and not via():
            raise InvalidConfig(
                f"{caller} has no member's folder; try the script with p2pfl run SCRIPT, "
                "or train as a member with p2pfl run SCRIPT --config FOLDER"
            )
        folder = given or "."
    is_other_member = given and not via() and Path(folder).resolve() != Path(given).resolve()
    if job is None and not is_other_member:
        job = os.environ.get(JOB) or None
    return Path(folder), job


def open_link(folder: Path, job: str | None, weights: Weights | None = None) -> AbstractContextManager[Link]:
    """Return the context of the link of the one process that trains for a member. `P2PFL_VIA` replaces `folder`."""
    if ALONE in os.environ:  # First, so that not even a script which names its folder reaches a peer.
        return open_alone_link(Path(os.environ[ALONE]), weights)
    if command := via():
        return closing(RemoteLink(partial(run_command, command), job))
    return peer_link.open_link(folder, job_to_join(folder) if job is None else job)
