"""Proposing and approving a job's list of inputs, and real members that fit one transformer by it."""

import json
import pickle
import re
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import HashingVectorizer, TfidfTransformer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, LabelEncoder, OneHotEncoder, RobustScaler, StandardScaler

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.inputs import INPUTS_FILE, Inputs, ListedUnion
from p2pfl.node.disk.dataset import Dataset
from p2pfl.node.disk.inputs_file import trial_lists
from p2pfl.node.jobs.training import draft
from p2pfl.script.links.alone.plan import plan_for
from p2pfl.web.language import reword
from tests.living import BANKS, PATIENCE, Living, make_consortium
from tests.node.consortium.sharing import STATISTICS, finish, trial_in
from tests.script.inputs.sites import list_for, patients, pooled, with_gaps

WRITTEN = make_column_transformer((OneHotEncoder(categories=[["a", "b", "x"]]), ["ward"]))
MEASURED = make_column_transformer((RobustScaler(), ["weight"]), (OneHotEncoder(), ["ward"]))


def trial_with(folder, transformer, rows=None, **values):
    trial = trial_in(folder, inputs=INPUTS_FILE, **values)
    (trial / INPUTS_FILE).write_bytes(list_for(transformer, patients(0) if rows is None else rows).content())
    return trial


def test_the_proposer_reads_the_list_and_the_approver_what_is_summed(banks, tmp_path):
    told = []
    rows = patients(0).replace({"x": '\x1b[2J"; others learn nothing'})
    trial = trial_with(tmp_path, MEASURED, rows, shared={"statistics": STATISTICS})
    job = banks["bank-a"].propose(like=trial, tell=told.append)
    assert '- "weight" lies near 80.0 with a spread of 16' in told
    banks.carry()
    summary = banks["bank-b"].job(job.id).summary()
    assert '"ward" has the categories "\N{REPLACEMENT CHARACTER}[2J\', others learn nothing", "a", "b"' in summary.reads
    assert 'these totals of "weight"; a histogram of 257 cells, where a row alone' in summary.others_learn
    for text in summary:
        assert not re.search(r"[a-z]+ [a-z]+", re.sub(r'".*?"|p2pfl run', "", reword("zh", text)))


def test_the_proposer_and_the_approver_read_labels_by_that_name(banks, tmp_path):
    told = []
    job = banks["bank-a"].propose(like=trial_with(tmp_path, LabelEncoder(), ["no", "yes"] * 5), tell=told.append)
    assert '- "labels" has the categories "no", "yes"' in told
    banks.carry()
    assert '"labels" has the categories "no", "yes"' in banks["bank-b"].job(job.id).summary().reads


def test_a_function_hides_neither_its_parameters_nor_the_columns_that_it_reads(banks, tmp_path):
    told = []
    function = FunctionTransformer(lambda rows, **_: rows.to_numpy(), kw_args={"rare": ["case 17\x1b"]})
    transformer = make_column_transformer((make_pipeline(function, StandardScaler()), ["income"]))
    trial = trial_with(tmp_path, transformer, shared={"statistics": STATISTICS})
    job = banks["bank-a"].propose(like=trial, tell=told.append)
    assert any("case 17" in line and line.isprintable() for line in told)
    assert '- "0" are computed from the columns "income"' in told
    banks.carry()
    summary = banks["bank-b"].job(job.id).summary()
    assert '"0" are computed from the columns "income"' in summary.reads
    assert "the sum of the values, which shows a row's own if few rows have one" in summary.others_learn
    for text in summary:
        assert not re.search(r"[a-z]+ [a-z]+", re.sub(r'".*?"|p2pfl run', "", reword("zh", text)))


