"""The page's process, and how the standing peer keeps it up.

    python -m p2pfl.web.process CONFIG SOCKET

A form can load torch, read a large table or run a task's file, and Hypercorn cannot limit its connections. In a process
of its own none of that reaches the peer. The peer keeps the socket, so requests wait while the page starts again.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import trio

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import quoted
from p2pfl.crypto.keyring import Signer
from p2pfl.node.consortium.process import adopt, send_keys
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.store import exclusive
from p2pfl.web.access import ADDRESS, Access

LONGEST_PAUSE = 30.0
"""The longest time before the page is started again, in seconds."""
READ_SECONDS = 30
"""How long an idle connection stays open."""


def verify_installed() -> None:
    """Raise `InvalidConfig` unless the extra `page` is installed."""
    for module in ("starlette", "jinja2", "hypercorn"):
        if find_spec(module) is None:
            raise InvalidConfig(f"the page needs {module}, which is not installed: pip install 'p2pfl-mesh[page]'")


async def keep_page(port: int | None, tell: Callable[[str], None], home: Home, signer: Signer) -> None:
    """Keep the page up until cancelled. Without a port it takes the one it had last, or else a free one.

    Raises:
        InvalidConfig: the port cannot be used.
    """
    access = Access(home.path)
    pause = 0.5
    with _listen(port, access.port) as listener:
        if access.begin(listener.getsockname()[1]):
            tell("the page's links and sessions from before this start have ended; each browser needs a new link")
        with exclusive(access.folder, "its page is up already"):
            tell(f"the page listens at {ADDRESS}:{access.port}; for a link to it, run: p2pfl page {quoted(home.path)}")
            # With -P, no file of a charter in the working directory can pass for a module.
            command = [sys.executable, "-P", "-m", __name__, str(home.path / home.file), str(listener.fileno())]
            while True:
                process = await trio.lowlevel.open_process(
                    command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
                )
                try:
                    await send_keys(process, signer)
                    tell(f"the page has ended with code {await process.wait()}; it is started again")
                finally:
                    with trio.CancelScope(shield=True):
                        process.kill()
                        await process.wait()
                        await process.stdin.aclose()  # type: ignore[union-attr]
                pause = min(2 * pause, LONGEST_PAUSE)
                await trio.sleep(pause)


def _listen(port: int | None, last: int) -> socket.socket:
    if port is None:
        with suppress(OSError):
            return socket.create_server((ADDRESS, last))
    try:
        return socket.create_server((ADDRESS, port or 0))
    except OSError as error:
        why = os.strerror(error.errno or 0)
        raise InvalidConfig(f"the page cannot listen at {ADDRESS}:{port}: {why}; choose another --page-port") from error


def main(config: Path, descriptor: int) -> None:
    """Serve the page until the standing peer is gone."""
    from hypercorn.config import Config  # noqa: PLC0415 - the standing peer imports this file, and stays small
    from hypercorn.trio import serve  # noqa: PLC0415

    from p2pfl.web.app import application  # noqa: PLC0415

    settings = Config.from_mapping(
        bind=[f"fd://{descriptor}"], include_server_header=False, keep_alive_timeout=READ_SECONDS, loglevel="warning"
    )
    trio.run(serve, application(config, adopt()), settings)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
