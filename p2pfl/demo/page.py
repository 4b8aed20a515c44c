"""`p2pfl demo --page`: four banks as real peers. The visitor decides for the first; the others approve everything."""

import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import P2pflError
from p2pfl.core.text import quoted
from p2pfl.demo.consortium import found_consortium, serving, wait_until
from p2pfl.learning.credit import SEGMENTS, draw_credits
from p2pfl.node.consortium.client import Consortium
from p2pfl.node.disk.store import is_held
from p2pfl.web.access import Access
from p2pfl.web.process import verify_installed

BANKS = {"bank-a": 2700, "bank-b": 4500, "bank-c": 1800, "bank-d": 2400}
CARELESS = "bank-d"
"""The bank whose outcomes are shuffled."""
STUDY = {
    "kind": "regression",
    "family": "logistic",
    "formula": "default ~ log(amount) + late_payments + months + age",
    "title": "What drives defaults?",
    "note": "For the risk committee's next meeting.",
}
TRAINING = {"target": "default", "title": "A common default model", "contributions": {"fee": 1000, "price": 2}}


def run_demo(path: Path, suite: str, seed: int, say: Callable[[str], None]) -> None:
    """Run the demo in the empty folder `path` until it is interrupted.

    Raises:
        P2pflError: a peer has failed.
    """
    verify_installed()
    random = np.random.RandomState(seed)
    tables: dict[str, Any] = {}
    for name, rows in BANKS.items():
        table = draw_credits(random.randint(SEGMENTS, size=rows).astype(np.int64), random)
        columns = {
            key: each.to_numpy(float) if each.dtype.kind in "if" else each.tolist() for key, each in table.items()
        }
        if name == CARELESS:
            random.shuffle(columns["default"])
        tables[name] = "loans", columns
    found_consortium(path, suite, tables)
    you, *others = (Consortium(path / name) for name in BANKS)
    access = Access(path / you.name)
    say(f"Four banks have {sum(BANKS.values()):,} made-up loans. {CARELESS} has mixed up its outcomes.")
    say(f"$ p2pfl serve {you.name} --page    # and p2pfl serve for each of the others")
    with ExitStack() as stack, suppress(KeyboardInterrupt):
        peers = []
        for name in BANKS:
            options = ["--page"] if name == you.name else []
            peers.append(stack.enter_context(serving(path / name, *options)))
        until = partial(wait_until, path, peers)
        until(lambda: len(you.peer.linked) == len(others) and is_held(access.folder))
        others[0].propose(STUDY, tell=lambda _: None)
        others[1].propose(TRAINING, tell=lambda _: None)
        say(f"$ p2pfl page {quoted(path / you.name)}")
        say(access.new_link())
        say(f"Open this link. You decide for {you.name}, and two proposals wait for you. The other banks approve")
        say("whatever fits their tables. Ctrl-C ends the demo.")
        while True:
            until(lambda: _answer(others))  # Only Ctrl-C ends this loop.


def _answer(banks: list[Consortium]) -> bool:
    """Let the banks answer what waits for them; return True."""
    for bank in banks:
        for view in bank.views():
            if view.waits_for_you:
                try:
                    bank.job(view.id).approve(tell=lambda _: None)
                except P2pflError as error:
                    with suppress(P2pflError):  # it has been withdrawn meanwhile
                        bank.job(view.id).refuse(str(error)[:1000])  # the data is made up, so all may read this
    time.sleep(0.5)
    return True