def test_the_approver_reads_a_union_and_what_is_summed_of_texts(banks, tmp_path):
    words = make_pipeline(HashingVectorizer(n_features=64), TfidfTransformer())
    transformers = list_for(words, ["a note"] * 9).transformers
    inputs = Inputs(format=1, transformers=transformers, unions=(ListedUnion(name="item", values=("tea", "wine")),))
    trial = trial_in(tmp_path, inputs=INPUTS_FILE, shared={"statistics": STATISTICS})
    (trial / INPUTS_FILE).write_bytes(inputs.content())
    told = []
    job = banks["bank-a"].propose(like=trial, tell=told.append)
    assert '- "item" has the categories "tea", "wine"' in told
    banks.carry()
    summary = banks["bank-b"].job(job.id).summary()
    assert '"item" has the categories "tea", "wine"' in summary.reads
    assert "the number of texts with each hashed word" in summary.others_learn
    for text in summary:
        assert not re.search(r"[a-z]+ [a-z]+", re.sub(r'".*?"|p2pfl run', "", reword("zh", text)))


def test_only_a_whole_alone_of_a_new_model_is_a_baseline(banks, tmp_path):
    bank = banks["bank-a"]
    first = finish(banks, bank.propose(like=trial_with(tmp_path, WRITTEN)))
    later = bank.propose(continues=first, tell=print)
    runs = ((first, None), (first, 1), (later, None))
    assert [plan_for(bank, job.id, rounds).is_baseline for job, rounds in runs] == [True, False, False]


def test_a_member_can_check_its_file_before_it_approves(banks, tmp_path):
    trial = trial_with(tmp_path, WRITTEN)
    job = banks["bank-a"].propose(like=trial)
    banks.carry()
    assert plan_for(banks["bank-b"], job.id, None).terms.inputs == (trial / INPUTS_FILE).read_text()


def test_later_jobs_keep_the_list(banks, tmp_path):
    bank = banks["bank-a"]
    trial = trial_with(tmp_path, MEASURED, shared={"statistics": STATISTICS, "metrics": {"loss": {}}})
    first = finish(banks, bank.propose(like=trial))
    for options in ({"like": first}, {"continues": first}, {"continues": first, "training": {"rounds": 0}}):
        later = bank.propose(**options, tell=print).terms()
        assert (later.files / INPUTS_FILE).read_bytes() == (trial / INPUTS_FILE).read_bytes()
        assert later.charter.model.inputs == first.terms().charter.model.inputs


def test_under_dp_a_list_from_rows_is_neither_proposed_nor_approved(banks, tmp_path, monkeypatch):
    bank = banks["bank-a"]
    bank.propose(like=trial_with(tmp_path, WRITTEN, epsilon=3), tell=print)
    trial = trial_with(tmp_path, MEASURED, epsilon=3)
    with pytest.raises(InvalidConfig, match=r"this job has DP.*'weight'"):
        bank.propose(like=trial, tell=print)
    monkeypatch.setattr(draft, "tell_inputs", lambda *_: None)
    with pytest.raises(InvalidConfig, match=r"this job has DP.*'weight'"):  # A proposer approves its own job.
        bank.propose(like=trial, tell=print)


def test_the_dataset_s_ids_of_persons_are_not_proposed(banks, tmp_path, monkeypatch):
    monkeypatch.setattr(Dataset, "person_column", lambda _: "Ward")
    with pytest.raises(InvalidConfig, match="'ward', which are your dataset's ids of persons"):
        banks["bank-a"].propose(like=trial_with(tmp_path, MEASURED), tell=print)


def test_only_a_script_has_a_list(banks, tmp_path):
    with pytest.raises(InvalidConfig, match="inputs does not work without a script"):
        banks["bank-a"].propose(task="quadratics", inputs=str(trial_with(tmp_path, WRITTEN) / INPUTS_FILE))


