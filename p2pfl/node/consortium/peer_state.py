"""The file in which the standing peer tells commands and the web UI what it knows of the other members."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pydantic import Field, ValidationError

from p2pfl.core.settings import Settings
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.disk.store import is_held, write_quickly
from p2pfl.node.monitoring.doctor_messages import RELEASE, is_older
from p2pfl.node.network.transfers import Transfer

STATE_FILE = "peer.json"
SERVE_LOCK = ".serve"


class PeerState(Settings):
    """The content of `STATE_FILE`.

    Attributes:
        is_serving: whether `p2pfl serve` runs. If not, only `received` and `contacts` are known.
        linked: the members to which this peer is connected.
        indirect: the members to which only others are connected, as these say. Forwarded ones are in `linked`.
        without_jobs: connected members whose programs keep no ledger, and so cannot take part in jobs.
        compared: the members whose ledger entries this peer has fetched since it started, or awaited long enough.
        fetched: those of them whose entries have all arrived.
        received: for each open proposal of a job, the members that are known to have received it.
        turned_away_by: the members that answer, but refuse this peer's connection.
        unlisted_by: those of them that say that this peer is no member.
        contacts: how each other member last said that it can be contacted; may be empty. It is untrusted text.
        releases: the release of p2pfl that each linked member has named. It is untrusted text.
        transfers: by job, the files that are on their way.
        ended_scripts: by job, the linked members that say that their script has ended, and holds up a round.
    """

    is_serving: bool = False
    linked: tuple[str, ...] = ()
    indirect: tuple[str, ...] = ()
    without_jobs: tuple[str, ...] = ()
    compared: tuple[str, ...] = ()
    fetched: tuple[str, ...] = ()
    received: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    turned_away_by: tuple[str, ...] = ()
    unlisted_by: tuple[str, ...] = ()
    contacts: dict[str, str] = Field(default_factory=dict)
    releases: dict[str, str] = Field(default_factory=dict)
    transfers: dict[str, tuple[Transfer, ...]] = Field(default_factory=dict)
    ended_scripts: dict[str, tuple[str, ...]] = Field(default_factory=dict)

    def lasting(self) -> PeerState:
        """Return what stays true after the peer has ended."""
        return PeerState(received=self.received, contacts=self.contacts)

    def upgrade_notes(self, proposer: str, awaited: Iterable[str]) -> list[str]:
        """Return a line for each awaited member that names an older release than a job's proposer.

        Only that member can tell whether it reads the job. This member's release stands in for an unknown proposer's.
        """
        proposed_with = self.releases.get(proposer, RELEASE)
        return [
            f"{name} runs p2pfl {self.releases[name]}, and {proposer} runs {proposed_with}; "
            f"if {name} cannot read this job's settings, it must upgrade p2pfl before it can approve"
            for name in awaited
            if is_older(self.releases.get(name, ""), proposed_with)
        ]

    def removal_warning(self) -> str:
        """Return what the others say, if all who answer refuse this member; else an empty text."""
        if self.linked or not self.turned_away_by:
            return ""
        if self.unlisted_by:
            return (
                f"turned away by {', '.join(self.unlisted_by)}, according to whom this peer is no member; ask them "
                "whether that is so, and for a new invitation"
            )
        return (
            f"turned away by {', '.join(self.turned_away_by)}, where another charter or key is in use; if that lasts, "
            "ask them for each later charter.toml, and take these in order with p2pfl charter join"
        )


def read_peer_state(file: LedgerFile) -> PeerState:
    """Return what a member's standing peer knows."""
    return peer_state_in(file.folder)


def peer_state_in(ledger_folder: Path) -> PeerState:
    """Return the same without reading the ledger."""
    state = PeerState()
    with suppress(OSError, ValidationError):  # The file is not synced, so a crash can lose or damage it.
        state = PeerState.model_validate_json((ledger_folder / STATE_FILE).read_bytes())
    if is_held(ledger_folder, SERVE_LOCK):
        return state.model_copy(update={"is_serving": True})
    return state.lasting()


def write_peer_state(file: LedgerFile, state: PeerState) -> None:
    """Replace `STATE_FILE`."""
    write_quickly(file.folder / STATE_FILE, state.model_dump_json(indent=1).encode())
