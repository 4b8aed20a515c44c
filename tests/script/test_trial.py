"""A script's side of a trial, in one process: partitions and baselines."""

import copy
import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from scipy import sparse
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, TensorDataset

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.trial_files import START_FILE
from p2pfl.node.jobs.training.script.messages import (
    Hello,
    Train,
    TrainAnswer,
)
from p2pfl.script import partitioning
from p2pfl.script.links.opening import folder_and_job
from p2pfl.script.links.terms import read_terms
from p2pfl.script.role import EVENTS_FILE, FOLDER, JOB, TRIAL, Role
from p2pfl.script.trial.baseline import BaselineLink
from p2pfl.script.trial.link import TrialLink
from p2pfl.trial.peers import create_peers

IDS = torch.arange(90)
PAIRS = TensorDataset(IDS, IDS % 3)


@pytest.fixture
def become(tmp_path, monkeypatch):
    monkeypatch.setattr(Role, "wait_at", Role.open)

    def take_role(mode="local-only", index=0, alpha=None):
        role = Role(str(tmp_path), mode, index, peers=3, alpha=alpha, seed=0, launcher=0)
        role.folder.mkdir(exist_ok=True)
        monkeypatch.setenv(TRIAL, role.environment()[TRIAL])
        monkeypatch.setattr(partitioning, "_parts_by_length", {})
        monkeypatch.setattr(partitioning, "_returned_lengths", set())
        return role

    return take_role


def events(role, kind):
    lines = (role.folder / EVENTS_FILE).read_text().splitlines()
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def firsts(part):
    return [row[0] for row in part]


@pytest.mark.parametrize(
    ("dataset", "ids_of"),
    [
        (PAIRS, firsts),
        (Subset(PAIRS, np.random.default_rng(0).permutation(90)), firsts),
        (ConcatDataset([Subset(PAIRS, range(40, 90)), Subset(PAIRS, range(40))]), firsts),
        (TensorDataset(IDS, torch.ones(90, 5), (IDS % 3).float()[:, None]), firsts),
        (TensorDataset(IDS, IDS, torch.ones(90), IDS % 3), firsts),
        (ConcatDataset([TensorDataset(*PAIRS[label::3]) for label in range(3)]), firsts),
        (([str(row) for row in range(90)], list("abc") * 30), lambda part: part[0]),
        ((sparse.coo_matrix(IDS[:, None].numpy()), IDS % 3), lambda part: part[0].toarray()[:, 0]),
        ([(row, "abc"[row % 3]) for row in range(90)], firsts),
        ([{"id": row, "labels": row % 3} for row in range(90)], lambda part: [row["id"] for row in part]),
        ((IDS.numpy(), IDS.numpy() % 3), lambda part: part[0]),
        (pd.DataFrame({"id": range(90), "label": list("abc") * 30}), lambda part: part["id"]),
    ],
)
def test_parts_are_disjoint_complete_and_skewed(become, dataset, ids_of):
    parts = []
    for index in range(3):
        become(index=index, alpha=1e-6)
        parts.append([int(row) for row in ids_of(p2pfl.partition(dataset))])
    assert sorted(np.concatenate(parts)) == list(range(90))
    assert len({row % 3 for row in parts[0]}) == 1
    assert partitioning.partitioned_examples() == 30


def test_the_centralized_copy_and_real_members_get_everything(become, monkeypatch):
    become("centralized")
    assert p2pfl.partition(PAIRS) is PAIRS
    monkeypatch.delenv(TRIAL)
    stream = iter(PAIRS)
    assert p2pfl.partition(stream) is stream


class Images(Dataset):
    classes = ("cat", "dog", "fox")
    transform = int

    def __init__(self):
        self.targets = (IDS % 3).tolist()

    def __len__(self):
        return 90

    def __getitem__(self, index):
        return self.transform(index), self.targets[index]


def test_a_script_uses_a_part_as_it_uses_the_whole_at_a_real_member(become):
    become()
    part = copy.deepcopy(p2pfl.partition(Images()))
    assert part.classes == Images.classes
    assert part.targets == [label for _, label in part]
    part.transform = str
    assert firsts(part) == [str(index) for index in part.indices]
    with pytest.raises(InvalidConfig, match="set it before"):
        part.targets = [0] * 30
    of_split = p2pfl.partition(Subset(PAIRS, range(30, 90)))
    assert of_split.dataset is PAIRS
    assert firsts(of_split) == of_split.indices