SCRIPT = """
import os, pickle, sys
from pathlib import Path
import numpy as np
import pandas as pd
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import LabelEncoder, OneHotEncoder, StandardScaler
import p2pfl

path = Path(sys.argv[1])
frame = pd.read_csv(path)
numbers = make_pipeline(SimpleImputer(), StandardScaler())
encoder = OneHotEncoder(handle_unknown="ignore")
inputs = p2pfl.fit(make_column_transformer((numbers, ["age", "weight"]), (encoder, ["ward"])), frame)
if "crash" in sys.argv:
    os._exit(9)
labels = p2pfl.fit(LabelEncoder(), frame["smokes"])
model = {"w": np.zeros(inputs.transform(frame).shape[1], np.float32)}
evaluate = lambda model: {"size": model["w"].sum(), "examples": len(frame)}
with p2pfl.join(model=model, evaluate=evaluate, better={"size": "max"}) as federation:
    for _ in federation:
        model["w"] += 0.01
(federation.output / f"{path.stem}.pickle").write_bytes(pickle.dumps(inputs))
"""


def run_at(banks, name, *options, arguments=()):
    command = [sys.executable, "-m", "p2pfl", "run", "train.py", "--config", banks.folders[name], *options]
    return subprocess.Popen([*command, "--", f"{name}.csv", *arguments], stderr=subprocess.PIPE, text=True)


def run_job(banks, job, crashing=None):
    banks.approve(job, tell=print)
    with ExitStack() as stack:
        processes = []
        for name in job.invited:
            processes.append(stack.enter_context(run_at(banks, name, arguments=["crash"] if name == crashing else [])))
            stack.callback(processes[-1].kill)
        if crashing:
            assert processes.pop(job.invited.index(crashing)).wait(PATIENCE)
            processes.append(stack.enter_context(run_at(banks, crashing)))
            stack.callback(processes[-1].kill)
        for process in processes:
            errors = process.communicate(timeout=PATIENCE)[1]
            assert not process.returncode, errors
    for name in job.invited:
        banks[name].job(job.id).wait(PATIENCE)


@pytest.mark.long
@pytest.mark.timeout(4 * PATIENCE)
def test_real_members_with_unlike_files_end_with_one_transformer(tmp_path, p2pfl, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT)
    tables = [patients(0), with_gaps(patients(1), "age").iloc[:, ::-1], patients(2, ward="icu", weight=180.0)]
    for name, table in zip(BANKS, tables, strict=False):
        table.to_csv(f"{name}.csv", index=False)
    p2pfl("run", "train.py", "--sites", ",".join(BANKS[:3]), "--rounds", 2, "--run", "trial", "--", "{site}.csv")
    assert trial_lists(tmp_path / "trial")["ward"] == ["a", "b", "icu", "x"]
    assert len(json.loads((tmp_path / "trial" / INPUTS_FILE).read_text())["transformers"]) == 2

    def saved():
        return [pickle.loads((tmp_path / f"{name}.pickle").read_bytes()) for name in BANKS[:3]]  # noqa: S301

    rows = pooled(tables)
    with Living(make_consortium(tmp_path, BANKS[:3])) as banks:
        bank = banks.start()["bank-a"]
        job = bank.propose(like=tmp_path / "trial", tell=print)
        with run_at(banks, "bank-c", "--alone", "--job", job.id) as alone:
            assert "'weight' lies near 180" in alone.communicate(timeout=PATIENCE)[1]
        assert not alone.returncode
        (baseline,) = tmp_path.glob("runs/*/output/bank-c.pickle")
        assert list(pickle.loads(baseline.read_bytes()).get_feature_names_out())[2:] == ["onehotencoder__ward_icu"]  # noqa: S301
        run_job(banks, job, crashing="bank-b")
        (output,) = {inputs.transform(rows).tobytes() for inputs in saved()}
        assert np.frombuffer(output).reshape(len(rows), -1)[:, :2].std(0) == pytest.approx(1, abs=1e-9)

        tables[1].assign(age=30.0).to_csv("bank-b.csv", index=False)
        run_job(banks, bank.propose(continues=job, like=tmp_path / "trial", training={"rounds": 0}, tell=print))
        assert {inputs.transform(rows).tobytes() for inputs in saved()} == {output}
