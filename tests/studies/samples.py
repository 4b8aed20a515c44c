"""A small table, studies of it, and the model in an answer."""

import json

import numpy as np
import pandas as pd

from p2pfl.studies.models.fitted import read_fitted


def people(rows=400, **columns):
    draw = np.random.default_rng(0)
    found = {"age": draw.normal(50, 10, rows), "income": draw.lognormal(10, 1, rows), "y": draw.integers(0, 2, rows)}
    table = pd.DataFrame(found | {"job": draw.choice(["baker", "clerk", "nurse"], rows)})
    for name, cells in columns.items():
        table.loc[[*cells], name] = [*cells.values()]
    return table


JUDGES = people(job={3: "judge", 399: "judge"}, y={3: 1, 399: 1})


def model_of(answer):
    return read_fitted(json.loads(json.dumps(answer.models["model.json"])), "model.json")