def test_a_wrapper_has_the_labels_of_its_readers_samples(become):
    become(alpha=1e-6)
    wrapper = Images()
    wrapper.reader = Images()
    wrapper.targets = wrapper.reader.targets = None
    wrapper.reader.samples = [(f"{row}.png", row % 3) for row in range(90)]
    assert len({row % 3 for row in p2pfl.partition(wrapper).indices}) == 1


@pytest.mark.parametrize("whole", [IDS, np.arange(91), list(range(92)), pd.Series(range(9)), "some text", Images()])
def test_blocks_are_consecutive_and_complete(become, whole):
    joined = []
    for index in range(3):
        become(index=index)
        block = p2pfl.partition(whole, shuffle=False)
        assert abs(len(block) - len(whole) / 3) < 1
        joined += list(block)
    assert joined == list(whole)


def test_a_block_is_a_view_and_conflicting_calls_are_refused(become):
    become()
    tokens = np.arange(90)
    assert p2pfl.partition(tokens, shuffle=False).base is tokens
    with pytest.raises(InvalidConfig, match="with and without shuffle=False"):
        p2pfl.partition(PAIRS)
    with pytest.raises(InvalidConfig, match="not enough"):
        p2pfl.partition([1, 2], shuffle=False)
    become(alpha=1)
    with pytest.raises(InvalidConfig, match="leave out labels= and --alpha"):
        p2pfl.partition(tokens, shuffle=False)


@pytest.mark.parametrize(
    ("datasets", "options", "is_sequence"),
    [
        ([IDS, IDS.clone()], {}, True),
        ([IDS.tolist()], {}, True),
        ([IDS, IDS % 3], {}, False),
        ([IDS, PAIRS], {}, False),
        ([PAIRS, IDS], {}, False),
        ([np.array(["a.png", "b.png", "c.png"])], {}, False),
        ([IDS], {"shuffle": True}, False),
        ([IDS], {"labels": IDS % 3}, False),
    ],
)
def test_only_a_lone_vector_counts_as_a_scrambled_sequence(become, datasets, options, is_sequence):
    role = become()
    for dataset in datasets:
        p2pfl.partition(dataset, **options)
    assert events(role, "scrambled")[-1]["is_sequence"] == is_sequence


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("mode", "given", "expected"),
    [("local-only", {}, (2, 3)), ("centralized", {}, (0, 1)), ("local-only", {"partition-id": 1}, (1, 3))],
)
def test_each_copy_of_a_flower_app_gets_its_partition(become, tmp_path, mode, given, expected):
    app = pytest.importorskip("flwr.clientapp").ClientApp()
    seen = set()

    @app.train()
    def train(message, context):
        seen.add((context.node_config["partition-id"], context.node_config["num-partitions"]))
        return message

    model = torch.nn.Linear(1, 1)
    found_trial(tmp_path, model)
    role = become(mode, index=2)
    p2pfl.join_flower(None, app, model, node_config=given)
    assert seen == {expected}
    assert events(role, "app_partitioned")[0]["by"] == ("script" if given else "trial")


def test_a_metric_that_is_no_number_is_named(become, tmp_path):
    model = {"w": np.ones(1, np.float32)}
    found_trial(tmp_path, model)
    become()
    joining = p2pfl.join(model=model, evaluate=lambda _: {"recall": torch.ones(3)})
    with joining as federation, pytest.raises(InvalidConfig, match="'recall' is no single number"):
        list(federation)


def test_inputs_and_targets_of_separate_calls_stay_paired(become):
    become()
    assert torch.equal(p2pfl.partition(IDS, labels=IDS % 3) % 3, p2pfl.partition(IDS % 3))


@pytest.mark.parametrize(
    ("dataset", "labels", "message"),
    [
        (TensorDataset(IDS, IDS / 7), None, "--alpha needs"),
        ([{"labels": [1] * size} for size in range(9)], None, "--alpha needs"),
        ([(f"question {row}", f"answer {row}") for row in range(9)], None, "--alpha needs"),
        (TensorDataset(IDS, torch.zeros(90)), None, "--alpha needs"),
        (TensorDataset(IDS, IDS % 7, IDS % 3), None, "--alpha needs"),
        (([1, 2, 3], [1, 2], [1]), None, "cannot split this tuple"),
        (DataLoader(PAIRS), None, "cannot split this DataLoader"),
        (PAIRS, [0, 1], "each of the 90 examples"),
        (PAIRS, "class", "no column 'class'"),
        ([(0, 0), (1, 1)], [0, 1], "not enough"),
    ],
)
def test_what_cannot_be_partitioned_is_refused(become, dataset, labels, message):
    become(alpha=0.5)
    with pytest.raises(InvalidConfig, match=message):
        p2pfl.partition(dataset, labels=labels)


