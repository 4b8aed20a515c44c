"""Runs a vertical job of all members in one process, with the same cryptography as between real peers.

In a vertical job, members have different columns about the same people, and the *label holder* has the target. Each
member's part of the protocol is a *script*: a generator that does no I/O, but yields steps. `Write` and `Read` exchange
bytes with another member, and `Work` asks for slow functions to be called. Here those steps are made in memory.
"""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from p2pfl.core.errors import P2pflError
from p2pfl.crypto.draws import Entropy
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.runtime.script import Progress, Read, Script, Step, Work, Write
from p2pfl.vertical.crypto.curve_products import Multiplier, products
from p2pfl.vertical.protocol import Outcome, script
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import VerticalTerms

Mapper = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]
"""Calls the tasks of a `Work`: the built-in `map` one after another, or a thread pool's `map` in parallel."""


class _Network:
    """Carries out the steps of scripts. Bytes that one writes wait in memory until the other reads them."""

    def __init__(self, scripts: Mapping[str, Script[Any]], progress: Progress, mapper: Mapper) -> None:
        self._scripts = scripts
        self._progress = progress
        self._mapper = mapper
        self._unread: defaultdict[tuple[str, str], bytearray] = defaultdict(bytearray)  # By sender and receiver.
        self._next_steps: dict[str, Step | None] = dict.fromkeys(scripts)  # None before a script has begun.

    def can_advance(self, name: str) -> bool:
        """Return whether a script's next step can be made: any but reading what has not been written yet."""
        step = self._next_steps[name]
        return not isinstance(step, Read) or len(self._unread[step.member, name]) >= step.size

    def advance(self, name: str) -> None:
        """Make a script's next step, and run it up to the one after that.

        Raises:
            StopIteration: the script has ended.
        """
        result: Any = None
        match self._next_steps[name]:
            case Write(receiver, data):
                self._unread[name, receiver] += data
            case Read(sender, size):
                waiting = self._unread[sender, name]
                result = bytes(memoryview(waiting)[:size])
                del waiting[:size]
            case Work() as work:
                result = self._results_of(name, work)
        self._next_steps[name] = self._scripts[name].send(result)

    def _results_of(self, name: str, work: Work) -> list[Any]:
        """Call the tasks. If the work has a text, report after each how many parts are done, and of how many."""
        total = work.total  # It is set if these tasks continue earlier work, of which `work.done` parts are done.
        if not total and len(work.tasks) > 1:  # For a single task it stays 0, which shows no count.
            total = len(work.tasks)
        results = []
        for result in self._mapper(lambda task: task(), work.tasks):
            results.append(result)
            if work.text:
                self._progress(f"{name}: {work.text}", work.done + len(results), total)
        return results


def run_scripts(
    scripts: Mapping[str, Script[Any]], progress: Progress = lambda *_: None, mapper: Mapper = map
) -> dict[str, Any]:
    """Run the scripts in turns, each until it has to wait. Return their results, by member.

    Raises:
        P2pflError: a script has failed. Of several errors, it is that of the first script.
    """
    network = _Network(scripts, progress, mapper)
    running = list(scripts)
    results = {}
    errors = {}
    while any(network.can_advance(name) for name in running):
        for name in tuple(running):
            try:
                while network.can_advance(name):
                    network.advance(name)
            except StopIteration as end:
                results[name] = end.value
                running.remove(name)
            except P2pflError as error:  # The others go on, since the first script's error is preferred.
                errors[name] = error
                running.remove(name)

    for place, name in enumerate(scripts):
        if name in errors:
            # The user acts as the label holder, whose script is the first. Other errors get their member's name.
            raise errors[name] if place == 0 else type(errors[name])(f"{name}: {errors[name]}")
    if running:
        raise AssertionError(f"the scripts of {', '.join(running)} wait for each other")
    return results


def sides_of(
    terms: VerticalTerms, names: Iterable[str], suite: Suite, entropy: Entropy = os.urandom
) -> dict[str, Side]:
    """Return for each member the `Side`, the inputs of its script. The label holder comes first."""
    partners = tuple(sorted(set(names) - {terms.holder}))
    salt = bytes(32)  # Real peers use the hash of the job's charter.
    return {name: Side(terms, name, partners, suite, entropy, salt) for name in (terms.holder, *partners)}


def rehearse(
    terms: VerticalTerms,
    members: Mapping[str, People],
    suite: Suite,
    progress: Progress = lambda *_: None,
    mapper: Mapper = map,
    multiplier: Multiplier = products,
) -> dict[str, Outcome]:
    """Run a job on each member's table in `members`, and return each member's outcome."""
    sides = {name: replace(side, multiplier=multiplier) for name, side in sides_of(terms, members, suite).items()}
    return run_scripts({name: script(side, members[name]) for name, side in sides.items()}, progress, mapper)
