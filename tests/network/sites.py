"""Members behind the networks that enterprises have: NAT, a firewall, IPv6 only, and a way out only through a proxy.

Start it as a process: `python -m tests.network.sites STAGE FOLDER`. The named network namespaces (`ip netns`) are made
in a mount namespace of this process, so nothing is left of them when it ends. They have no way out of this machine.

    internet     a bridge with 10.9.0.0/24 and fd09::/64
    bank-nat     192.168.1.2, behind a router that masquerades as 10.9.0.1
    bank-wall    10.9.0.2 and fd09::2; drops connections from outside
    bank-six     fd09::3, no IPv4
    bank-proxy   192.168.4.2; only the CONNECT proxy at 192.168.4.1:3128 leads out, and only to one port
    open         10.9.0.6 and fd09::6, without obstacles: the relay in one stage, a fifth member in the other
"""

import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import trio

from tests.network.lab import run

BANKS = ("bank-nat", "bank-wall", "bank-six", "bank-proxy")
ROUNDS = 3
PORT, WEB_PORT = 4001, 443
PROXY = "http://192.168.4.1:3128"
HOSTS = "127.0.0.1 localhost\n::1 localhost\n10.9.0.6 open.test\nfd09::6 open.test\n"
LISTEN = (f"/ip4/0.0.0.0/tcp/{PORT}", f"/ip6/::/tcp/{PORT}")
_CLONE_NEWNS, _CLONE_NEWUSER, _CLONE_NEWNET = 0x20000, 0x10000000, 0x40000000
_PR_SET_PDEATHSIG = 1

MASQUERADE = """
table ip nat {
  chain out {
    type nat hook postrouting priority srcnat
    oifname "wan" masquerade
  }
}
table inet filter {
  chain in {
    type filter hook input priority filter; policy drop
    ct state established,related accept
    iifname != "wan" accept
  }
  chain pass {
    type filter hook forward priority filter; policy drop
    ct state established,related accept
    iifname "lan" accept
  }
}
"""
FIREWALL = """
table inet filter {
  chain in {
    type filter hook input priority filter; policy drop
    ct state established,related accept
    iifname "lo" accept
    meta l4proto ipv6-icmp accept
  }
}
"""

FORWARD = f"""
table ip nat {{
  chain in {{
    type nat hook prerouting priority dstnat
    iifname "wan" tcp dport {PORT} dnat to 192.168.1.2
  }}
}}
table inet filter {{
  chain pass {{
    ct status dnat accept
  }}
}}
"""
OPEN_PORT = f"""
table inet filter {{
  chain in {{
    tcp dport {PORT} accept
  }}
}}
"""


def _libc(name: str, *arguments: Any) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def enter_namespaces() -> None:
    """Give this process its own networks and mounts, without privileges if the system allows that."""
    uid, gid = os.getuid(), os.getgid()
    try:
        _libc("unshare", _CLONE_NEWNET | _CLONE_NEWNS)
    except PermissionError:
        _libc("unshare", _CLONE_NEWUSER | _CLONE_NEWNET | _CLONE_NEWNS)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {uid} 1")
        Path("/proc/self/gid_map").write_text(f"0 {gid} 1")
    run("mount", "--make-rprivate", "/")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")


def missing() -> str:
    """Return why these networks cannot be made here, or nothing. It enters a namespace, so run it in a new process."""
    absent = [name for name in ("ip", "nft", "mount") if shutil.which(name) is None]
    if absent:
        return f"there is no {' and no '.join(absent)}; install iproute2, nftables and util-linux"
    try:
        enter_namespaces()
        make_sites()
    except OSError as error:
        return f"no networks of its own can be made here: {error}"
    return ""


def inside(site: str, *command: str) -> None:
    run("ip", "netns", "exec", site, *command)


def cable(site: str, device: str, to: str, end: str, *addresses: str) -> None:
    """Connect a device of one site to another site, or to the internet."""
    run("ip", "link", "add", f"{site}-{device}"[:15], "type", "veth", "peer", "name", device, "netns", site)
    if to == "internet":
        run("ip", "link", "set", f"{site}-{device}"[:15], "master", "internet", "up")
    else:
        run("ip", "link", "set", f"{site}-{device}"[:15], "name", end, "netns", to)
    for address in addresses:
        inside(site, "ip", "address", "add", address, "dev", device, *(["nodad"] if ":" in address else []))
    inside(site, "ip", "link", "set", device, "up")


