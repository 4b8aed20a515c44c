"""Mutation testing: switches off one guard after another, and names those without which all quick tests pass.

    python -m tests.guards                          the guards of gossip/round and crypto (make guards)
    python -m tests.guards --source p2pfl/tables/summary.py tests/tables

A guard is a condition that refuses something: each operand of `or` in an `if` that raises, returns or continues, and
each operand of `and` in the filter of a comprehension or in a returned expression. Conditions that also hold in rounds
without faults only order the steps of a round, and are left out.

The source is compiled once, with a switch in each guard. The tests run once, to learn which guards they trip. Then a
forked process switches off one guard, and runs the quickest of the tests that tripped it until one fails.
"""

import argparse
import ast
import faulthandler
import json
import os
import resource
import signal
import sys
import time
from collections import Counter
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SOURCES = [
    "p2pfl/gossip/round",
    "p2pfl/crypto",
    "p2pfl/mpc/shares",
    "p2pfl/gossip/exact_sum/words.py",
    "p2pfl/mpc/small_cells.py",
    "p2pfl/vertical/crypto",
]
TESTS = [
    "tests/gossip",
    "tests/simulation",
    "tests/crypto",
    "tests/mpc",
    "tests/studies/protocol",
    "tests/vertical/crypto",
    "tests/commands/test_charter_copies.py",
]
MAX_MEMORY = 16 << 30
"""Bytes of address space for a test: without its guard, a false length may be allocated."""


class Switches:
    """Imports modules with a switch in each guard.

    Attributes:
        lines: the line of each guard, by its name: file, function and condition.
        tripped: the guards that have refused something.
        off: the guard that refuses nothing.
    """

    def __init__(self, sources):
        paths = [ROOT / source for source in sources]
        self.lines, self.tripped, self.off = {}, set(), None
        files = sorted(file for path in paths for file in ([path] if path.is_file() else path.rglob("*.py")))
        self._trees = {str(file): self._switched(file) for file in files}

    def refuses(self, guard):
        """Note that a guard's condition holds, and return whether the guard acts."""
        self.tripped.add(guard)
        return guard != self.off

    def find_spec(self, name, path, _target=None):
        """Find a module for `import`, if it has switches."""
        spec = PathFinder.find_spec(name, path) if name.startswith("p2pfl") else None
        if spec is None or spec.origin not in self._trees:
            return None
        code, refuses = compile(self._trees[spec.origin], spec.origin, "exec"), self.refuses

        class Loader(SourceFileLoader):
            def exec_module(self, module):
                module.__refuses__ = refuses
                exec(code, module.__dict__)  # noqa: S102 - this is what an import does

        spec.loader = Loader(name, spec.origin)
        return spec

    def _switched(self, file):
        tree, seen = ast.parse(file.read_text("utf-8")), set()
        for function in [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]:
            place = f"{file.relative_to(ROOT)} {function.name}"
            for node in [node for node in ast.walk(function) if node not in seen]:
                seen.add(node)
                match node:
                    case ast.If(body=[*_, ast.Raise() | ast.Return() | ast.Continue()]):
                        node.test = self._switch(place, node.test, ast.Or)
                    case ast.Return(value=ast.BoolOp(op=ast.And())):
                        node.value = self._switch(place, node.value, ast.And)
                    case ast.comprehension(ifs=[ast.BoolOp(op=ast.And())]):
                        node.ifs = [self._switch(place, node.ifs[0], ast.And)]
        return ast.fix_missing_locations(tree)

    def _switch(self, place, condition, operator):
        """Put a switch into each operand: one of `or` refuses when it is true, and one of `and` when it is false."""
        if isinstance(condition, ast.BoolOp) and isinstance(condition.op, operator):
            return ast.BoolOp(operator(), [self._switch(place, value, operator) for value in condition.values])
        guard = f"{place}: {'if' if operator is ast.Or else 'unless'} {ast.unparse(condition)}"
        while guard in self.lines:
            guard += " (again)"
        self.lines[guard] = condition.lineno
        refuses = ast.Call(ast.Name("__refuses__", ast.Load()), [ast.Constant(guard)], [])
        if operator is ast.Or:
            return ast.BoolOp(ast.And(), [condition, refuses])
        return ast.BoolOp(ast.Or(), [condition, ast.UnaryOp(ast.Not(), refuses)])


def tripped_without_faults(switches):
    """Return the conditions that hold in rounds in which nothing goes wrong.

    The terms are fixed. Each new term would change the course of these runs, and with it which guards are counted.
    """
    from p2pfl.simulation.generations import OLDEST
    from p2pfl.simulation.soak import Case, run_case

    switches.tripped = set()
    for settings in ({}, {"masked": False}, {"topology": "ring"}, {"protection": 1}, {"bits": 16}):
        assert not run_case(Case(1, "none", peers=5, group=5, rounds=2, release=OLDEST, **settings))
    assert not run_case(Case(1, "none", peers=4, rounds=2, release=OLDEST, measured=True, clip_norm=1.0))
    return switches.tripped


