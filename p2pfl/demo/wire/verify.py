"""`p2pfl verify-wire`: records all traffic between two peers, and checks that their models cannot be found in it.

Each peer runs in a process, behind a recording proxy: the charter announces the proxies' addresses, and the peers
listen elsewhere.

A search that never finds anything would pass too. So the same peers run again over a transport without encryption
(`p2pfl.demo.wire.plaintext`), through the same proxies and the same search. That run is the *control*, in which the
search must find everything.
"""

import multiprocessing
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import trio

from p2pfl.core.errors import InvalidConfig, P2pflError, RoundFailed
from p2pfl.demo.wire.capture import MAX_BYTES, Capture, Endpoint
from p2pfl.demo.wire.observation import Observation, observe
from p2pfl.demo.wire.pcap import pcap_bytes
from p2pfl.demo.wire.plaintext import run_plaintext_process
from p2pfl.demo.wire.proxy import Proxy, Route
from p2pfl.demo.wire.report import Report
from p2pfl.node.disk.config_text import render_config
from p2pfl.node.disk.home import CONFIG_FILE, Home
from p2pfl.node.disk.run_files import PEERS_FOLDER
from p2pfl.node.disk.store import write_atomic
from p2pfl.report.run_folder import Run, open_run
from p2pfl.trial.launcher import Launcher, describe
from p2pfl.trial.local_federation import LocalFederation, create_federation, free_ports

PEERS = 2
REAL_FOLDER, CONTROL_FOLDER = "encrypted", "control"


@dataclass(frozen=True)
class WireSettings:
    """The options of the run.

    Attributes:
        task: a built-in task.
        terms: settings of the charter that override those of `_federation`, such as `{"security": {"suite": "sm4"}}`.
        max_bytes: what the capture of one run may hold.
        limit: seconds that one run may take.
    """

    task: str = "digits"
    rounds: int = 5
    seed: int = 0
    terms: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    max_bytes: int = MAX_BYTES
    limit: float = 300.0


def verify_wire(folder: Path, pcap: Path | None = None, **settings: Any) -> Report:
    """Run two peers with an observer between them, then the control, and search both captures.

    Args:
        folder: where both runs are put; made, or empty.
        pcap: where to write the capture of the encrypted run.
        settings: see `WireSettings`.

    Raises:
        InvalidConfig: a setting cannot be used, the folder is not empty, or the capture is full.
        RoundFailed: a run did not come to its end, so that nothing is known of it.
    """
    chosen = WireSettings(**settings)
    if folder.exists() and any(folder.iterdir()):
        raise InvalidConfig(f"{folder}: is not empty; name another folder for this run")
    real, capture = _run(folder / REAL_FOLDER, chosen, Launcher)
    if pcap is not None:
        write_atomic(pcap, pcap_bytes(capture))
    control, _ = _run(folder / CONTROL_FOLDER, chosen, ControlLauncher)
    return Report.of(real, control, pcap)


# The runs


class ControlLauncher(Launcher):
    """The processes of a federation that talks in the clear; for the control only."""

    def __init__(self, federation: LocalFederation) -> None:
        super().__init__(federation)
        context: ForkServerContext = multiprocessing.get_context("forkserver")
        # Replace the processes of `Launcher`, which have not started. Each writes its error to a pipe.
        self.processes = {
            home.config.name: context.Process(
                target=run_plaintext_process, args=(str(home.path), writer), name=home.config.name
            )
            for home, writer in zip(federation.homes, self._error_writers, strict=True)
        }


def _run(path: Path, settings: WireSettings, launcher: type[Launcher]) -> tuple[Observation, Capture]:
    """Run two new peers behind proxies. Return what the search finds in their traffic, and that traffic."""
    federation = _federation(path, settings)
    federation, routes = _behind_proxies(federation)
    capture = Capture(settings.max_bytes)
    started = launcher(federation)
    trio.run(_record, started, routes, capture, settings.limit)
    failures = started.failures()
    if failures:  # a peer may end before it writes a trace
        raise RoundFailed(f"{describe(failures, PEERS)}; traces are in {path / PEERS_FOLDER}")
    run = open_run(path)
    _verify_whole(run)
    listeners = {route.listen: home.config.name for route, home in zip(routes, federation.homes, strict=True)}
    return observe(run, capture, listeners), capture


