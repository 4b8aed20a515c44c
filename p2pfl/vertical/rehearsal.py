"""Runs all members' scripts in one process, with the same cryptography as between real peers."""

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from p2pfl.core.errors import P2pflError
from p2pfl.crypto.draws import Entropy
from p2pfl.crypto.suite import Suite
from p2pfl.gossip.vertical.script import Progress, Read, Script, Step, Work, Write
from p2pfl.vertical.people import People
from p2pfl.vertical.protocol import Outcome, script
from p2pfl.vertical.side import Side
from p2pfl.vertical.terms import VerticalTerms

Mapper = Callable[[Callable[[Any], Any], Iterable[Any]], Iterable[Any]]


def run_scripts(
    scripts: Mapping[str, Script[Any]], progress: Progress = lambda *_: None, mapper: Mapper = map
) -> dict[str, Any]:
    """Return what each script returns. `mapper` calls the tasks of a `Work`; a thread pool's `map` does so at once.

    Raises:
        P2pflError: a script has failed. Of several errors, it is that of the first script.
    """
    unread: defaultdict[tuple[str, str], bytearray] = defaultdict(bytearray)
    steps: dict[str, Step | None] = dict.fromkeys(scripts)
    results, errors = {}, {}

    def advance(name: str) -> bool:
        value: Any = None
        match steps[name]:
            case Write(member, data):
                unread[name, member] += data
            case Read(member, size):
                if len(waiting := unread[member, name]) < size:
                    return False
                value = bytes(memoryview(waiting)[:size])
                del waiting[:size]
            case Work(tasks, text, done, total):
                value = []
                for result in mapper(lambda task: task(), tasks):
                    value.append(result)
                    if text:
                        progress(f"{name}: {text}", done + len(value), total or len(tasks) * (len(tasks) > 1))
        steps[name] = scripts[name].send(value)
        return True

    is_moving = True
    while is_moving:
        is_moving = False
        for name in list(steps):
            try:
                while advance(name):
                    is_moving = True
            except StopIteration as end:
                results[name], is_moving = end.value, True
                del steps[name]
            except P2pflError as error:
                errors[name], is_moving = error, True
                del steps[name]
    for name in scripts:
        if name in errors:
            raise errors[name] if name == next(iter(scripts)) else type(errors[name])(f"{name}: {errors[name]}")
    if steps:
        raise AssertionError(f"the scripts of {', '.join(steps)} wait for each other")
    return results


def sides_of(
    terms: VerticalTerms, names: Iterable[str], suite: Suite, entropy: Entropy = os.urandom
) -> dict[str, Side]:
    """Return the sides of all members, the label holder's first."""
    partners = tuple(sorted(set(names) - {terms.holder}))
    return {name: Side(terms, name, partners, suite, entropy, bytes(32)) for name in (terms.holder, *partners)}


def rehearse(
    terms: VerticalTerms,
    members: Mapping[str, People],
    suite: Suite,
    progress: Progress = lambda *_: None,
    mapper: Mapper = map,
) -> dict[str, Outcome]:
    """Run a job, and return each member's outcome."""
    sides = sides_of(terms, members, suite)
    return run_scripts({name: script(side, members[name]) for name, side in sides.items()}, progress, mapper)