def found_trial(folder, model):
    p2pfl.save_model(model, folder / START_FILE)
    create_peers(folder, 3, {"training": {"rounds": 2}}, seed=0)


@pytest.mark.parametrize(("mode", "expected"), [("local-only", [1, 3, 5]), ("centralized", [1, 7, 13])])
def test_baselines_start_alike_and_the_centralized_one_makes_all_steps(become, tmp_path, mode, expected):
    found_trial(tmp_path, {"w": np.ones(1, np.float32)})
    role = become(mode)
    model = {"w": np.zeros(1, np.float32)}
    loader = [1]
    with p2pfl.join("ignored", model, job="abcd", evaluate=dict, better={"w": "max"}) as federation:
        for _ in federation:
            for batch in federation.batches(loader):
                model["w"] += batch
        assert list(federation) == []
    assert [event["metrics"]["w"] for event in events(role, "evaluated")] == expected
    assert federation.output == role.output
    with pytest.raises(InvalidConfig, match="a second time"), p2pfl.join(model=model):
        pass


def test_a_weight_from_one_of_several_datasets_gets_a_warning(become, tmp_path):
    model = torch.nn.BatchNorm1d(2)
    p2pfl.save_model(model, tmp_path / START_FILE)
    create_peers(tmp_path, 3, {"averaging": {"weights": "samples", "samples_max": 200}}, seed=0)
    role = become("centralized")
    p2pfl.partition(IDS)
    p2pfl.partition(IDS[:60])
    with p2pfl.join(model=model) as federation, pytest.warns(UserWarning, match="only the largest, with 90"):
        next(iter(federation))
    checksums = events(role, "initialized")[0]["start"]["checksums"]
    assert checksums["weight"] == checksums["running_var"] != checksums["bias"]


def test_the_norm_of_an_update_leaves_out_statistics_and_tied_names(become, tmp_path):
    found_trial(tmp_path, torch.nn.BatchNorm1d(4))
    role = become()

    def filled(value):
        return dict.fromkeys(("weight", "bias", "running_var"), RawTensor.of(np.full(4, value, np.float32)))

    peer = BaselineLink(role, read_terms(tmp_path / "charter.toml"))
    peer.exchange = lambda *_: Train(0, filled(1))
    link = TrialLink(role, peer, tied=["bias"], own_buffers={})
    link.exchange(Hello(None, False, {}), print)
    link.exchange(TrainAnswer(None, filled(4)), print)
    assert events(role, "trained")[0]["norm"] == 6


def test_a_baseline_sees_which_buffers_stay_as_they_are(become, tmp_path):
    model = torch.nn.BatchNorm1d(2)
    model.register_buffer("mask", torch.ones(2, dtype=torch.bfloat16))
    model.register_buffer("late", torch.zeros(2))
    found_trial(tmp_path, model)
    role = become()
    with p2pfl.join(model=model) as federation:
        for round in federation:
            model(torch.arange(4.0).reshape(2, 2))
            model.weight.data += 1
            model.late += round
    assert events(role, "watched")[-1]["unchanged"] == ["mask"]


def test_a_trial_refuses_several_ranks(become, monkeypatch):
    become()
    monkeypatch.setattr("p2pfl.script.trial.link.has_several_ranks", lambda: True)
    with pytest.raises(InvalidConfig, match="one process"), p2pfl.join(model=torch.nn.Linear(1, 1)):
        pass


def test_outside_a_trial_arguments_win_over_the_environment(monkeypatch):
    with pytest.raises(InvalidConfig, match="p2pfl run SCRIPT"):
        folder_and_job(None, None)
    monkeypatch.setenv(FOLDER, "a")
    monkeypatch.setenv(JOB, "1234")
    assert folder_and_job(None, None) == folder_and_job("a", None) == (Path("a"), "1234")
    assert folder_and_job(None, "5678") == (Path("a"), "5678")
    assert folder_and_job("b", None) == (Path("b"), None)


def test_dir_lists_the_public_names():
    assert {"join", "partition", "Task"} <= set(dir(p2pfl))
    assert "import_module" not in dir(p2pfl)
