"""Checks this member's own addresses: `listen` and `announce` in `peer.toml`."""

import errno
import ipaddress
from collections.abc import Iterator
from contextlib import suppress

import trio

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.addresses import is_unspecified
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.port_lock import has_peer
from p2pfl.node.disk.store import is_held
from p2pfl.node.doctor.findings import Finding, Level
from p2pfl.node.libp2p.tcp import bind, is_family_missing
from p2pfl.node.monitoring.status_file import STATUS_FILE, read_progress
from p2pfl.node.network.addresses import Address, parse


def port_findings(home: Home) -> Iterator[Finding]:
    """Check that this member's peer can listen at its addresses, or does so already."""
    in_use_by_peer = _addresses_of_running_peer(home)
    for address in home.config.listen:
        fault = bind_fault(address)
        if fault is None:
            yield Finding("port", Level.OK, f"{address}: free")
        elif address in in_use_by_peer:
            yield Finding("port", Level.OK, f"{address}: this member's own peer listens there")
        else:
            what, todo = fault
            yield Finding("port", Level.FAIL, f"{address}: {what}", todo)


def _addresses_of_running_peer(home: Home) -> tuple[str, ...]:
    """Return where `p2pfl peer` or `p2pfl serve` listens now; nothing if neither runs."""
    if not has_peer(home):
        return ()
    with suppress(InvalidConfig):
        is_training = is_held(home.run_path)  # A peer that trains locks the folder of its run.
        progress = read_progress(home.run_path / STATUS_FILE) if is_training else None
        if progress is not None and progress.listen:
            return progress.listen
    # The status file has no addresses: `p2pfl serve` writes none, or the disk is full. A peer starts only if it can
    # bind the configured addresses, so it is taken to listen there.
    return home.config.listen


def bind_fault(address: str) -> tuple[str, str] | None:
    """Try to listen at an address; return why that fails and what to do, or None if it works."""
    parsed = parse(address)
    if not parsed.is_ip:
        return "is not an IP address", "write one, such as /ip4/0.0.0.0/tcp/4001"
    try:
        trio.run(_bind_once, parsed)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return "is taken by another process", f"find it with `ss -ltnp 'sport = :{parsed.port}'`, or choose another"
        if error.errno == errno.EACCES:
            todo = "choose a port of 1024 or higher, or let root run p2pfl service install"
            return "is not allowed for this user", todo
        if is_family_missing(error, parsed):
            return None  # This machine has no IPv6, or no IPv4. The peer then skips the address, too.
        return str(error.strerror), "choose an address of this machine; /ip4/0.0.0.0 stands for all of them"
    return None


async def _bind_once(address: Address) -> None:
    await (await bind(address)).aclose()


def announce_finding(home: Home, charter: BaseCharter | None) -> Finding:
    """Check that the addresses this member announces can be dialed by others, and are those in the charter."""
    announce, file = home.config.announce, home.path / home.file
    if not announce:
        todo = 'write where the others reach this peer, e.g. announce = ["/dns/peer.example.org/tcp/4001"]'
        return Finding("announce", Level.FAIL, f"{file}: announce is empty", todo)
    others = {} if charter is None else {each.name: each for each in charter.members}
    own_entry = others.pop(home.config.name, None)
    # If all members run on one machine, as in a trial, loopback addresses are fine.
    others_are_local = all(_is_loopback(address) for other in others.values() for address in other.addresses)
    everywhere = [address for address in announce if is_unspecified(address)]
    if everywhere:
        what = f"{file}: {', '.join(everywhere)}: stands for all addresses of a machine, so nobody can dial it"
        return Finding(
            "announce", Level.FAIL, what, "announce the name or the address at which the others reach this peer"
        )
    if any(map(_is_loopback, announce)) and not others_are_local:
        what = f"{file}: {', '.join(announce)}: other machines cannot reach a loopback address"
        return Finding("announce", Level.FAIL, what, "announce an address that the others can reach")
    if own_entry is not None and set(announce) != set(own_entry.addresses):
        what = f"{', '.join(announce)} differs from the charter: {', '.join(own_entry.addresses)}"
        todo = "the running peer tells the others its new address, if it still reaches one of them at theirs"
        return Finding("announce", Level.WARN, what, todo)
    return Finding("announce", Level.OK, ", ".join(announce))


def _is_loopback(address: str) -> bool:
    parsed = parse(address)
    return ipaddress.ip_address(parsed.host).is_loopback if parsed.is_ip else parsed.host == "localhost"
