"""`p2pfl demo --vertical`: a bank and a shop, as real peers, train models on what each knows about the same people.

They count their common people, measure which of the shop's columns help to predict a loan's default, train two models,
and score applicants. Each step prints the command that a user would type, and does the same through the Python API.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.core.text import quoted
from p2pfl.demo.consortium import found_consortium, serving, wait_until
from p2pfl.node.consortium.client import Consortium, JobHandle
from p2pfl.node.disk.table_files import Table

PEOPLE = 6000
BOTH = range(1000, 5000)
"""The bank has the people up to the end of `BOTH`, and the shop those from its start."""
STRANGER = 0
"""One of the bank's people whom the shop does not know."""
DATASETS = {"bank": "loans", "shop": "orders"}


def made_up_tables(seed: int) -> dict[str, Table]:
    """Return the members' tables. Each person has a hidden risk of default, and most columns are noisy signs of it.

    The id is a telephone number, which the two members write in different formats.
    """
    rng = np.random.default_rng(seed)
    risk = rng.normal(size=PEOPLE)
    phones = 1_510_000_000 + rng.choice(9_000_000, PEOPLE, replace=False)

    def noisy_risk(strength: float) -> Any:
        return strength * risk + rng.normal(size=PEOPLE)

    loans = {
        "customer": np.array([f"0{each}" for each in phones]),
        "age": np.rint(45 - 9 * noisy_risk(0.2)).clip(18, 90),
        "income": np.round(42_000 * np.exp(-0.3 * noisy_risk(0.3)), -2),
        "debt": np.round(0.3 * np.exp(0.4 * noisy_risk(0.4)), 2),
        "default": np.where(1.6 * risk + rng.logistic(size=PEOPLE) > 1.8, "yes", "no"),
    }
    strengths = {"late_payments": 0.9, "returns": 0.5, "night_orders": 0.4, "orders": 0.0, "complaints": 0.1}
    orders = {
        "phone": np.array([f"{each // 10**7} {each % 10**7:07}" for each in phones]),
        **{name: np.floor(2 * np.exp(0.6 * noisy_risk(strength))) for name, strength in strengths.items()},
        "basket": np.round(60 * np.exp(-0.4 * noisy_risk(0.2)), 2),
        "months": np.rint(40 - 12 * noisy_risk(0.4)).clip(0),
        "pays_by": np.array(["card", "invoice", "installments"])[np.digitize(noisy_risk(0.6), [0, 1])],
    }
    banks_people = np.arange(BOTH.stop)
    shops_people = rng.permutation(np.arange(BOTH.start, PEOPLE))
    return {"bank": _rows_of(loans, banks_people), "shop": _rows_of(orders, shops_people)}


def _rows_of(columns: dict[str, Any], rows: Any) -> Table:
    """Return some rows of numpy's columns, with texts as lists."""
    return {name: column[rows] if column.dtype == float else column[rows].tolist() for name, column in columns.items()}


def run_demo(path: Path, suite: str, seed: int, say: Callable[[str], None]) -> None:
    """Run the demo in the empty folder `path`, with this cryptographic `suite`. `say` prints a line.

    Raises:
        P2pflError: a peer or a job has failed.
    """
    tables = made_up_tables(seed)
    found_consortium(path, suite, {name: (dataset, tables[name]) for name, dataset in DATASETS.items()})
    bank = Consortium(path / "bank")
    shop = Consortium(path / "shop")
    say(f"A bank has {BOTH.stop:,} loans, and a shop {PEOPLE - BOTH.start:,} customers. All of them are made up.")
    say("$ p2pfl serve bank & p2pfl serve shop &")
    with serving(path / "bank") as bank_process, serving(path / "shop") as shop_process:
        wait = partial(wait_until, path, [bank_process, shop_process])
        demo = _Demo(path, bank, shop, tables["bank"], say, wait)
        wait(lambda: "shop" in bank.peer.linked)
        demo.run_job("count")
        information_values = demo.run_job("value", target="default").result().report
        useful_columns = ",".join(information_values.telling_columns()["shop"])
        trees = demo.run_job(
            "train", target="default", model="trees", trees=20, rate=0.3, partner_columns=f"shop:{useful_columns}"
        )
        demo.predict(trees, BOTH.start)
        # For privacy, the shop reveals at most four scores of a person over all jobs. The trees count as one, and so
        # does each step of this training.
        scorecard = demo.run_job("train", target="default", steps=3)
        demo.predict(scorecard, BOTH.start)
        demo.predict(scorecard, STRANGER)
    say("")
    say(f"both members' folders are in {quoted(path)}; the commands above work there")


@dataclass(frozen=True)
class _Demo:
    """The steps of the demo, while both peers run. `wait` returns once the function that it gets returns true."""

    path: Path
    bank: Consortium
    shop: Consortium
    loans: Table
    say: Callable[[str], None]
    wait: Callable[[Callable[[], object]], None]

    def run_job(self, action: str, **terms: object) -> JobHandle:
        """Let the bank propose a job and the shop approve it. Print the result, and return the bank's handle."""
        options = "".join(f" --{key.replace('_', '-')} {value}" for key, value in terms.items())
        self.say("")
        self.say(f"$ p2pfl vertical {action} bank --id customer{options}")
        job = self.bank.propose({"kind": "vertical", "action": action, **terms}, options={"id": "customer"})
        self.wait(lambda: self.shop.file.ledger.job(job.id))  # until the proposal has reached the shop
        self.say(f"$ p2pfl approve shop {job.id[:8]} --id phone")
        job_at_shop = self.shop.job(job.id)
        self.say(f"others learn: {job_at_shop.summary().others_learn}")
        job_at_shop.approve(id="phone")
        self.wait(lambda: not job.state.is_open and not job_at_shop.state.is_open)
        self.say(f"$ p2pfl jobs bank {job.id[:8]}")
        for line in job.result().report.lines():
            self.say(line)
        return job

    def predict(self, job: JobHandle, row: int) -> None:
        """Score the person in a row of the bank's table with a job's model, and print the result."""
        applicant = _applicant(self.loans, row)
        options = " ".join(f"--applicant {name}={value}" for name, value in applicant.items())
        self.say("")
        self.say(f"$ p2pfl predict bank --job {job.id[:8]} {options}")
        score = job.result().predict_one(applicant)
        note = f": {score.note}" if score.note else ""
        self.say(f"probability of a default: {score.value:.3f}, scored {score.model}{note}")
        if row in BOTH and score.model != "together":
            raise RoundFailed(f"the shop has not answered; see shop.log in {self.path}")


def _applicant(loans: Table, row: int) -> dict[str, str]:
    """Return a row of the bank without its target, as one would type it."""
    cells = {name: column[row] for name, column in loans.items() if name != "default"}
    return {name: cell if isinstance(cell, str) else f"{cell:g}" for name, cell in cells.items()}
