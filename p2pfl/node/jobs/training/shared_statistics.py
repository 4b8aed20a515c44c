"""The peer's side of `p2pfl.secure_sum`: one exact sum with all members, before the peer has a model or a trace."""

import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Machine
from p2pfl.core.trace import Event, ScriptBack, ScriptLost, State, StateChanged
from p2pfl.crypto.keyring import Signer
from p2pfl.crypto.suite import suite
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.gossip.sharing.named_sum import Summing
from p2pfl.gossip.sharing.statistics import STATISTICS, AfterStatistics, StatisticsMachine
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.shared_values import (
    OWN_STATISTICS,
    TOTALS,
    Values,
    changed_statistic,
    changed_text,
    next_start,
    read_values,
    write_values,
)
from p2pfl.node.disk.state_file import checkpoint_paths
from p2pfl.node.disk.store import is_held
from p2pfl.node.disk.totals_file import carried_totals
from p2pfl.node.disk.warnings_file import add_warning
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.jobs.machine_job import NoTraining
from p2pfl.node.jobs.training.script.messages import Totals
from p2pfl.node.monitoring.status_file import STATUS_FILE, StatusWriter
from p2pfl.node.network.discovery import address_signer
from p2pfl.node.network.transport import PeerTransport

POLL_SECONDS = 0.2
ALL_PAIRS = "for this sum all members must reach each other, directly or by forwarding: check that with p2pfl doctor"
_AGREED = "agreed"
"""In the metadata of the totals, once they are final: the id of their sum; empty if they are an earlier job's."""


def sum_timeout(charter: Charter) -> float:
    """Return the seconds that a sum waits for members' scripts."""
    return charter.deadlines.training or charter.deadlines.start


def begin_summing(charter: Charter, me: PeerId, run: Path) -> Summing:
    """Count a new start of this member, and return what its sums need."""
    names = {member.peer_id: member.name for member in charter.members}
    patience = sum_timeout(charter)
    party = Party(
        charter.hash(), me, {peer: names[peer] for peer in charter.roster()}, start=next_start(run), patience=patience
    )
    return Summing(party, suite(charter.security.suite), os.urandom)


def after_statistics(machine: Machine, run: Path) -> Machine:
    """Return a training's machine that also answers for the sum of statistics, if the job has made one."""
    totals = read_values(run / TOTALS)
    if totals is None or not totals.about.get(_AGREED):
        return machine
    return AfterStatistics(machine, bytes.fromhex(totals.about[_AGREED]), bytes.fromhex(totals.about["chain"]))


@dataclass(frozen=True)
class SharedStatistics:
    """Answers a script's `secure_sum`.

    Attributes:
        transport: returns the network, which does not listen yet.
        watch: is told whom the sum waits for.
    """

    home: Home
    charter: Charter
    signer: Signer
    transport: Callable[[], PeerTransport]
    watch: Callable[[Event], None]

    def totals(self, values: Values, is_gone: Callable[[], bool]) -> Totals:
        """Return the totals, which are summed only once. `is_gone` says whether the script has ended meanwhile.

        Raises:
            InvalidConfig: the values are not those that this member has sent, and training has not begun.
            RoundFailed: a member is missing.
        """
        warnings = self._warnings(values)
        stored = read_values(self.home.run_path / TOTALS)
        if stored is not None and _AGREED in stored.about:
            totals = stored.values
        elif (carried := carried_totals(self.charter, self.home.charter_path.parent)) is not None:
            totals = carried
            write_values(self.home.run_path / TOTALS, totals, {_AGREED: ""})
        else:
            totals = self._sum(values, None if stored is None else bytes.fromhex(stored.about["chain"]), is_gone)
        return Totals(totals, warnings)

    def _warnings(self, values: Values) -> list[str]:
        run = self.home.run_path
        if (name := changed_statistic(run, values)) is None:
            return []
        changed = changed_text(name)
        state = run / STATE_FOLDER
        if not any(number for number, _ in checkpoint_paths(state)):
            raise InvalidConfig(f"{changed}; start the script on the data that it had then, or propose a new job")
        add_warning(run, changed)
        return [changed]

    def _sum(self, values: Values, stored_chain: bytes | None, is_gone: Callable[[], bool]) -> Values:
        run = self.home.run_path
        if is_held(run):  # by this peer's training
            raise InvalidConfig(f"p2pfl.secure_sum: {run / TOTALS} is missing; copy it from another member")

        def store(chain: bytes, totals: Values) -> None:
            write_values(run / TOTALS, totals, {"chain": chain.hex()})

        summing = begin_summing(self.charter, self.signer.identity.peer_id, run)
        machine = StatisticsMachine(summing, partial(self._first_values, values), store, stored_chain)
        try:
            trio.run(self._drive, machine, is_gone)
        except RoundFailed as error:
            may_lack_links = self.charter.averaging.is_graph and not machine.has_all_keys
            on_graph = f"; {ALL_PAIRS}" if may_lack_links else ""
            raise RoundFailed(f"p2pfl.secure_sum: {error}{on_graph}") from error
        finally:
            (run / STATUS_FILE).unlink(missing_ok=True)
            self.watch(ScriptLost("the sum of statistics has ended"))
        stored = read_values(run / TOTALS)
        if stored is None or bytes.fromhex(stored.about["chain"]) != machine.agreed_chain:
            raise RoundFailed("p2pfl.secure_sum: members have restarted during the sum; start the script again")
        write_values(run / TOTALS, stored.values, stored.about | {_AGREED: summing.id_of(STATISTICS).hex()})
        return stored.values

    def _first_values(self, values: Values) -> Values:
        """Return the values to send. Two totals that differ by one row would show that row."""
        path = self.home.run_path / OWN_STATISTICS
        if (sent := read_values(path)) is not None:
            return sent.values
        write_values(path, values, {})
        return values

    async def _drive(self, machine: StatisticsMachine, is_gone: Callable[[], bool]) -> None:
        charter = self.charter
        config = self.home.config
        identity = self.signer.identity
        status = StatusWriter(self.home.run_path / STATUS_FILE)

        def emit(event: Event) -> None:
            status.note(event)
            self.watch(event)

        async def stop_without_script() -> None:
            while not is_gone():
                await trio.sleep(POLL_SECONDS)
            driver.stop()  # Its user may have ended it to correct the values.

        addresses = {
            PeerId(each.peer_id): each.addresses for each in charter.members if each.peer_id != identity.peer_id
        }
        driver = Driver(
            machine,
            self.transport(),
            addresses,
            charter.hash(),
            NoTraining(),
            Hooks(emit, adopt=lambda *_: None, persist=lambda _: None),
            moved=address_signer(charter, identity, config.announce),
            sequence=int(time.time()),
        )
        emit(ScriptBack("the sum of statistics begins"))
        emit(StateChanged(State.LINKING, 0))
        failure: Exception | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(status.keep)
            nursery.start_soon(stop_without_script)
            try:
                await driver.run(config.listen, lambda bound: status.listens(tuple(bound)))
            except Exception as error:  # noqa: BLE001 - raised below: the nursery would wrap it in an exception group
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
