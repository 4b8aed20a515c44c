"""Synthetic credits with their outcome, for demonstrations of federations over tables.

No row describes a real person or bank. The numbers are guesses that give a plausible table.
"""

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms

SEGMENTS = 4
"""The number of customer segments. Banks differ in their shares of each."""
JOBS = ("craft", "office", "retired", "self-employed", "student")
PURPOSES = ("car", "education", "home", "repair")

TABLE = TableTerms(
    target=TargetTerms(column="default", classes=("no", "yes")),
    columns={
        "age": ColumnTerms(kind="number", low=18, high=100),
        "income": ColumnTerms(kind="number", low=0, high=500_000, missing="zero"),
        "amount": ColumnTerms(kind="number", low=0, high=200_000),
        "months": ColumnTerms(kind="number", low=1, high=120),
        "late_payments": ColumnTerms(kind="number", low=0, high=50),
        "job": ColumnTerms(kind="category", values=JOBS, other=True),
        "purpose": ColumnTerms(kind="category", values=PURPOSES),
    },
)


def draw_credits(segments: NDArray[np.int64], random: np.random.RandomState) -> pd.DataFrame:
    """Draw one credit for each entry of `segments`, the segments of the customers. The columns are those of `TABLE`.

    The outcome follows a logistic model with an interaction and a nonlinear term, which a linear model cannot fit
    exactly.
    """
    count = len(segments)
    # 0 for the youngest customers with the lowest income, 1 for the oldest with the highest.
    shift = segments / (SEGMENTS - 1)
    age = np.clip(random.normal(30 + 25 * shift, 8, count), 18, 100).round()
    income = np.clip(random.lognormal(9.8 + 1.2 * shift, 0.5, count), 0, 500_000).round(-1)
    amount = np.clip(income * random.lognormal(-1.0, 0.7, count), 100, 200_000).round(-1)
    months = random.choice([12, 24, 36, 48, 60, 84], count)
    late = np.minimum(random.poisson(0.6 + 0.8 * (1 - shift), count), 50)
    job = random.choice(JOBS, count)
    purpose = random.choice(PURPOSES, count)
    burden = np.log(amount / income + 1e-3)
    risk = (
        -2.2 + 1.1 * burden + 0.7 * late - 0.02 * np.abs(age - 50) + 0.015 * months
        + 0.9 * (job == "student") - 0.8 * (job == "retired") * (late == 0) + 0.7 * (purpose == "education")
    )  # fmt: skip
    default = random.random_sample(count) < 1 / (1 + np.exp(-risk))
    known = random.random_sample(count) > 0.03
    return pd.DataFrame({
        "age": age.astype(int),
        "income": np.where(known, income, np.nan),
        "amount": amount,
        "months": months,
        "late_payments": late,
        "job": job,
        "purpose": purpose,
        "default": np.where(default, "yes", "no"),
    })  # fmt: skip
