"""What a running peer counts, in Prometheus' text format: docs/reference/monitoring.md has the list.

This is for one training; the standing peer's own metrics are in `p2pfl.node.consortium.metrics`. Of other members they
show names and presence, and nothing of their data. Nothing is registered globally, and nothing here asks the network.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector, CollectorRegistry

from p2pfl.core.privacy import Budget
from p2pfl.core.trace import Event, LinkChanged, RoundEnded, State
from p2pfl.node.monitoring.health import Page, Remembered, text_page
from p2pfl.node.monitoring.status_file import PRESENCES, Progress

CONTENT_TYPE = CONTENT_TYPE_PLAIN_0_0_4
IN_ROUNDS = (State.TRAINING, State.AVERAGING, State.EVALUATING, State.SETTLING)
"""The states in which a peer takes part in rounds."""
UNKNOWN = "unknown"
GOSSIP = "gossip"
"""Outcome label of rounds with neighbors on a graph, whose events have no outcome."""
OUTCOMES = ("full", "partial", "late", "skip", "void", GOSSIP)
OTHER = "other"
REASONS: Mapping[str, tuple[str, ...]] = {
    "charter": ("runs under charter", "has another charter", "sent a message under charter"),
    "roster": ("is not on the roster", "does not have this peer on its roster"),
    "identity": ("answers where", "expected another peer", "has the same key", "says that this peer has its key"),
    "version": ("speaks wire version",),
    "suite": ("proposed ", "offers ", "uses another security protocol"),
    "crowded": ("holds too many connections",),
}
"""Labels for refusals, and how the reasons begin that each label stands for."""


@dataclass(frozen=True)
class Sources:
    """Where a peer's metrics come from, besides its events. The functions are called for each scrape.

    Attributes:
        member: the member's name in the charter.
        release: the version of p2pfl.
        wire: the highest protocol version.
        charter: the charter's hash, in hexadecimal.
        others: the other members' names.
        rounds: the number of rounds with training in the charter.
        parameters: the number of parameters of the model.
        progress: returns the content of the status file.
        traffic: returns the bytes (received, sent) since the start.
        disk: returns the bytes (free, taken by the run).
        budget: the privacy budget for uploads; None without noise.
        rho: returns the cost of all uploads under this charter, in zCDP.
    """

    member: str
    release: str
    wire: int
    charter: str
    others: tuple[str, ...]
    rounds: int
    parameters: int
    progress: Callable[[], Progress]
    traffic: Callable[[], tuple[int, int]]
    disk: Callable[[], tuple[int, int]]
    budget: Budget | None
    rho: Callable[[], float]


class Metrics(Collector):
    """Counts a peer's events since its process started, and renders all metrics for Prometheus."""

    def __init__(self, sources: Sources) -> None:
        self._sources = sources
        self._outcomes = Counter(dict.fromkeys(OUTCOMES, 0))
        self._reasons = Counter(dict.fromkeys((*REASONS, OTHER), 0))
        self._seconds = 0.0
        """The duration of all rounds together."""
        self._ended_at: float | None = None
        """When the last round ended, in seconds since 1970."""
        self._clipped: int | None = None
        """How many values were clipped before masking in the last round, if it says so."""
        self._links_lost = 0
        self._last_rho = 0.0
        self._last_epsilon = 0.0
        self._registry = CollectorRegistry()
        self._registry.register(self)
        ProcessCollector(registry=self._registry)

    def note(self, event: Event, at: float) -> None:
        """Count an event that happened at `at`, in seconds since 1970."""
        match event:
            case RoundEnded() as ended:
                self._outcomes[ended.outcome if ended.outcome in OUTCOMES else GOSSIP] += 1
                self._seconds += ended.seconds
                self._ended_at = at
                self._clipped = ended.clipped
            case LinkChanged(_, False, _):
                self._links_lost += 1

    def refused(self, reason: str) -> None:
        """Count a refused connection or message."""
        self._reasons[reason_of(reason)] += 1

    @property
    def progress(self) -> Progress:
        """The current content of the status file."""
        return self._sources.progress()

    def render(self) -> bytes:
        """Return all metrics in Prometheus' text format."""
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. The Prometheus library calls this."""
        yield from self._of_peer()
        yield from self._of_rounds()
        yield from self._of_members()
        yield from self._of_resources()

    def _of_peer(self) -> Iterator[Metric]:
        sources, progress = self._sources, self._sources.progress()
        about = {
            "member": sources.member,
            "release": sources.release,
            "wire": str(sources.wire),
            "charter": sources.charter[:12],
        }
        yield _labeled("p2pfl_info", "The member, its version and its charter.", about, 1.0)
        yield _gauge("p2pfl_started_timestamp_seconds", "Time when the process started.", progress.started_at)
        state = GaugeMetricFamily("p2pfl_state", "1 for the current state of the peer.", labels=["state"])
        for each in State:
            state.add_metric([each.value], float(progress.state == each.value))
        yield state
        yield _gauge("p2pfl_ready", "Whether the peer takes part in rounds.", float(is_ready(progress)))

    def _of_rounds(self) -> Iterator[Metric]:
        sources, progress = self._sources, self._sources.progress()
        yield _gauge("p2pfl_round", "Number of rounds of the federation that have ended.", progress.rounds)
        yield _gauge("p2pfl_rounds_agreed", "Number of rounds with training in the charter.", sources.rounds)
        rounds = CounterMetricFamily(
            "p2pfl_rounds", "Rounds that ended since the process started, by outcome.", labels=["outcome"]
        )
        for outcome, count in self._outcomes.items():
            rounds.add_metric([outcome], count)
        yield rounds
        yield SummaryMetricFamily(
            "p2pfl_round_seconds",
            "Duration of these rounds.",
            count_value=self._outcomes.total(),
            sum_value=self._seconds,
        )
        if self._ended_at is not None:
            yield _gauge("p2pfl_last_round_timestamp_seconds", "Time when the last round ended.", self._ended_at)
        if progress.last is not None:
            last = progress.last
            yield _gauge("p2pfl_last_round_seconds", "Duration of the last round.", last.seconds)
            yield _gauge("p2pfl_last_round_heard", "Number of other members in the last average.", last.heard)
            yield _gauge("p2pfl_last_round_absent", "Number of members missing in the last average.", len(last.absent))
            if last.loss is not None:
                yield _gauge("p2pfl_loss", "Loss of this member's local steps in the last round.", last.loss)
        if self._clipped is not None:
            share = self._clipped / max(1, sources.parameters)
            yield _gauge("p2pfl_clipped_ratio", "Share of values that were clipped before masking.", share)
        own = GaugeMetricFamily(
            "p2pfl_metric", "Metrics of this member's model on its held-out data.", labels=["metric"]
        )
        for name, value in progress.metrics.items():
            own.add_metric([name], float("nan") if value is None else value)
        yield own

    def _of_members(self) -> Iterator[Metric]:
        sources, members = self._sources, self._sources.progress().members
        presences = Counter(dict.fromkeys((*PRESENCES.values(), UNKNOWN), 0))
        presences.update(members.get(name, UNKNOWN) for name in sources.others)
        count = GaugeMetricFamily("p2pfl_members", "Number of other members, by presence.", labels=["standing"])
        for presence, number in presences.items():
            count.add_metric([presence], number)
        yield count
        reachable = GaugeMetricFamily("p2pfl_member_reachable", "1 for members that can be reached.", labels=["member"])
        for name in sources.others:
            reachable.add_metric([name], float(members.get(name) == "reachable"))
        yield reachable
        excluded = GaugeMetricFamily(
            "p2pfl_member_excluded",
            "1 for members excluded for a proven attack.",
            labels=["member"],
        )
        lies = sources.progress().excluded
        for name in sources.others:
            excluded.add_metric([name], float(name in lies))
        yield excluded
        proven = GaugeMetricFamily("p2pfl_member_lie", "1 for each proven attack.", labels=["member", "lie"])
        for name, lie in lies.items():
            proven.add_metric([name, lie], 1.0)
        yield proven

    def _of_resources(self) -> Iterator[Metric]:
        sources = self._sources
        received, sent = sources.traffic()
        yield _counter("p2pfl_received_bytes", "Bytes received, including everything above TCP.", received)
        yield _counter("p2pfl_sent_bytes", "Bytes sent, including everything above TCP.", sent)
        yield _counter("p2pfl_links_lost", "Number of lost connections to members.", self._links_lost)
        refusals = CounterMetricFamily(
            "p2pfl_refusals", "Refused connections and messages, by reason.", labels=["reason"]
        )
        for reason, number in self._reasons.items():
            refusals.add_metric([reason], number)
        yield refusals
        free, used = sources.disk()
        yield _gauge("p2pfl_disk_free_bytes", "Free bytes on the disk of the run folder.", free)
        yield _gauge("p2pfl_run_bytes", "Size of the run folder.", used)
        if sources.budget is not None:
            spent = self._epsilon(sources.budget, sources.rho())
            yield _gauge("p2pfl_epsilon_spent", "Spent epsilon of this member's privacy budget.", spent)
            yield _gauge("p2pfl_epsilon_budget", "Largest epsilon that the charter allows.", sources.budget.epsilon)

    def _epsilon(self, budget: Budget, rho: float) -> float:
        """Return the epsilon for a cost. Cached, because it takes 10 ms and changes once per round."""
        if rho != self._last_rho:
            self._last_epsilon = budget.spent(rho)
            self._last_rho = rho
        return self._last_epsilon


def pages(metrics: Metrics) -> Mapping[str, Callable[[], Page]]:
    """Return the pages of the HTTP endpoint, by path.

    `/healthz` reports only that the process answers. If other members are away, restarting this peer would not help.
    """
    return {
        "/metrics": Remembered(lambda: Page(200, CONTENT_TYPE, metrics.render())),
        "/healthz": lambda: text_page(200, "ok"),
        "/readyz": lambda: _readiness(metrics.progress),
    }


def _readiness(progress: Progress) -> Page:
    return text_page(200 if is_ready(progress) else 503, f"{progress.state}, {progress.rounds} rounds ended")


def is_ready(progress: Progress) -> bool:
    """Return whether a peer takes part in rounds."""
    return progress.state in IN_ROUNDS


def reason_of(text: str) -> str:
    """Return the label in `REASONS` for a refusal's reason, or `OTHER`, so that there are few labels."""
    return next((label for label, starts in REASONS.items() if text.startswith(starts)), OTHER)


def _gauge(name: str, what: str, value: float) -> Metric:
    return GaugeMetricFamily(name, what, value=value)


def _counter(name: str, what: str, value: float) -> Metric:
    return CounterMetricFamily(name, what, value=value)


def _labeled(name: str, what: str, labels: Mapping[str, str], value: float) -> Metric:
    family = GaugeMetricFamily(name, what, labels=list(labels))
    family.add_metric(list(labels.values()), value)
    return family
