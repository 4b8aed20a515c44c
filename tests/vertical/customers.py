"""Tables in which three members have different columns of the same people."""

import numpy as np
from scipy.special import expit

from tests.vertical.members import write_csv


def write_tables(folder, people):
    """The bank lacks the last tenth of the people, and the telco the first. Each writes ids in its own way."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(4, people)).round(2)
    fails = rng.random(people) < expit(x.sum(0))
    number, most = np.arange(1, people + 1), people * 9 // 10
    bank = {"customer": [f"{n:06}" for n in number], "debt": x[0], "default": np.where(fails, "yes", "no")}
    tables = {
        "bank": {name: cells[:most] for name, cells in bank.items()},
        "shop": {"card": number[::-1], "returns": x[1][::-1], "late": x[2][::-1]},
        "telco": {"user": [f" {n} " for n in number[-most:]], "calls": x[3][-most:]},
    }
    return {name: write_csv(folder / f"{name}.csv", columns) for name, columns in tables.items()}
