"""`p2pfl demo --liar`: runs real peers of which one lies, and collects what the honest ones have noticed.

`run_liar` runs the demo with one lie, and `find` reads the outcome from the peers' traces, which are their logs of
events. `p2pfl.demo.lying_peer` is the peer that lies. The others do not know of it.
"""

import random
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.core.trace import (
    Entry,
    Evaluated,
    Event,
    MemberConvicted,
    Note,
    PeerFinished,
    Refused,
    RoundEnded,
    main_metric,
)
from p2pfl.demo.run import prepare_demo, run_demo
from p2pfl.demo.settings import DemoSettings
from p2pfl.gossip.group.events import UNKNOWN_MEMBER
from p2pfl.node.charter.membership import reveal_salt
from p2pfl.node.disk.charter_file import CHARTER_FILE, load_charter
from p2pfl.node.disk.tracefile import TRACE_FILE, read_trace
from p2pfl.simulation.liars import LIES
from p2pfl.simulation.lies.salts import rigged_charter
from p2pfl.trial.local_federation import LocalFederation

DEMO_LIES = (
    *("salts", "keys", "few", "omit", "select", "shun", "shares", "share", "slander"),
    *("header", "falsify", "ghost", "hoard", "products", "accuse", "overwrite", "clip"),
)
"""The lies that `p2pfl demo --liar` shows in turn, in the order of a run's stages."""
HONEST = "none"
"""Stands for a run in which nobody lies, to compare the others with."""


@dataclass(frozen=True)
class Finding:
    """The outcome of a run with a liar, as the honest members saw it.

    Attributes:
        accusations: pairs of a text about the liar and how many members recorded it. Proven lies come first.
        outcomes: for each way in which a round can end, how often the members' rounds ended so.
        metric: the name of the task's main metric.
        final_values: that metric for each member's last model.
        failures: by name, why a member did not finish.
    """

    accusations: tuple[tuple[str, int], ...]
    outcomes: Mapping[str, int]
    metric: str
    final_values: tuple[float, ...]
    failures: Mapping[str, str]


class NoView:
    """Shows nothing; a `p2pfl.demo.watch.View`."""

    def update(self, new: Mapping[str, Sequence[Entry]]) -> None:
        """Ignore new entries."""

    def tell(self, name: str, text: str, mark: str) -> None:
        """Ignore what happened to a peer."""


def verify_lie(lie: str) -> None:
    """Check the name of a lie.

    Raises:
        InvalidConfig: there is no such lie.
    """
    if lie not in LIES:
        raise InvalidConfig(f"--liar {lie}: there is no such attack; there are {', '.join(LIES)}")


def run_liar(
    path: Path, settings: DemoSettings, debug: bool = False, tell: Callable[[str], None] = lambda _: None
) -> Finding:
    """Run a federation whose second peer lies as `settings.liar` says, and return what came of it."""
    federation = prepare_demo(path, settings)
    if settings.liar == HONEST:  # That run comes first, and the others have the same data.
        for note in federation.notes:
            tell(f"- {note}")
    liar = federation.homes[1].config.name
    answer_to_salts = ""
    if settings.liar == "salts":  # This lie concerns the signing of the charter, so it comes before the run.
        answer_to_salts = try_salts(federation, liar, random.Random(settings.seed))  # noqa: S311
    run_demo(federation, NoView(), debug, lies={} if settings.liar == HONEST else {liar: settings.liar})
    traces = {home.config.name: read_trace(home.run_path / TRACE_FILE) for home in federation.homes}
    finding = find(traces, liar)
    if not answer_to_salts:
        return finding
    honest_members = len(federation.homes) - 1
    return replace(finding, accusations=((answer_to_salts, honest_members), *finding.accusations))


def try_salts(federation: LocalFederation, liar: str, draw: random.Random) -> str:
    """Play the lie `salts`, and return a line on how the honest members answer.

    The groups are drawn from one random value of each member, its salt, which it reveals when it signs the charter.
    Once the liar knows the others' salts, it picks a salt that puts it into the groups of a victim, and asks the others
    to sign again.
    """
    charter = load_charter(federation.path / CHARTER_FILE)
    peers = {member.name: PeerId(member.peer_id) for member in charter.members}
    others = [home for home in federation.homes if home.config.name != liar]
    for home in others:
        reveal_salt(home, charter)
    victim = others[0].config.name
    rigged = rigged_charter(charter, peers[liar], peers[victim], draw)
    refusals: list[str] = []
    for home in others:
        try:
            reveal_salt(home, rigged)
        except InvalidConfig as refused:
            refusals.append(str(refused))
    return f"{len(refusals)} of {len(others)} members refuse to sign again" + (f": {refusals[0]}" if refusals else "")


def find(traces: Mapping[str, Sequence[Entry]], liar: str) -> Finding:
    """Return the outcome of a run, given each member's trace by name. The liar's own trace is ignored."""
    honest = {name: [entry.event for entry in entries] for name, entries in traces.items() if name != liar}
    outcomes: Counter[str] = Counter()
    metric = ""
    final_values: list[float] = []
    failures: dict[str, str] = {}
    for name, events in honest.items():
        outcomes.update(event.outcome for event in events if isinstance(event, RoundEnded))
        evaluated = [event.metrics for event in events if isinstance(event, Evaluated)]
        if evaluated and (main := main_metric(evaluated[-1])) is not None:
            metric, value = main
            final_values.append(value)
        last = events[-1] if events else None
        if not isinstance(last, PeerFinished):
            failures[name] = "killed"
        elif last.outcome != "done":
            failures[name] = last.reason
    return Finding(_accusations(honest.values(), liar), outcomes, metric, tuple(final_values), failures)


def _accusations(events_by_member: Iterable[Sequence[Event]], liar: str) -> tuple[tuple[str, int], ...]:
    """Return what members have recorded about the liar, with counts: proven lies first, then mere observations."""
    proven: Counter[str] = Counter()
    observed: Counter[str] = Counter()
    for events in events_by_member:
        convictions = [event for event in events if isinstance(event, MemberConvicted) and event.member == liar]
        proven.update(f"{liar} {conviction.lie}, and was excluded" for conviction in convictions)
        # A set, so that a member counts once even if it says the same in every round.
        observed.update({text for event in events if (text := _said_of_liar(event, liar))})
    return (*proven.most_common(), *observed.most_common())


def _said_of_liar(event: Event, liar: str) -> str:
    """Return what an event says of the liar, without the numbers of rounds and chunks; empty if it says nothing."""
    match event:
        case Refused(who, reason) if who == liar:
            return f"{liar} {reason}"
        case Note(text) if liar in text or UNKNOWN_MEMBER in text:
            return re.sub(r"^round \d+: |of chunk \d+ ", "", text)
    return ""