def _federation(path: Path, settings: WireSettings) -> LocalFederation:
    """Create the charter and the folders of two peers, which store their model after every round."""
    defaults: Mapping[str, Mapping[str, Any]] = {
        "training": {"rounds": settings.rounds, "local_steps": 2, "batch_size": 32},
        # Without masks, so that it is the channel alone that hides the models.
        "averaging": {"topology": "exponential", "masks": "off"},
        "deadlines": {"start": 60.0, "round": 20.0},
    }
    terms = dict(defaults)
    for table, overrides in settings.terms.items():
        terms[table] = {**defaults.get(table, {}), **overrides}
    shared = {"partition": "dirichlet", "alpha": 0.5, "peers": PEERS, "seed": settings.seed}
    path.mkdir(parents=True)
    federation = create_federation(
        path, settings.task, terms, [{**shared, "index": index} for index in range(PEERS)], settings.seed
    )
    if any(home.config.history_every != 1 for home in federation.homes):
        raise InvalidConfig("the model is too large, or the rounds too many, to keep every model; run fewer rounds")
    return federation


def _behind_proxies(federation: LocalFederation) -> tuple[LocalFederation, list[Route]]:
    """Have each peer listen elsewhere than its charter announces; return the routes from there to it."""
    announced = [_endpoint(home) for home in federation.homes]
    ports = _free_ports_except({end.port for end in announced}, len(announced))
    routes = [Route(end, Endpoint("127.0.0.1", port)) for end, port in zip(announced, ports, strict=True)]
    homes = []
    for home, route in zip(federation.homes, routes, strict=True):
        config = home.config.model_copy(update={"listen": (f"/ip4/{route.target.host}/tcp/{route.target.port}",)})
        write_atomic(home.path / CONFIG_FILE, render_config(config).encode())
        homes.append(Home(home.path, config, home.file))
    return LocalFederation(federation.path, tuple(homes)), routes


def _free_ports_except(reserved: set[int], count: int) -> list[int]:
    """Return free ports. Nothing listens on the `reserved` ones yet, so the system may offer them; then ask again."""
    ports = free_ports(count)
    while reserved.intersection(ports):
        ports = free_ports(count)
    return ports


def _endpoint(home: Home) -> Endpoint:
    """Return the address that a peer announces, which has the form `/ip4/HOST/tcp/PORT`."""
    _, _, host, _, port = home.config.announce[0].split("/")
    return Endpoint(host, int(port))


async def _record(launcher: Launcher, routes: Sequence[Route], capture: Capture, limit: float) -> None:
    """Run the peers to their end, with a proxy before each.

    Raises:
        InvalidConfig: the capture is full, or a proxy cannot listen.
        RoundFailed: they do not end within `limit` seconds.
    """
    # trio wraps an error that leaves a nursery in an ExceptionGroup. So errors are kept here, and raised after it.
    failure: BaseException | None = None
    async with trio.open_nursery() as nursery:

        async def serve(route: Route, task_status: Any) -> None:
            nonlocal failure
            try:
                await Proxy(route, capture=capture).serve(task_status=task_status)
            except P2pflError as error:
                failure = error
                nursery.cancel_scope.cancel()

        try:
            for route in routes:
                await nursery.start(serve, route)
            await _run_to_end(launcher, limit)
        except trio.Cancelled:  # A proxy has failed, and has set `failure`.
            raise
        except trio.TooSlowError:
            failure = RoundFailed(f"the peers have not ended within {limit:g} s")
        except BaseException as error:  # noqa: BLE001 - raised below
            failure = failure or error
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(launcher.stop)
        nursery.cancel_scope.cancel()  # ends the proxies
    if failure is not None:
        raise failure


async def _run_to_end(launcher: Launcher, limit: float) -> None:
    """Start the peers, and wait until their processes have ended. Raise `trio.TooSlowError` after `limit` seconds."""
    launcher.start()
    with trio.fail_after(limit):
        for process in launcher.processes.values():
            await trio.lowlevel.wait_readable(process.sentinel)


def _verify_whole(run: Run) -> None:
    """Check that both peers did all rounds with each other. Only then is it known what to search for."""
    for peer in run.peers:
        if peer.outcome.kind != "done":
            how = f"{peer.outcome.kind} {peer.outcome.reason}".rstrip()
            raise RoundFailed(f"{peer.name} did not end well: {how}; its trace is in {peer.home.run_path}")
        rounds = [event for _, event in peer.rounds_ended()]
        if any(event.absent for event in rounds):
            raise RoundFailed(f"{peer.name} missed an update of the other; run it again on a quieter machine")
        has_every_model = len(peer.history) == len(rounds) + 1  # with the initial one
        # In a settling round, after training, a peer sends a stored model unchanged. The search needs such a round.
        has_settled = any(event.settling for event in rounds)
        if not (has_every_model and has_settled):
            raise RoundFailed(f"{peer.name} has not kept every model, or sent none in a settling round")
