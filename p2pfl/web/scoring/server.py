"""Runs the HTTP service that scores rows with a trained model, under Hypercorn, until a signal stops it.

Each row is an *applicant*, such as a person who asks for a loan. A *vertical* model also needs columns that other
members hold about the applicant. These members are the *partners*, and an `Asker` sends them the requests; other models
have no asker. While a partner does not answer, applicants are scored *alone*, without its columns.
"""

import ipaddress
import os
import signal
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio
from hypercorn.config import Config
from hypercorn.trio import serve

from p2pfl.core.errors import InvalidConfig
from p2pfl.models.deadline import Deadline
from p2pfl.vertical.job.asker import Asker
from p2pfl.web.scoring.service import Service

IDLE_SECONDS = 75
"""How long an idle connection stays open. That is longer than usual proxies keep theirs, so they end it first."""
BACKLOG = 1024
"""Connections that wait to be accepted."""
PING_PAUSE = 5.0
"""Seconds between two checks of whether the partners answer."""
WARM_UP_SECONDS = 20.0
"""The longest wait in `warm_up`. A download that takes longer continues in the background."""


@dataclass(frozen=True)
class Endpoint:
    """Where the service listens: an IP address, and a port or 0 for a free one. With a certificate it speaks HTTPS.

    Attributes:
        certificate: a PEM file with the certificate's chain.
        key: a PEM file with its private key; None if that is in the same file.
        is_plain_allowed: whether other machines may reach it without HTTPS.
    """

    host: str
    port: int
    certificate: Path | None = None
    key: Path | None = None
    is_plain_allowed: bool = False

    def listen(self) -> socket.socket:
        """Return a socket that listens there.

        Raises:
            InvalidConfig: the address or the certificate cannot be used, or applicants would travel in the clear.
        """
        try:
            address = ipaddress.ip_address("127.0.0.1" if self.host == "localhost" else self.host)
        except ValueError:
            raise InvalidConfig(f"--host {self.host}: write an IP address of this machine, or 0.0.0.0") from None
        self._verify_certificate()
        if self.certificate is None and not address.is_loopback and not self.is_plain_allowed:
            raise InvalidConfig(
                f"--host {self.host}: applicants and the token would cross the network in the clear; "
                "add --certificate and --key, or --plain-http if a proxy or your network encrypts them"
            )
        family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
        try:
            return socket.create_server((str(address), self.port), family=family, backlog=BACKLOG)
        except OSError as error:
            why = os.strerror(error.errno or 0)
            raise InvalidConfig(f"cannot listen at {self.host}:{self.port}: {why}; choose another --port") from error

    def url_of(self, listener: socket.socket) -> str:
        """Return the address of the service at the socket that `listen` has returned."""
        host, port, *_ = listener.getsockname()
        scheme = "http" if self.certificate is None else "https"
        return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"

    def _verify_certificate(self) -> None:
        if self.certificate is None:
            if self.key is not None:
                raise InvalidConfig("--key needs --certificate; add it")
            return
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self.certificate, self.key, password="")
        except OSError as error:
            raise InvalidConfig(
                f"{self.certificate}: cannot be used; --certificate and --key take PEM files that belong together, "
                "without a passphrase"
            ) from error


def warm_up(asker: Asker) -> None:
    """Download the data that each partner sends once before any look-up, so that the first applicant need not wait."""
    asker.warm_up(Deadline.after(WARM_UP_SECONDS))


async def run(
    service: Service, asker: Asker | None, endpoint: Endpoint, listener: socket.socket, tell: Callable[[str], None]
) -> None:
    """Serve until SIGINT or SIGTERM, and answer the open requests. `tell` gets the lines on partners."""
    settings = Config.from_mapping(
        bind=[f"fd://{os.dup(listener.fileno())}"],  # Hypercorn closes what it gets.
        backlog=BACKLOG,
        include_server_header=False,
        keep_alive_timeout=IDLE_SECONDS,
        loglevel="warning",
    )
    if endpoint.certificate is not None:
        settings.certfile = str(endpoint.certificate)
        settings.keyfile = str(endpoint.key or endpoint.certificate)

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:

        async def stopped() -> None:
            await anext(signals)

        async with trio.open_nursery() as nursery:
            if asker is not None:
                nursery.start_soon(_watch_partners, service, asker, tell)
            await serve(service.application(), settings, shutdown_trigger=stopped)  # type: ignore[arg-type]
            nursery.cancel_scope.cancel()


async def _watch_partners(service: Service, asker: Asker, tell: Callable[[str], None]) -> None:
    """Ping the partners until cancelled, and report each one that stops or resumes answering."""
    while True:
        # By partner, the reason why it does not answer; empty if it does.
        troubles = await trio.to_thread.run_sync(asker.knock, abandon_on_cancel=True)  # type: ignore[call-arg]
        for partner, trouble in troubles.items():
            if trouble != service.partner_troubles.get(partner):
                tell(f"scores are alone: {trouble}" if trouble else f"{partner} answers")
        service.partner_troubles = troubles
        await trio.sleep(PING_PAUSE)
