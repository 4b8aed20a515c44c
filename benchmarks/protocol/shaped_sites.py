"""Repeats a trial's job among real peers, each in a network namespace with a limited and delayed link.

Usage: python benchmarks/protocol/shaped_sites.py TRIAL SITES FOLDER SCRIPT [ARGUMENT ...]

The peers get the trial's charter with new keys, and its salts, so that they draw the same stars. An argument `{step}`
of the script becomes the site's `step_seconds`. The last line is JSON: the seconds and bytes of an average round.

This process routes between the sites, in a namespace of its own that has no other link. `tc tbf` limits both ends of
each site's cable. Every packet passes a TUN device, from which this process returns it after the latencies of its two
sites, because not every kernel has netem. The namespaces have no names, and vanish with their processes. Needs root.
"""

import atexit
import ctypes
import fcntl
import heapq
import json
import multiprocessing
import os
import runpy
import select
import signal
import struct
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Sequence
from importlib import import_module
from itertools import count
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import torch

from p2pfl.lab.settings.sites import Site, read_sites
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import SOCKET_FILE
from p2pfl.node.disk.tracefile import TRACE_FILE
from p2pfl.node.disk.trial_files import START_FILE
from p2pfl.script.role import FOLDER
from p2pfl.trial.local_federation import create_federation
from p2pfl.trial.peer_process import run_process

TIME_LIMIT = 600.0
QUEUE = "50ms"
"""How long a packet may wait at a limited link before it is dropped."""
_CLONE_NEWNET, _PR_SET_PDEATHSIG = 0x40000000, 1
_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
_SOURCE, _TARGET = 14, 18
"""Where an IPv4 header has the third byte of each address, which is the site's number."""
_FORK = multiprocessing.get_context("fork")


def call(command: str) -> None:
    """Run a command of iproute2."""
    subprocess.run(command.split(), check=True)


def enter_namespace() -> None:
    """Move this process into a new network namespace."""
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        sys.exit(f"no network namespace: {os.strerror(ctypes.get_errno())}; run this as root")
    call("ip link set lo up")


def limit(device: str, rate: float | None) -> None:
    """Let a device send so many bytes a second, headers included."""
    if rate is not None:
        call(f"tc qdisc add dev {device} root tbf rate {8 * rate:.0f}bit burst 16k latency {QUEUE}")


def become_router() -> int:
    """Enter the router's namespace. Return the TUN device into which the routing table 1 leads."""
    enter_namespace()
    for name, value in {"ip_forward": "1", "conf/all/rp_filter": "0", "conf/default/rp_filter": "0"}.items():
        Path("/proc/sys/net/ipv4", name).write_text(value)
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", b"delay", _IFF_TUN | _IFF_NO_PI))
    call("ip link set delay up txqueuelen 10000")
    call("ip route add default dev delay table 1")
    return tun


def start(work: Callable[[], object]) -> BaseProcess:
    """Fork a process that ends with this one."""

    def run() -> None:
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        work()

    process = _FORK.Process(target=run)
    process.start()
    return process


def start_peer(number: int, site: Site, home: Home) -> BaseProcess:
    """Start a site's peer in a namespace of its own, with a cable to the router."""
    ours, theirs = _FORK.Pipe()

    def run() -> None:
        enter_namespace()
        theirs.send("entered")
        theirs.recv()
        call(f"ip address add 10.79.{number}.2/24 dev eth0")
        call("ip link set eth0 up")
        call(f"ip route add default via 10.79.{number}.1")
        limit("eth0", site.upload)
        run_process(str(home.path), True, theirs)

    process = start(run)
    if not ours.poll(30):
        sys.exit(f"{site.name} has got no namespace")
    call(f"ip link add site{number} type veth peer name eth0 netns {process.pid}")
    call(f"ip address add 10.79.{number}.1/24 dev site{number}")
    call(f"ip link set site{number} up")
    call(f"ip rule add iif site{number} table 1")
    limit(f"site{number}", site.download)
    ours.send("plugged")
    return process


def start_script(site: Site, home: Home, command: Sequence[str]) -> BaseProcess:
    """Start a site's script, which reaches its peer through the member's folder."""

    def run() -> None:
        while not (home.run_path / SOCKET_FILE).exists():
            time.sleep(0.05)
        os.environ[FOLDER] = str(home.path)
        sys.argv = [word.replace("{step}", str(site.step_seconds)) for word in command]
        with (home.path / "log.txt").open("w") as sys.stdout:
            sys.stderr = sys.stdout
            runpy.run_path(command[0], run_name="__main__")

    return start(run)


