"""DP-SGD on a table whose rows belong to persons: one person moves no other, and adds one clipped gradient."""

import time

import numpy as np
import pandas as pd
import pytest
import torch

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.core.terms import ExampleTerms
from p2pfl.crypto.suite import suite
from p2pfl.learning.dp_sgd import table_gradients
from p2pfl.learning.dp_sgd.sampling_units import SamplingUnits
from p2pfl.learning.dp_sgd.steps import ExampleNoise
from p2pfl.learning.dp_sgd.table_gradients import TableGradients
from p2pfl.learning.task import Data, Examples, read_data
from p2pfl.learning.tasks.tabular_3 import Tabular3
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import flatten
from p2pfl.tables import translate

COLUMNS = {"x": {"kind": "number", "low": 0.0, "high": 100.0, "mean": 50.0, "deviation": 30.0}}
TERMS = {"columns": COLUMNS, "target": {"column": "y", "classes": ("no", "yes")}, "scaling": "charter"}
TASK = Tabular3(TableTerms.model_validate(TERMS))


@pytest.fixture
def read(tmp_path):
    def read(ids, values=1, **settings):
        pd.DataFrame({"id": ids, "x": values, "y": "yes"}).to_csv(tmp_path / "visits.csv", index=False)
        return read_data(TASK, {"path": str(tmp_path / "visits.csv"), "person": "id", **settings})

    return read


def ids_of(persons, visits):
    return [f"p{number}" for number in range(persons)] * visits


def test_all_rows_of_a_person_are_on_one_side_in_every_batch(read, monkeypatch):
    monkeypatch.setattr(translate, "BATCH_BYTES", 1000)
    data = read(ids_of(100, 3), [*range(100)] * 3)
    trained, held_out = ({*part.inputs[:, 0].tolist()} for part in (data.train, data.test))
    assert not trained & held_out
    assert 10 <= len(held_out) <= 30
    assert data.count() == len(trained) == len(data.train) / 3


def test_a_person_with_equal_rows_moves_nobody(read):
    before = read(ids_of(40, 1))
    after = read(["new"] * 12 + ids_of(40, 1)[::-1])
    assert len({*before.persons} ^ {*after.persons}) <= 1
    assert len(after.train) - len(before.train) in (0, 12)


def test_rows_without_an_id_are_left_out_with_a_warning(read):
    data = read([*ids_of(40, 1), "", "NA", "n/a", "-", "?", "x" * 1000])
    assert len(data.train) + len(data.test) == 40
    assert any("no id in" in note and note.is_warning for note in data.notes)


@pytest.mark.parametrize(("last", "is_alike"), [("007", True), ("7.0", True), ("P1", True), ("70", False)])
def test_ids_that_may_be_one_persons_get_a_warning(read, monkeypatch, last, is_alike):
    monkeypatch.setattr(translate, "BATCH_BYTES", 1000)
    data = read(["7", *ids_of(100, 2), last])
    assert any("count as several persons" in note and note.is_warning for note in data.notes) == is_alike


def test_with_a_file_of_held_out_rows_all_persons_are_trained_on(read, tmp_path):
    (tmp_path / "test.csv").write_text("x,y\n1,no\n")
    data = read(ids_of(40, 2), test_path=str(tmp_path / "test.csv"))
    assert (data.count(), len(data.train), len(data.test)) == (40, 80, 1)


@pytest.mark.parametrize(("person", "words"), [("patient", "patient"), (True, "names no column")])
def test_a_wrong_column_of_persons_is_refused(read, person, words):
    with pytest.raises(InvalidConfig, match=words):
        read(ids_of(40, 1), person=person)


def data_of(persons):
    rows = Examples(torch.ones(len(persons), 1), torch.ones(len(persons), dtype=torch.int64))
    return Data(rows, rows, persons=np.array(persons, np.int64))


def test_a_sampled_person_gives_one_row_and_each_of_its_rows_as_often():
    persons = np.array([7, 3, 7, 9, 7, 9])
    units = SamplingUnits(data_of(persons), np.random.default_rng(0).bytes)
    drawn = np.array([units.rows(np.array([True, True, False])).numpy() for _ in range(900)])
    assert (persons[drawn] == [3, 7]).all()
    np.testing.assert_allclose(np.bincount(drawn[:, 1])[[0, 2, 4]], 300, atol=50)
    assert not len(units.rows(np.zeros(3, np.bool_)))


def test_a_person_with_twelve_equal_rows_moves_the_model_like_one_row():
    def update(persons):
        terms = ExampleTerms(epsilon=3.0, noise=1.0, clip=1.0, rate=1.0)
        draws = iter(range(100))
        # Seeds are the same in both runs. The choice among equal rows does not matter.
        entropy = lambda size: np.random.default_rng(next(draws)).bytes(size)  # noqa: E731
        noise = ExampleNoise(terms, suite("aes", clock=time.perf_counter), entropy, count=1)
        trainer = Trainer(
            TASK, data_of(persons), example_noise=noise, local_steps=2, batch_size=4, clip_norm=0.0, seed=0
        )
        return trainer.train(np.full_like(flatten(trainer.model), 0.01), 0).vector

    np.testing.assert_array_equal(update([5] * 12), update([5]))
    assert (update([5]) != update([5, 6])).any()


def test_a_step_without_rows_does_the_work_of_one_and_sums_to_zero(monkeypatch):
    forward, shapes = table_gradients._forward, []
    monkeypatch.setattr(table_gradients, "_forward", lambda *given: shapes.append(given[1].shape) or forward(*given))
    gradients = TableGradients(TASK.model(), data_of([]).train, 1.0)
    assert not gradients.sum(torch.arange(0)).any()
    assert shapes == [(1, 1)]