def rules(site: str, text: str) -> None:
    done = subprocess.run(
        ["ip", "netns", "exec", site, "nft", "-f", "-"],  # noqa: S607 - wherever it is
        input=text,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise OSError(f"nft: {done.stderr.strip()}")


def make_sites() -> None:
    for site in (*BANKS, "router", "proxy", "open"):
        run("ip", "netns", "add", site)
        inside(site, "ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "internet", "type", "bridge", "mcast_snooping", "0")
    run("ip", "link", "set", "internet", "up")
    cable("router", "wan", "internet", "", "10.9.0.1/24")
    cable("bank-nat", "lan", "router", "lan", "192.168.1.2/24")
    inside("router", "ip", "address", "add", "192.168.1.1/24", "dev", "lan")
    inside("router", "ip", "link", "set", "lan", "up")
    inside("router", "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
    inside("bank-nat", "ip", "route", "add", "default", "via", "192.168.1.1")
    rules("router", MASQUERADE)
    cable("bank-wall", "wan", "internet", "", "10.9.0.2/24", "fd09::2/64")
    rules("bank-wall", FIREWALL)
    cable("bank-six", "wan", "internet", "", "fd09::3/64")
    cable("proxy", "wan", "internet", "", "10.9.0.4/24", "fd09::4/64")
    cable("bank-proxy", "lan", "proxy", "lan", "192.168.4.2/24")
    inside("proxy", "ip", "address", "add", "192.168.4.1/24", "dev", "lan")
    inside("proxy", "ip", "link", "set", "lan", "up")
    inside("bank-proxy", "ip", "route", "add", "default", "via", "192.168.4.1")  # which forwards nothing
    cable("open", "wan", "internet", "", "10.9.0.6/24", "fd09::6/64")


# What runs in the sites


def start(site: str, function: Callable[[], None]) -> int:
    """Run a function in a new process in a site; return the process's id."""
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        with Path(f"/run/netns/{site}").open() as namespace:
            _libc("setns", namespace.fileno(), _CLONE_NEWNET)
        with redirect_stdout(sys.stderr):
            function()
        code = 0
    except SystemExit as error:
        code = int(error.code or 0)
    except BaseException as error:  # noqa: BLE001 - a child must not go on as if it were its parent
        sys.stderr.write(f"{site}: {error!r}\n")
    finally:
        sys.stderr.flush()
        os._exit(code)


async def connect_proxy(allowed: int) -> None:
    """An HTTP proxy that allows CONNECT to one port."""

    async def serve(client: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError, OSError):
            head = b""
            while not head.endswith(b"\r\n\r\n"):
                head += await client.receive_some(1)
            host, _, port = head.split()[1].decode().rpartition(":")
            if int(port) != allowed:
                await client.send_all(b"HTTP/1.1 403 Forbidden\r\n\r\n")
                return
            server = await trio.open_tcp_stream(host.strip("[]"), allowed)
            await client.send_all(b"HTTP/1.1 200 Connection established\r\n\r\n")
            async with trio.open_nursery() as nursery:
                for source, sink in ((client, server), (server, client)):
                    nursery.start_soon(copy, source, sink, nursery.cancel_scope)

    async def copy(source: trio.SocketStream, sink: trio.SocketStream, both: trio.CancelScope) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                await sink.send_all(data)
        both.cancel()

    await trio.serve_tcp(serve, 3128, host="192.168.4.1")


def make_federation(
    folder: Path, announced: dict[str, tuple[str, ...]], proxy: str, relays: tuple[str, ...] = ()
) -> Path:
    """Create the members' folders and a signed charter; return its path."""
    from p2pfl.core.config import PeerConfig
    from p2pfl.crypto.charter.signing import sign_charter
    from p2pfl.node.charter.membership import join_charter
    from p2pfl.node.charter.new_charter import draft_charter
    from p2pfl.node.disk.charter_file import save_charter
    from p2pfl.node.disk.home import create_home

    terms: dict[str, Any] = {
        "training": {"rounds": ROUNDS},
        "averaging": {"topology": "groups", "group_size": 4},
        "deadlines": {"start": 120.0, "round": 120.0},
    }
    charter = draft_charter(folder, "sites", "digits", {**terms, **({"relays": list(relays)} if relays else {})})
    homes = []
    for index, (name, addresses) in enumerate(announced.items()):
        config = PeerConfig(
            name=name, charter="../charter.toml", listen=LISTEN, announce=addresses,
            proxy=proxy if name == "bank-proxy" else "none", data={"peers": len(announced), "index": index},
        )  # fmt: skip
        homes.append(create_home(folder / name, config)[0])
        charter = join_charter(charter, homes[-1].member(charter))
    for home in homes:
        charter = sign_charter(charter, home.config.name, home.identity())
    save_charter(folder / "charter.toml", charter)
    return folder / "charter.toml"


def train(folder: Path) -> dict[str, int]:
    """Train in all sites, with a relay that does not train; return the peers' exit codes.

    The proxy lets only web traffic out, so the relay also listens for WebSockets over TLS.
    """
    from multiprocessing import Pipe

    from p2pfl.core.config import PeerConfig
    from p2pfl.node.disk.home import create_home
    from p2pfl.node.relaying import run_relay
    from p2pfl.trial.peer_process import run_process
    from tests.certificates import self_signed

    here, web = f"/dns/open.test/tcp/{PORT}", f"/dns/open.test/tcp/{WEB_PORT}/tls/ws"
    certificate = self_signed(folder, "open.test")
    os.environ["SSL_CERT_FILE"] = str(certificate.chain)
    settings = PeerConfig(
        name="relay", charter="../charter.toml", announce=(here, web),
        listen=(*LISTEN, f"/ip4/0.0.0.0/tcp/{WEB_PORT}/tls/ws", f"/ip6/::/tcp/{WEB_PORT}/tls/ws"),
        certificate="../chain.pem", certificate_key="../key.pem",
    )  # fmt: skip
    home, identity = create_home(folder / "relay", settings)
    relays = tuple(f"{address}/p2p/{identity.peer_id}" for address in (here, web))
    through, through_web = (f"{relay}/p2p-circuit" for relay in relays)
    ways: dict[str, tuple[str, ...]] = {
        "bank-nat": (through,),
        "bank-wall": (through,),
        "bank-six": (f"/ip6/fd09::3/tcp/{PORT}", through),
        "bank-proxy": (through_web,),
    }
    make_federation(folder, ways, PROXY, relays)
    start("proxy", lambda: trio.run(connect_proxy, WEB_PORT))
    start("open", lambda: run_relay(home, lambda *_: None))
    peers = {name: start(name, lambda name=name: run_process(str(folder / name), True, Pipe()[1])) for name in BANKS}
    return {name: os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for name, pid in peers.items()}


def diagnose(folder: Path) -> list[dict[str, list[str]]]:
    """Break each site's way to the others, then do what the doctors advise; return what they say before and after."""
    ways: dict[str, tuple[str, ...]] = {
        "bank-nat": (f"/ip4/10.9.0.1/tcp/{PORT}",),  # its router's, which forwards nothing
        "bank-wall": (f"/ip4/10.9.0.2/tcp/{PORT}",),
        "bank-six": (f"/ip6/fd09::3/tcp/{PORT}",),
        "bank-proxy": (f"/ip4/192.168.4.2/tcp/{PORT}",),
        "open": (f"/ip4/10.9.0.6/tcp/{PORT}",),
    }
    make_federation(folder / "before", ways, "none")
    before = consult(folder / "before")
    rules("router", FORWARD)
    rules("bank-wall", OPEN_PORT)
    ways["open"] += (f"/ip6/fd09::6/tcp/{PORT}",)
    start("proxy", lambda: trio.run(connect_proxy, PORT))
    make_federation(folder / "after", ways, PROXY)
    return [before, consult(folder / "after")]


def consult(folder: Path) -> dict[str, list[str]]:
    """Return what the banks' doctors say while the fifth member's one waits for them."""
    from p2pfl.node.doctor.examine import examine

    def ask(name: str) -> None:
        lines = [finding.line() for finding in examine(folder / name).findings]
        (folder / f"{name}.json").write_text(json.dumps(lines))

    waiting = start("open", lambda: examine(folder / "open", wait=250) and None)
    while f":{PORT} " not in subprocess.check_output(["ip", "netns", "exec", "open", "ss", "-ltn"], text=True):  # noqa: S607
        time.sleep(0.1)
    for pid in [start(name, lambda name=name: ask(name)) for name in BANKS]:
        os.waitpid(pid, 0)
    os.kill(waiting, signal.SIGKILL)
    os.waitpid(waiting, 0)
    return {name: json.loads((folder / f"{name}.json").read_text()) for name in BANKS}


def main(stage: str, folder: Path) -> None:
    enter_namespaces()
    run("ip", "link", "set", "lo", "up")
    make_sites()
    hosts = Path("/run/hosts")
    hosts.write_text(HOSTS)
    run("mount", "--bind", str(hosts), "/etc/hosts")
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    for name in ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"):
        os.environ.pop(name, None)
    from p2pfl.trial.launcher import PRELOADED

    for name in PRELOADED:
        import_module(name)
    sys.stdout.write(json.dumps({"train": train, "diagnose": diagnose}[stage](folder)))


if __name__ == "__main__":
    if sys.argv[1:] == ["--missing"]:
        sys.stdout.write(missing())
    else:
        main(sys.argv[1], Path(sys.argv[2]))