def delay_packets(tun: int, latencies: Sequence[float]) -> None:
    """Return each packet after the latencies of its two sites, without end."""
    waiting: list[tuple[float, int, bytes]] = []
    numbers = count()
    while True:
        now = time.monotonic()
        while waiting and waiting[0][0] <= now:
            os.write(tun, heapq.heappop(waiting)[2])
        try:
            while True:
                packet = os.read(tun, 2048)
                if packet[0] >> 4 == 4:
                    due = now + latencies[packet[_SOURCE]] + latencies[packet[_TARGET]]
                    heapq.heappush(waiting, (due, next(numbers), packet))
        except BlockingIOError:
            if waiting:
                time.sleep(0.0005)  # Waking up for each packet would take a core from the sites.
            else:
                select.select([tun], [], [])


def homes_like(trial: Path, sites: Sequence[Site], folder: Path) -> Sequence[Home]:
    """Create the members' folders, under the terms of a trial."""
    charter = load_charter(trial / CHARTER_FILE)
    written = tomllib.loads((trial / CHARTER_FILE).read_text())
    terms = {key: written[key] for key in ("invited", "training", "averaging", "shared") if key in written}
    names = charter.names()
    addresses = [f"/ip4/10.79.{number}.2/tcp/4001" for number in range(len(sites))]
    folder.mkdir()
    return create_federation(
        folder, "script", terms, [{}] * len(sites), 0, addresses=[(each, each) for each in addresses],
        salts=[bytes.fromhex(charter.salts[name]) for name in names], start=trial / START_FILE, keeps_history=False,
        constant=[], names=names,
    ).homes  # fmt: skip


def average_round(homes: Sequence[Home]) -> dict[str, float]:
    """Return a round's seconds, from the last peer's first step to the last average, and the bytes that all send."""
    rounds = load_charter(homes[0].charter_path).rounds
    firsts: list[dict[str, Any]] = []
    lasts: list[dict[str, Any]] = []
    for home in homes:
        events = [json.loads(line) for line in (home.run_path / TRACE_FILE).read_text().splitlines()]
        ended = [event for event in events if event["event"] == "round" and event["round"] < rounds]
        if len(ended) < rounds or any(event["absent"] for event in ended):
            sys.exit(f"{home.config.name} has had a round without all members")
        firsts.append(next(event for event in events if event.get("state") == "training"))
        lasts.append(ended[-1])
    seconds = max(event["at"] for event in lasts) - max(event["at"] for event in firsts)
    sent = sum(last["bytes_out"] - first["bytes_out"] for first, last in zip(firsts, lasts, strict=True))
    return {"seconds": seconds / rounds, "bytes": sent / rounds}


def main(trial: str, table: str, folder: str, *command: str) -> None:
    """Run the job, and print its figures."""
    torch.set_num_threads(1)  # A fork of a process that has started OpenMP's threads waits for them without end.
    sites = read_sites(table)
    homes = homes_like(Path(trial).absolute(), sites, Path(folder).absolute())
    for name in ("p2pfl.trial.preloaded", "p2pfl.script.joined", "p2pfl.script.torch_weights", "torch._dynamo"):
        import_module(name)
    atexit.unregister(os._exit)  # That is for a trial's fork server.
    tun = become_router()
    router = start(lambda: delay_packets(tun, [site.latency or 0.0 for site in sites]))
    members = [start_peer(number, site, home) for number, (site, home) in enumerate(zip(sites, homes, strict=True))]
    members += [start_script(site, home, command) for site, home in zip(sites, homes, strict=True)]
    until = time.monotonic() + TIME_LIMIT
    try:
        while any(codes := [member.exitcode != 0 for member in members]):
            if any(member.exitcode for member in members) or time.monotonic() > until:
                sys.exit(f"{sum(codes)} peers and scripts have not finished; see {folder}")
            time.sleep(0.2)
    finally:
        for process in (router, *members):
            process.kill()
            process.join()
    print(json.dumps(average_round(homes)))


if __name__ == "__main__":
    main(*sys.argv[1:])
