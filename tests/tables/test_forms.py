"""A table trains to the same model in every form in which members save it."""

from pathlib import Path

import numpy as np
import pandas as pd

from p2pfl.core.table_terms import TableTerms
from p2pfl.learning.task import load_task, read_data
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import initial
from p2pfl.tables.draft import draft_table

CITIES = ("北京", "上海", "广州")


def table(rows: int = 400) -> pd.DataFrame:
    """Return loans with numbers, a date, empty cells, a category and a target that follows from them."""
    random = np.random.RandomState(3)
    income, rate = random.lognormal(8, 0.5, rows).round(2), random.uniform(1, 9, rows).round(3)
    risk = rate - income / 1000 + random.normal(0, 1, rows)
    return pd.DataFrame({
        "income": income,
        "rate": rate,
        "since": pd.Timestamp("2015-01-01") + pd.to_timedelta(random.randint(0, 3000, rows), "D"),
        "children": np.where(random.rand(rows) < 0.1, np.nan, random.randint(0, 4, rows)),
        "city": random.choice(CITIES, rows),
        "default": np.where(risk > 1.5, "yes", "no"),
    })  # fmt: skip


def german(frame: pd.DataFrame) -> pd.DataFrame:
    """Return a table as a German spreadsheet shows it."""
    income = [f"{value:,.2f} €".translate({44: ".", 46: ","}) for value in frame["income"]]
    return frame.assign(income=income, default=frame["default"].map({"no": "Nein", "yes": "Ja"}))


def trained(path: Path, terms: TableTerms) -> list[float]:
    """Return a model after some steps on a file."""
    task = load_task("tabular", Path(), table=terms).task
    data = read_data(task, {"path": str(path)})
    trainer = Trainer(task, data, local_steps=2, batch_size=32, clip_norm=0.0, seed=0)
    vector = initial(task, 0)
    for number in range(3):
        vector = trainer.train(vector, number).vector
    return vector.tolist()


def test_a_table_trains_to_the_same_model_in_every_form(tmp_path: Path) -> None:
    frame = table()
    frame.to_parquet(tmp_path / "a.parquet")
    frame.to_excel(tmp_path / "a.xlsx", index=False)
    frame.to_csv(tmp_path / "a.csv", index=False, encoding="utf-16")
    german(frame).to_csv(tmp_path / "german.csv", sep=";", decimal=",", index=False, date_format="%d.%m.%Y")
    terms = draft_table(tmp_path / "a.parquet", "default").terms
    assert set(terms.columns) == {"income", "rate", "since", "children", "city"}
    models = [trained(path, terms) for path in sorted(tmp_path.iterdir())]
    assert len(models) == 4
    assert all(model == models[0] for model in models)


def test_a_draft_lists_no_ids_of_persons(tmp_path):
    visits = table().assign(customer=[f"customer-{row % 10}" for row in range(400)])
    visits.to_csv(tmp_path / "visits.csv", index=False)
    target = table().columns[-1]
    assert "customer-3" in draft_table(tmp_path / "visits.csv", target).terms.model_dump_json()
    assert "customer" not in draft_table(tmp_path / "visits.csv", target, person="Customer").terms.model_dump_json()
