"""Who may use the page: whoever has opened a link of `p2pfl page`, which needs the member's folder.

    page/port           where the page listens, or did last
    page/link-HASH      a link that nobody has opened
    page/session-HASH   a browser that has opened one

So a session outlives the page's process, and the folder has no secret. Browsers send a cookie to all ports of a host.
Each session therefore has a random path, which other programs on the machine do not know. While the peer is down, any
of them can take the port and hear both. So links and sessions last only as long as the peer holds the port.
"""

import hashlib
import secrets
import time
from contextlib import suppress
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.node.disk.store import KEY_MODE, is_held, make_folder, write_atomic

PAGE_FOLDER = "page"
PORT_FILE = "port"
ADDRESS = "127.0.0.1"
SECONDS = {"link": 24 * 3600, "session": 30 * 24 * 3600}
"""How long each lasts at most. Guesses: a link may be passed to a colleague, and proposals come every few weeks."""


class Access:
    """The links and sessions in a member's folder."""

    def __init__(self, member: Path) -> None:
        self.folder = member / PAGE_FOLDER

    @property
    def port(self) -> int:
        """Where the page listens, or did last; 0 if it never has."""
        with suppress(OSError, ValueError):
            return int((self.folder / PORT_FILE).read_text()) % 65536
        return 0

    def begin(self, port: int) -> int:
        """Write where the page listens from now on, and end all earlier links and sessions; return their number."""
        make_folder(self.folder)
        write_atomic(self.folder / PORT_FILE, b"%d" % port, KEY_MODE)
        return self.revoke()

    def new_link(self) -> str:
        """Return a link that lets one browser in.

        Raises:
            InvalidConfig: the page is not up.
        """
        if not is_held(self.folder):
            member = quoted(self.folder.parent)
            raise InvalidConfig(f"{self.folder.parent}: its page is not up; run: p2pfl serve {member} --page")
        for kind in SECONDS:
            for old in [each for each in self.folder.glob(f"{kind}-*") if not _is_fresh(each, kind)]:
                old.unlink(missing_ok=True)
        path = secrets.token_hex(8)
        return f"http://{ADDRESS}:{self.port}/{path}/?ticket={self._new('link', path)}"

    def enter(self, path: str, ticket: str) -> str | None:
        """Use up a link, and return the cookie of a new session; None if there is no such link."""
        file = self._file("link", path, ticket)
        with suppress(FileNotFoundError):  # of two browsers with one link, only one can remove it
            if _is_fresh(file, "link"):
                file.unlink()
                return self._new("session", path)
        return None

    def knows(self, path: str, cookie: str) -> bool:
        """Return whether these are the path and the cookie of a session."""
        return _is_fresh(self._file("session", path, cookie), "session")

    def leave(self, path: str, cookie: str) -> None:
        """End a session."""
        self._file("session", path, cookie).unlink(missing_ok=True)

    def revoke(self) -> int:
        """End all links and sessions, and return how many there were."""
        files = [each for kind in SECONDS for each in self.folder.glob(f"{kind}-*")]
        for each in files:
            each.unlink(missing_ok=True)
        return len(files)

    def _new(self, kind: str, path: str) -> str:
        secret = secrets.token_urlsafe(24)
        write_atomic(self._file(kind, path, secret), b"", KEY_MODE)
        return secret

    def _file(self, kind: str, path: str, secret: str) -> Path:
        return self.folder / f"{kind}-{hashlib.sha256(ascii((path, secret)).encode()).hexdigest()}"


def _is_fresh(file: Path, kind: str) -> bool:
    with suppress(OSError):
        return time.time() - file.stat().st_mtime < SECONDS[kind]
    return False
