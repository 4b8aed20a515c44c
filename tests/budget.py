"""Keeps the quick tests quick: carries out the markers `long_except` and `sampled`, and prints the time by folder.

No test fails for its time, because machines differ.
"""

import os
import time
import tomllib
import zlib
from collections import Counter
from pathlib import Path

import pytest

HERE = Path(__file__).parent
BUDGET = tomllib.loads((HERE / "budget.toml").read_text("utf-8"))
NOTABLE = 2.0
"""Processor seconds from which a case is named: twice what it may take, for slower machines."""


def processor_seconds():
    """Return the time of this process, and of the child processes that it has waited for."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def _mark_long(items, name, quick):
    cases = {item.name.removeprefix(name)[1:-1]: item for item in items}
    if unknown := set(quick) - cases.keys():
        pytest.fail(f"long_except: {name} has no case {unknown.pop()!r}; name another", pytrace=False)
    for case in cases.keys() - set(quick):
        cases[case].add_marker(pytest.mark.long)


def _mark_sweep(items):
    """Keep few long cases, which have each value of each parameter between them. The others go to `make matrix`."""
    unseen = {
        item: {(name, repr(value)) for name, value in item.callspec.params.items()}
        for item in sorted(items, key=lambda item: zlib.crc32(item.name.encode()))  # Ties favor no first value.
        if item.get_closest_marker("long")
    }
    while any(unseen.values()):
        kept = unseen.pop(max(unseen, key=lambda item: len(unseen[item])))
        unseen = {item: values - kept for item, values in unseen.items()}
    for item in unseen:
        item.add_marker(pytest.mark.sweep)


class Budget:
    """A plugin of pytest. With xdist, workers measure, and the controller adds up."""

    def __init__(self):
        self._before = 0.0
        self._folders, self._cases = Counter(), Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_pycollect_makeitem(self, name):
        """Mark cases as `long` and as `sweep`, before any are selected."""
        made = yield
        if not isinstance(made, list) or not made:
            return made
        marker = made[0].get_closest_marker("long_except")
        if marker is not None:
            _mark_long(made, name, marker.args)
        if made[0].get_closest_marker("sampled"):
            _mark_sweep(made)
        return made

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self):
        """Begin to measure."""
        self._before = processor_seconds()
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        """Put the time of a test's setup, call or teardown into its report."""
        report, now = (yield), processor_seconds()
        report.processor_seconds, self._before = now - self._before, now
        return report

    def pytest_runtest_logreport(self, report):
        """Add up the time of a report."""
        name, seconds = report.nodeid.removeprefix("tests/"), getattr(report, "processor_seconds", 0.0)
        self._folders[name.partition("/")[0] if "/" in name.partition("::")[0] else "."] += seconds
        if "long" not in report.keywords and not {name.partition("[")[0], name.partition("::")[0]} & set(
            BUDGET["slow"]
        ):
            self._cases[name] += seconds

    def pytest_terminal_summary(self, terminalreporter):
        """Print the time of each folder beside its budget, and the cases that take too long."""
        if len(self._folders) < 2:
            return
        terminalreporter.section("processor seconds")
        terminalreporter.line(f"{'folder':12}{'used':>6}{'budget':>8}")
        for folder, seconds in self._folders.most_common():
            terminalreporter.line(f"{folder:12}{seconds:6.0f}{BUDGET['seconds'].get(folder, '-'):>8}")
        terminalreporter.line(f"{'all':12}{self._folders.total():6.0f}{sum(BUDGET['seconds'].values()):8}")
        for name, seconds in self._cases.most_common(20):
            if seconds > NOTABLE:
                terminalreporter.line(f"{seconds:.1f} s, and not listed as slow in tests/budget.toml: {name}")
