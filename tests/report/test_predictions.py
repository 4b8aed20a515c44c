"""The predictions of a run's model for a table: ids, cut-offs, reasons, and files for spreadsheets."""

import csv
import io

import numpy as np
import openpyxl
import pyarrow.parquet as pq
import pytest
import torch

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.evaluation import predict
from p2pfl.models.cutoffs import choose_cutoff
from p2pfl.models.network_model import score
from p2pfl.models.predictions import PredictOptions, predict_file
from p2pfl.node.disk import table_files
from p2pfl.node.disk.table_files import as_csv, write_table
from p2pfl.tables.table import read_table
from tests.report.trained import NUMBER, TERMS, network_model, write_rows

FAULTS = ["", "column 'visits': outside 0 to 50", "", "", "column 'city': a value that the charter does not have", ""]


def lines_of(table):
    return list(csv.reader(io.StringIO(as_csv(table))))


@pytest.fixture
def model(tmp_path):
    return network_model(tmp_path, data={"path": str(write_examples(tmp_path))})


def write_examples(folder, count=200):
    """Write a table in which many visits mean yes."""
    random = np.random.RandomState(0)
    rows = [
        f"{visits},{900 * (number % 9)},craft,Ulm,{'yes' if visits + random.randint(-9, 10) > 25 else 'no'}"
        for number, visits in enumerate(random.randint(0, 51, count))
    ]
    return write_rows(folder, "\n".join(["visits,income,job,city,left", *rows, ""]), "own.csv")


def test_each_row_has_its_id_and_a_score_or_the_reason_why_not(model, tmp_path):
    found = predict_file(model, write_rows(tmp_path))
    header, *lines = lines_of(found.table)
    assert header == ["patient", "cost", "label", "p(no)", "p(yes)", "problem"]
    assert [line[0] for line in lines] == ["P-7", "'=1+1", "P-9", "P-10", "P-11", "P-12"]
    assert [line[-1] for line in lines] == FAULTS
    for line in lines:
        assert (line[2] == "") == (line[3] == "") == (line[-1] != "")
        if not line[-1]:
            assert float(line[3]) + float(line[4]) == pytest.approx(1, abs=1e-5)
            assert line[2] == ("yes" if float(line[4]) > 0.5 else "no")
    assert (found.rows, found.problems) == (6, 2)


def test_rows_without_problems_or_ids_have_scores_only(model, tmp_path):
    found = predict_file(model, write_rows(tmp_path, "visits,income,job,city\n12,5,craft,Ulm\n"))
    assert list(found.table) == ["label", "p(no)", "p(yes)"]


def test_no_row_may_be_left_to_score(model, tmp_path):
    found = predict_file(model, write_rows(tmp_path, "visits,income,job,city\n120,5,craft,Ulm\n"))
    assert lines_of(found.table)[1] == ["", "", "", "column 'visits': outside 0 to 50"]


def test_chosen_columns_take_the_place_of_the_others(model, tmp_path):
    file = write_rows(tmp_path)
    found = predict_file(model, file, PredictOptions(keep=["visits", "left"]))
    assert [line[:2] for line in lines_of(found.table)][:3] == [["visits", "left"], ["12", "yes"], ["70", "no"]]
    assert "patient" not in found.table
    with pytest.raises(InvalidConfig, match="there is no column 'name'; the columns are patient, "):
        predict_file(model, file, PredictOptions(keep=["name"]))


def test_a_column_named_as_the_result_keeps_its_cells(model, tmp_path):
    found = predict_file(model, write_rows(tmp_path, "label,visits,income,job,city\nA,12,5,craft,Ulm\n"))
    assert list(found.table) == ["label (in the file)", "label", "p(no)", "p(yes)"]
    assert found.table["label (in the file)"] == ["A"]


def test_a_cut_off_decides_on_the_label(model, tmp_path):
    file = write_rows(tmp_path)
    scores = predict_file(model, file).table["p(yes)"]
    middle = float(np.nanmedian(scores))
    labels = predict_file(model, file, PredictOptions(cutoff=repr(middle))).table["label"]
    assert labels == ["" if np.isnan(p) else "yes" if p >= middle else "no" for p in scores.tolist()]


def test_rules_choose_the_cut_off_from_held_out_examples(model):
    test = model.trained.data().test
    scores = predict(model.trained.task, model.trained.model, test.inputs)[1][:, 1]
    positive = test.targets.numpy() == 1

    def rates(cutoff):
        return (scores[positive] >= cutoff).mean(), (scores[~positive] >= cutoff).mean()

    found = choose_cutoff("sensitivity=0.9", model)
    assert rates(found.value)[0] >= 0.9 > rates(np.nextafter(found.value, 1))[0]
    assert found.origin == f"sensitivity=0.9, from {len(test)} held-out examples"
    assert (scores >= choose_cutoff("share=0.25", model).value).mean() == pytest.approx(0.25, abs=1 / len(test))
    true, false = rates(choose_cutoff("balanced", model).value)
    assert true - false == max(t - f for t, f in map(rates, scores))
    assert choose_cutoff("cost=4", model).value == 0.2
    assert choose_cutoff("0.35", model).value == 0.35