class Mutation:
    """A plugin of pytest that learns which guards each test trips, and then runs tests without them."""

    def __init__(self, switches, options):
        self.switches, self.options = switches, options
        kept = json.loads(options.keep.read_text()) if options.keep and options.keep.exists() else {}
        self.tests = kept.get("tests", {})
        """For each test that passes: its processor seconds, and the guards that it trips."""
        self.tried = kept.get("tried", {})
        """For each guard: the tests that ran without it, and whether they failed."""
        self._useless = set()

    def pytest_runtestloop(self, session):
        """Run the tests that are not known yet, and then try each guard."""
        items = {item.nodeid: item for item in session.items}
        new = [item for name, item in items.items() if name not in self.tests]
        for item, following in zip(new, [*new[1:], None], strict=False):
            self._learn(item, following)
        self._save()
        if not self.options.learn:
            self._try_all(items, session.config.get_terminal_writer().line)
        return True

    def pytest_runtest_logreport(self, report):
        """Note a test that fails or is skipped with all guards on: it says nothing about them."""
        if not report.passed:
            self._useless.add(report.nodeid)

    def _learn(self, item, following):
        self.switches.tripped, began = set(), time.process_time()
        item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        if item.nodeid not in self._useless:
            self.tests[item.nodeid] = time.process_time() - began, sorted(self.switches.tripped)

    def _try_all(self, items, say):
        ordinary, verdicts = tripped_without_faults(self.switches), Counter()
        known = sorted((self.tests[name][0], name, set(self.tests[name][1])) for name in items if name in self.tests)
        say("")
        for guard, line in self.switches.lines.items():
            if guard not in ordinary:
                tests = [(seconds, items[name]) for seconds, name, tripped in known if guard in tripped]
                verdict = "never tripped" if not tests else "killed" if self._is_killed(guard, tests) else "survived"
                verdicts[verdict] += 1
                if verdict != "killed":
                    say(f"{verdict}: {guard.replace(' ', f':{line} ', 1)}")
        say(f"{verdicts.total()} guards: " + ", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))

    def _is_killed(self, guard, tests):
        """Return whether a test fails without a guard. Tests of different functions come first."""
        tried, cases, ranked = self.tried.setdefault(guard, {}), Counter(), []
        if any(tried.get(item.nodeid) for _, item in tests):
            return True
        for seconds, item in tests:
            cases[item.function] += 1
            ranked.append(((seconds + 0.01) * cases[item.function] ** 2, seconds, item))
        left = self.options.seconds
        for _, seconds, item in sorted(ranked, key=lambda each: each[0]):
            if left <= 0:
                break
            left -= seconds + 0.05
            if item.nodeid not in tried:
                tried[item.nodeid] = self._fails(guard, item, seconds)
            if tried[item.nodeid]:
                return True
        return False

    def _fails(self, guard, item, seconds):
        if child := os.fork():
            return os.waitpid(child, 0)[1] != 0
        try:
            self.switches.off = guard
            faulthandler.disable()  # a crash counts as a failure, and needs no report
            resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY, MAX_MEMORY))
            signal.setitimer(signal.ITIMER_PROF, 3 + 5 * seconds)  # ends a test that no longer ends
            item._initrequest()  # pytest drops the fixtures of a test that has run, so it would always fail
            for step in (item.ihook.pytest_runtest_setup, item.ihook.pytest_runtest_call):
                step(item=item)
            os._exit(0)
        finally:
            os._exit(1)

    def pytest_sessionfinish(self):
        """Keep what was found, also after Ctrl-C."""
        self._save()

    def _save(self):
        if self.options.keep:
            self.options.keep.write_text(json.dumps({"tests": self.tests, "tried": self.tried}))


def main():
    """Run the command. Further arguments are passed to pytest."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--source", action="append", help="a file or folder with guards; repeatable")
    parser.add_argument("--seconds", type=float, default=3.0, help="of tests for one guard, before it has survived")
    parser.add_argument("--keep", type=Path, help="a file with earlier results; only new tests are run")
    parser.add_argument("--learn", action="store_true", help="only learn which guards the tests trip")
    options, tests = parser.parse_known_args()
    switches = Switches(options.source or SOURCES)
    sys.meta_path.insert(0, switches)
    return pytest.main(["-q", "-m", "not long and not alone", *(tests or TESTS)], [Mutation(switches, options)])


if __name__ == "__main__":
    sys.exit(main())
