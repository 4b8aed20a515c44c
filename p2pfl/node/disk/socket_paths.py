"""Gives a Unix socket a short address, however long its path is.

The socket itself stays in the member's folder. So that folder's permissions protect it, and processes find it even if
they do not share a temporary folder, as with a service or a container.
"""

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

MAX_ADDRESS = 100
"""In bytes. Addresses of Unix sockets have at most 104 on macOS, and 108 on Linux."""
_DESCRIPTORS = Path("/proc/self/fd")
_SHORT_TEMPORARY = "/tmp"  # noqa: S108 - only a new private folder in it is used


@contextmanager
def short_address(path: Path) -> Iterator[str]:
    """Yield an address at which to bind or connect to the socket `path`. It is valid until the context ends.

    Raises:
        OSError: the socket's folder cannot be opened, or there is no place for a link to it.
    """
    with ExitStack() as cleanup:
        if _fits(path):
            address = path
        elif _DESCRIPTORS.is_dir():  # This writes nothing, so it also works on a full disk.
            descriptor = os.open(path.parent, os.O_RDONLY)
            cleanup.callback(os.close, descriptor)
            address = _DESCRIPTORS / str(descriptor) / path.name
        else:
            address = _linked(path, cleanup)
        yield str(address)


def _linked(path: Path, cleanup: ExitStack) -> Path:
    """Return a short path through a link to the socket's folder, which no other user can change."""
    for parent in (None, _SHORT_TEMPORARY):  # None is the user's choice, which may be long itself.
        with suppress(OSError):
            link = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="p2pfl-", dir=parent)), "to")
            if _fits(link / path.name):
                link.symlink_to(path.parent.absolute())
                return link / path.name
    raise OSError(errno.ENAMETOOLONG, "the path is too long, and TMPDIR names no short, writable folder for a link")


def _fits(path: Path) -> bool:
    return len(os.fsencode(path)) <= MAX_ADDRESS
