"""The standing peer's Prometheus metrics, merged with those that training processes write to files.

The latter get the label `job`, except for the charter's own training.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from p2pfl.core.errors import P2pflError
from p2pfl.gossip.consortium.status import State
from p2pfl.node.charter.drafts import Drafts
from p2pfl.node.consortium.budgets import epsilon_spent_on
from p2pfl.node.consortium.job_folder import JobFolder
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.neighbors import Neighbors
from p2pfl.node.consortium.views import JobView, open_job_views
from p2pfl.node.disk.home import open_home
from p2pfl.node.monitoring.health import Page, Remembered, text_page
from p2pfl.node.monitoring.status import free_bytes
from p2pfl.node.monitoring.status_file import METRICS_FILE
from p2pfl.node.network.transport import Transport

FRESH_SECONDS = 60.0
"""A training's file that is older than this is left out: its process has ended."""


class StandingMetrics(Collector):
    """Collects the metrics of the standing peer and of its trainings, from the member's ledger, links and files."""

    def __init__(self, file: LedgerFile, neighbors: Neighbors) -> None:
        self._file = file
        self._neighbors = neighbors
        self._transport: Transport | None = None
        self._refusals = 0

    def connect(self, transport: Transport | None) -> None:
        """Note the network transport that is listening; None while it is restarted for a new version of the charter."""
        self._transport = transport

    def refused(self, _: str) -> None:
        """Count a refused connection or message."""
        self._refusals += 1

    def pages(self) -> Mapping[str, Callable[[], Page]]:
        """Return the pages of the HTTP endpoint. The peer is ready as soon as it listens, even without any link."""
        return {
            "/metrics": Remembered(lambda: Page(200, CONTENT_TYPE_PLAIN_0_0_4, generate_latest(self))),
            "/healthz": lambda: text_page(200, "ok"),
            "/readyz": lambda: text_page(503, "connecting") if self._transport is None else text_page(200, "serving"),
        }

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics. The Prometheus library calls this."""
        home = self._file.home
        views = open_job_views(self._file)
        of_this_process = [*self._standing_metrics(views), *ProcessCollector(registry=None).collect()]
        families = {family.name: family for family in of_this_process}
        # The charter's own training has no label, so it must leave out the metrics that this process has too.
        of_own_training = [each for each in _families_in(home.run_path / METRICS_FILE) if each.name not in families]
        _merge(families, of_own_training, labels={})
        for view in views:
            if view.state is State.RUNNING:
                path = JobFolder.of(home, view.id).path / "run" / METRICS_FILE
                _merge(families, _families_in(path), labels={"job": view.id[:8]})
        yield from families.values()

    def _standing_metrics(self, views: list[JobView]) -> Iterator[Metric]:
        file = self._file
        reached = {*self._neighbors.linked, *self._neighbors.indirect}
        states = Counter(file.states().values())
        yield _gauge(
            "p2pfl_jobs", "Number of jobs, by state.", "state", {state.value: states[state] for state in State}
        )
        waiting = sum(view.waits_for_you for view in views)
        yield GaugeMetricFamily("p2pfl_jobs_waiting_for_you", "Number of jobs that need a person here.", waiting)
        yield GaugeMetricFamily(
            "p2pfl_changes_waiting_for_you", "Number of changes of the charter to sign here.", self._waiting_changes()
        )
        yield GaugeMetricFamily(
            "p2pfl_disk_free_bytes", "Free bytes on this member's disk.", free_bytes(file.home.path)
        )
        steps = {view.id[:8]: view.step for view in views if view.step is not None and view.step.total}
        shares = {job: step.done / step.total for job, step in steps.items()}
        yield _gauge("p2pfl_job_progress_ratio", "How far a running job is.", "job", shares)
        up = {name: float(name in reached) for name in file.charter.names() if name != file.me}
        yield _gauge("p2pfl_member_serving", "1 for members whose standing peers are reached.", "member", up)
        yield GaugeMetricFamily("p2pfl_ledger_entries", "Number of entries in the ledger.", len(file.ledger.entries))
        yield GaugeMetricFamily(
            "p2pfl_ledger_restored", "1 while a restored folder is not confirmed.", file.is_restored
        )
        yield CounterMetricFamily("p2pfl_serve_refusals", "Refused connections and messages.", self._refusals)
        yield from self._budget_metrics()

    def _budget_metrics(self) -> Iterator[Metric]:
        file = self._file
        budgets: dict[str, float] = {}
        with suppress(P2pflError):  # Errors in the member's files are reported elsewhere.
            limits = {name: file.home.dataset(name).limits.epsilon for name in file.home.config.datasets}
            budgets = {name: epsilon for name, epsilon in limits.items() if epsilon is not None}
        spent = {name: epsilon_spent_on(file, name) for name in budgets}
        yield _gauge("p2pfl_dataset_epsilon_budget", "Privacy budget of a dataset.", "dataset", budgets)
        yield _gauge("p2pfl_dataset_epsilon_spent", "Epsilon charged to a dataset.", "dataset", spent)

    def _waiting_changes(self) -> int:
        """Return how many drafts of the charter's next version wait for this member's signature."""
        home = self._file.home
        with suppress(P2pflError):  # Errors in the member's files are reported elsewhere.
            # The settings are read anew, because a command notes in them the draft that this member has signed.
            drafts = Drafts(open_home(home.path / home.file), self._file.charter)
            return sum(self._file.me in change.waits_for for change in drafts.open())
        return 0


def _merge(families: dict[str, Metric], added: list[Metric], labels: dict[str, str]) -> None:
    """Add a training's metrics to `families`, with these labels. Prometheus allows only one family for each name."""
    for family in added:
        samples = [sample._replace(labels=sample.labels | labels) for sample in family.samples]
        if family.name in families:
            families[family.name].samples += samples
        else:
            family.samples = samples
            families[family.name] = family


def _families_in(path: Path) -> list[Metric]:
    """Return the metrics in a training's file; none if it is missing, damaged or too old."""
    with suppress(OSError, ValueError):
        if time.time() - path.stat().st_mtime < FRESH_SECONDS:
            return list(text_string_to_metric_families(path.read_text()))
    return []


def _gauge(name: str, what: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, what, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family
