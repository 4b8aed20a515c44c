"""A model as ONNX gives the scores that p2pfl gives, from the cells of a table."""

import numpy as np
import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.models.predictions import predict_file
from p2pfl.models.task_model import TaskModel
from tests.report.trained import NUMBER, TERMS, network_model, write_rows

pytest.importorskip("onnx", reason="the extra onnx is not installed")
onnxruntime = pytest.importorskip("onnxruntime", reason="onnxruntime is not installed")


def service(path, cells):
    """Score rows as a service would: with the file alone, and cells by the name of their column."""
    session = onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    kinds = {each.name: each.type for each in session.get_inputs()}
    inputs = {
        name: np.array(column, np.float64 if kinds[name] == "tensor(double)" else object)[:, None]
        for name, column in cells.items()
    }
    return dict(zip([each.name for each in session.get_outputs()], session.run(None, inputs), strict=True))


def cells_of(rows):
    """Return columns with texts and numbers: missing numbers are NaN."""
    columns = list(zip(*rows, strict=True))
    return dict(zip(("visits", "income", "job", "city"), columns, strict=True))


ROWS = [
    (12, 3500, "craft", "Ulm"),
    (70, 1200, "office", "Bonn"),
    (3, np.nan, "baker", ""),
    (50, 9000, "office", "Ulm"),
    (31, 4100, "office", "Paris"),
    (np.nan, 400, "craft", "Bonn"),
    (30, 0, "", "NA"),
    (0, 1e9, "craft", "Ulm"),
    (0.1, 2000.25, "-", "-"),
]


def save(trained, path):
    trained.export(path)
    return path


def as_file(folder):
    text = "\n".join(",".join(str(cell).replace("nan", "") for cell in row) for row in ROWS)
    return write_rows(folder, f"visits,income,job,city\n{text}\n")


def test_a_service_gives_the_same_scores(tmp_path):
    trained = network_model(tmp_path)
    expected = predict_file(trained, as_file(tmp_path)).table
    found = service(save(trained, tmp_path / "model.onnx"), cells_of(ROWS))
    assert found["label"].tolist() == expected["label"]
    assert sum(label == "" for label in expected["label"]) == 5  # those that the charter refuses
    scores = np.stack([expected["p(no)"], expected["p(yes)"]], 1)
    np.testing.assert_allclose(found["probabilities"], scores, atol=1e-6)


def test_a_service_clips_numbers_as_the_charter_says(tmp_path):
    columns = {**TERMS.columns, "visits": TERMS.columns["visits"].model_copy(update={"outside": "clip"})}
    trained = network_model(tmp_path, TERMS.model_copy(update={"columns": columns}))
    expected = predict_file(trained, as_file(tmp_path)).table
    found = service(save(trained, tmp_path / "model.onnx"), cells_of(ROWS))
    assert found["label"].tolist() == expected["label"]
    assert sum(label == "" for label in expected["label"]) == 4  # 70 visits count as 50


def test_a_service_gives_the_same_numbers(tmp_path):
    trained = network_model(tmp_path, NUMBER)
    expected = predict_file(trained, as_file(tmp_path)).table
    found = service(save(trained, tmp_path / "model.onnx"), cells_of(ROWS))
    np.testing.assert_allclose(found["prediction"], expected["prediction"], rtol=1e-6)


def test_columns_may_have_the_names_of_results(tmp_path):
    column = ColumnTerms(kind="category", values=("a", "b"), other=True, missing="zero")
    terms = TableTerms(
        target=TargetTerms(column="y", classes=("0", "1")), columns={"label": column, "Concat/1": column}
    )
    trained = network_model(tmp_path, terms)
    found = service(save(trained, tmp_path / "model.onnx"), {"label": ["a", "", "zz"], "Concat/1": ["b", "b", "b"]})
    file = write_rows(tmp_path, "label,Concat/1\na,b\n,b\nzz,b\n")
    expected = predict_file(trained, file).table
    assert found["label_"].tolist() == expected["label"]
    np.testing.assert_allclose(found["probabilities"][:, 1], expected["p(1)"], atol=1e-6)


def test_only_tables_can_be_exported(tmp_path):
    trained = TaskModel(network_model(tmp_path).trained)
    with pytest.raises(InvalidConfig, match="only models of tables can be written as ONNX"):
        save(trained, tmp_path / "model.onnx")


def test_inputs_say_what_they_take(tmp_path):
    import onnx

    model = onnx.load(save(network_model(tmp_path, TERMS), tmp_path / "model.onnx"))
    described = {each.name: each.doc_string for each in model.graph.input}
    assert described == {
        "income": "from 0 to 9000, or NaN",
        "visits": "from 0 to 50",
        "city": "one of Bonn, Ulm, or empty",
        "job": "one of craft, office, or another text",
    }
    assert {each.key: each.value for each in model.metadata_props}["member"] == "ant"


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("values", [("Köln", "Groß Kreutz", "L'Aquila", "7", "None", "AA", "Aa", "a+b"), ("no", "yes")])
def test_a_service_reads_spellings_and_codes_as_predict_does(tmp_path, values, is_open):
    columns = {
        "x": ColumnTerms(kind="category", values=values, other=is_open, missing_codes=("99",)),
        "y": ColumnTerms(kind="category", values=values, missing="zero"),
        "z": ColumnTerms(kind="number", low=0, high=9, missing="zero", missing_codes=("-1",)),
    }
    texts = [
        "Köln ", " KÖLN", "Ko\u0308ln.", "Koln", "GROSS KREUTZ", "groß\xa0kreutz\xa0", "Groß  Kreutz",
        "L\u2019Aquila", "7.0", "\uff17", "07",
        "None", "none", "AA", " Aa", "aa", "A+B", "aab", "", " ", "NA", "-", "99", "ja", "N", "1.0",
    ]  # fmt: skip
    rows = [(x, y, z) for text in texts for x, y, z in ((text, values[0], -1), (values[0], text, -2))]
    trained = network_model(
        tmp_path, TERMS.model_copy(update={"columns": columns}), {"reading": {"columns": {"z": {"missing": [-2]}}}}
    )
    file = write_rows(tmp_path, "x,y,z\n" + "".join(f"{x},{y},{z}\n" for x, y, z in rows))
    expected = predict_file(trained, file).table["p(yes)"]
    found = service(save(trained, tmp_path / "model.onnx"), dict(zip("xyz", zip(*rows, strict=True), strict=True)))
    assert np.isfinite(expected).sum() > 8
    np.testing.assert_allclose(found["probabilities"][:, 1], expected, atol=1e-6)