@pytest.mark.parametrize(
    "wanted", ["1.5", "-0.1", "nan", "best", "balanced=1", "sensitivity", "share=0", "cost=-1", ""]
)
def test_other_cut_offs_are_refused(model, wanted):
    with pytest.raises(InvalidConfig, match="must be a probability from 0 to 1, balanced, "):
        choose_cutoff(wanted, model)


def test_reasons_add_up_to_the_score(model, tmp_path):
    inputs = model.trained.data().test.inputs
    labels = torch.ones(len(inputs), dtype=torch.int64)
    effects = torch.from_numpy(model.effects(model.labelled_rows(None).inputs, labels.numpy())).float()
    mean = model.trained.data().train.inputs.mean(0, keepdim=True)
    with torch.no_grad():
        gap = score(model.trained.model(inputs), labels) - score(model.trained.model(mean), labels[:1])
    torch.testing.assert_close(effects.sum(1), gap, atol=0.02, rtol=0.02)
    job, city = (list(TERMS.columns).index(name) for name in ("job", "city"))
    assert not effects[:, [job, city]].any()  # all rows are alike in these


def test_reasons_speak_for_the_label(model, tmp_path):
    found = predict_file(model, write_rows(tmp_path), PredictOptions(reasons=2)).table
    assert list(found)[-5:] == ["reason 1", "effect 1", "reason 2", "effect 2", "problem"]
    inputs, _ = model.encode(read_table(tmp_path / "new.csv", TERMS.columns, every_row=True))
    effects = model.effects(inputs, model.predict(inputs).argmax(1))
    for row, fault in enumerate(FAULTS):
        speak = [] if fault else [place for place in np.argsort(-effects[row]) if effects[row, place] > 0]
        names = [list(TERMS.columns)[place] for place in speak[:2]]
        assert [found[f"reason {rank}"][row] for rank in (1, 2)] == [*names, "", ""][:2]
        given = [found[f"effect {rank}"][row] for rank in (1, 2)]
        assert given == pytest.approx([*effects[row, speak[:2]], np.nan, np.nan][:2], nan_ok=True)
    assert any(found["reason 1"])


def test_numbers_are_predicted_with_their_reasons(tmp_path):
    own = write_rows(
        tmp_path, "visits,income,job,city,cost\n" + "12,5,craft,Ulm,200\n30,9,office,Bonn,400\n" * 10, "own.csv"
    )
    model = network_model(tmp_path, NUMBER, {"path": str(own)})
    found = predict_file(model, write_rows(tmp_path), PredictOptions(reasons=1)).table
    assert list(found) == ["patient", "left", "prediction", "reason 1", "effect 1", "problem"]
    with pytest.raises(InvalidConfig, match="--cutoff: is for models with two classes"):
        choose_cutoff("0.5", model)


TABLE = {"id": ["=1+1", "-5", "007", ""], "p": np.array([0.25, np.nan, 1.0, 0.5])}


def test_text_stays_text_in_every_format(tmp_path):
    for name in ("a.csv", "a.txt", "a.parquet", "a.xlsx"):
        write_table(tmp_path / name, TABLE)
    assert (tmp_path / "a.csv").read_text() == "id,p\n'=1+1,0.25\n-5,\n007,1\n,0.5\n"
    assert (tmp_path / "a.txt").read_bytes() == (tmp_path / "a.csv").read_bytes()
    assert pq.read_table(tmp_path / "a.parquet").to_pydict() == {
        "id": ["=1+1", "-5", "007", None],
        "p": [0.25, None, 1.0, 0.5],
    }
    cells = list(openpyxl.load_workbook(tmp_path / "a.xlsx").active.iter_rows())
    assert [[cell.value for cell in row] for row in cells] == [
        ["id", "p"], ["=1+1", 0.25], ["-5", None], ["007", 1], [None, 0.5],
    ]  # fmt: skip
    assert cells[1][0].data_type == "s"  # and not "f", a formula


def test_a_table_too_large_for_a_sheet_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(table_files, "EXCEL_ROWS", 3)
    with pytest.raises(InvalidConfig, match=r"has room for 3 rows .* has 4 and 2; write \.csv or \.parquet"):
        write_table(tmp_path / "a.xlsx", TABLE)
    assert not (tmp_path / "a.xlsx").exists()


def test_scores_do_not_replace_their_table(tmp_path):
    with pytest.raises(InvalidConfig, match="is the table to score"):
        table_files.verify_output(write_rows(tmp_path), tmp_path / "new.csv")
