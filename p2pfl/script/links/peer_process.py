"""Finds the running peer of a script, or starts one as a child and stops it at the end.

It starts at most one: a peer that ends before its last round is an error.
"""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk.charter_file import load_any_charter, load_charter
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.run_owner import has_finished
from p2pfl.node.disk.store import is_held, make_folder
from p2pfl.node.jobs.training.script.channel import SCRIPT, Channel, connect

OUTPUT_FILE = "peer-output.txt"
"""In the run folder: what the peer of a script has printed."""
POLL_SECONDS = 0.05
FIRST_SIGNAL_SECONDS = 0.3
"""How long to wait after the first SIGTERM, which asks a peer to stop at the end of its round."""
SECOND_SIGNAL_SECONDS = 30.0
"""How long to wait after the second SIGTERM, on which a peer saves its model and stops at once."""


class PeerProcess:
    """Finds or starts the peer of a member's folder.

    Raises:
        InvalidConfig: the folder is not a member's, or has no training that a script could join.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder.absolute()  # the script may change its working folder
        self._child: subprocess.Popen[bytes] | None = None
        self._output = self.home().run_path / OUTPUT_FILE
        self._has_connected = False
        """Whether this script has been connected to a peer before."""
        charter = load_any_charter(self.home().charter_path)
        if not isinstance(charter, Charter):
            raise InvalidConfig(
                f"{folder}: its charter has no training of its own; name a job: p2pfl.join(..., job=ID)"
            )
        if not charter.is_script and Consortium(self._folder).peer.is_serving:
            raise InvalidConfig(f"{folder}: p2pfl serve trains this charter's task itself; stop it, or name a job")

    def home(self) -> Home:
        """Return the folder's settings, read anew because the charter and its run folder may have changed."""
        return open_home(self._folder)

    def connect(self) -> Channel | None:
        """Wait for a connection to the peer, and start a peer if there is none. Return None if all rounds are done.

        Raises:
            P2pflError: the peer has ended before that.
        """
        while True:
            # Ask this first. If the peer has ended by now, the checks below see all that it has written.
            is_running = self._is_peer_running()
            if (channel := connect(self.home().run_path)) is not None:
                self._has_connected = True
                return channel
            if not is_running:
                if self._is_finished():
                    return None
                self._raise_if_peer_has_died()
                self._start()
            time.sleep(POLL_SECONDS)

    def close(self) -> None:
        """Stop the peer, if this script has started it."""
        child = self._child
        if child is None:
            return
        for seconds in (FIRST_SIGNAL_SECONDS, SECOND_SIGNAL_SECONDS):
            child.send_signal(signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                child.wait(seconds)
        child.kill()
        child.wait()

    def _is_peer_running(self) -> bool:
        """Return whether a peer is at work, so that it is worth waiting for its socket."""
        if self._child is not None:
            return self._child.poll() is None
        # `p2pfl serve` starts the training in a process of its own, which may not be listening yet.
        is_served = Consortium(self._folder).peer.is_serving and not self._is_finished()
        if is_served:
            return True
        # A peer that somebody else has started locks its run folder until it ends.
        return self._has_connected and is_held(self.home().run_path)

    def _is_finished(self) -> bool:
        home = self.home()
        return has_finished(home.run_path, load_charter(home.charter_path))

    def _raise_if_peer_has_died(self) -> None:
        """Raise if this script has had a peer before. It is called when none runs, although rounds remain."""
        if self._child is not None:
            lines = self._output.read_text(errors="replace").strip().splitlines()
            errors = [line.removeprefix("error: ") for line in lines if line.startswith("error: ")]
            last = errors[-1] if errors else None
            failure = InvalidConfig if self._child.returncode == InvalidConfig.exit_code else RoundFailed
            raise failure(last or f"the peer has ended before the last round; see {self._output}, and start again")
        if self._has_connected:
            raise RoundFailed(f"the peer has ended before the last round; p2pfl status {self._folder} says why")

    def _start(self) -> None:
        make_folder(self._output.parent)
        with os.fdopen(os.open(self._output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as output:
            self._child = subprocess.Popen(  # noqa: S603 - this program
                # With -P, no file of the script's folder takes the place of a module.
                [sys.executable, "-P", "-m", "p2pfl", "peer", "--quiet", "--config", str(self._folder)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                # With the script's fixed seed, others could send keys that collide in the peer's dicts.
                env=os.environ | {SCRIPT: str(os.getpid()), "PYTHONHASHSEED": "random"},
                start_new_session=True,  # Ctrl-C is for the script
            )
