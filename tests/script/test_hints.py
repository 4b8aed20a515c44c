"""A script stops, before it sends anything, if its names or its first update do not fit the job's hints."""

import warnings

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.compose import make_column_transformer
from sklearn.preprocessing import OrdinalEncoder
from torch import nn
from torch.utils.data import DataLoader, Dataset, Subset

import p2pfl
from p2pfl.core.terms.hints import HintTerms, TrialUpdate
from p2pfl.script import joined
from p2pfl.script.frameworks import weights_of
from p2pfl.script.hints.names import digests_for_job, names_in
from p2pfl.script.model.sizes import sizes_of
from p2pfl.script.stops import ScriptStopped
from p2pfl.script.variables import walk
from p2pfl.script.warning import ScriptWarning
from tests.script.small_loop import own_folder  # noqa: F401 - a fixture
from tests.script.stand_in import StandIn

CLASSES = ["crack", "dent", "good"]
OTHER_CLASSES = ["crack", "good", "rust"]
COLUMNS = ["age", "sugar", "iron", "pressure"]
WORDS = [f"w{number}" for number in range(30)]
PERSONAL = {"algorithm": "partial-sharing", "options": {"personal": ["user"]}}


class Folders(Dataset):
    def __init__(self, classes):
        self.classes = classes
        self.class_to_idx = numbered(classes)

    def __len__(self):
        return 1


def numbered(names):
    return {name: number for number, name in enumerate(names)}


def frame(columns):
    return pd.DataFrame(np.zeros((2, len(columns))), columns=columns)


def classifier():
    return nn.Sequential(nn.Linear(len(COLUMNS), 8), nn.Linear(8, len(CLASSES)))


def factors():
    return nn.ModuleDict({"user": nn.Embedding(100, 2), "item": nn.Embedding(40, 2)})


def text_model():
    return nn.Sequential(nn.EmbeddingBag(len(WORDS) + 1, 4), nn.Linear(4, 2))


def digests_of(model, pooled=(), personal=(), **variables):
    """Return what a trial takes from a script with these variables."""
    sizes = sizes_of(weights_of(model, []), personal)
    return digests_for_job(names_in(list(walk([variables])), sizes, pooled))


def join_with(model, digests, variables, same=None, **training):
    """Join as a script does that has these variables, and return its warnings."""
    with (
        warnings.catch_warnings(record=True) as caught,
        StandIn(model, 1).as_peer(hints=HintTerms(names=digests), **training),
    ):
        warnings.simplefilter("always")
        script = {**variables, "join": lambda: p2pfl.join("bank", model, same=same).close()}
        exec(compile("join()", "train.py", "exec"), script)  # noqa: S102 - a frame with these globals
    return [str(each.message) for each in caught]


@pytest.mark.parametrize(
    ("model", "name", "first", "other", "remedy"),
    [
        (classifier, "train", lambda: Folders(CLASSES), lambda: Folders(OTHER_CLASSES), "p2pfl.relabel"),
        (
            classifier,
            "loader",
            lambda: DataLoader(Subset(Folders(CLASSES), [0])),
            lambda: DataLoader(Subset(Folders(CLASSES[:2]), [0])),
            r"p2pfl.union\(loader.dataset.dataset.classes\)",
        ),
        (classifier, "names", CLASSES.copy, lambda: CLASSES[::-1], "p2pfl.union"),
        (classifier, "names", lambda: np.array(CLASSES), lambda: np.array(CLASSES[:2]), "p2pfl.union"),
        (classifier, "label_ids", lambda: numbered(CLASSES), lambda: numbered(OTHER_CLASSES), "p2pfl.union"),
        (classifier, "table", lambda: frame([*COLUMNS, "ill"]), lambda: frame(["ill", *COLUMNS[::-1]]), "written list"),
        (text_model, "vocab", lambda: numbered(WORDS), lambda: numbered(WORDS[::-1]), "crc32"),
        (text_model, "vocab", lambda: numbered(WORDS), lambda: numbered(WORDS[:9]), "differs"),
        (factors, "user_rows", lambda: numbered(WORDS), lambda: numbered(WORDS[1:]), r'personal=\["user"\]'),
        (factors, "user2idx", lambda: numbered(range(50, 99)), lambda: numbered(range(60, 99)), "personal"),
        (factors, "item_rows", lambda: numbered(WORDS), lambda: numbered(WORDS[1:]), "layer item.*p2pfl.union"),
    ],
)
def test_other_names_stop_a_script_with_their_remedy(model, name, first, other, remedy):
    digests = digests_of(model(), **{name: first()})
    assert join_with(model(), digests, {name: first()}) == []
    with pytest.raises(ScriptStopped, match=rf"{name}.*{remedy}.*--allow other-names"):
        join_with(model(), digests, {name: other()})


@pytest.mark.parametrize(
    "variables",
    [
        {"files": ["a/train.csv", "a/val.csv", "a/test.csv"]},
        {"texts": [["three", "short", "words"]]},
        {"labels": ["good", "good", "dent"]},
        {"counts": {word: 100 + number for number, word in enumerate(WORDS)}},
        {"place_of_row": numbered(range(500, 525))},
        {"images": Folders(["all"])},
    ],
)
def test_other_variables_get_no_digest(variables):
    model = nn.Sequential(nn.Embedding(1000, 4), nn.Linear(4, 3))
    assert digests_of(model, **variables) == {}


def test_a_variable_that_a_member_lacks_is_not_compared():
    assert join_with(classifier(), digests_of(classifier(), names=CLASSES), {"own": OTHER_CLASSES}) == []


def test_the_users_of_a_personal_layer_are_neither_taken_nor_compared():
    assert digests_of(factors(), personal=["user.weight"], rows=numbered(WORDS)) == {}
    digests = digests_of(factors(), users=numbered(WORDS))
    assert list(digests) == ["users"]
    assert join_with(factors(), digests, {"users": numbered(WORDS[1:])}, **PERSONAL) == []


def test_what_went_into_a_union_or_came_from_it_is_not_compared(monkeypatch):
    union = sorted({*CLASSES, *OTHER_CLASSES})
    variables = {"own": OTHER_CLASSES, "index": numbered(union), "raw": Folders(OTHER_CLASSES)}
    variables["train"] = p2pfl.relabel(variables["raw"], union)
    assert digests_of(classifier(), pooled=[union], **variables) == {}
    monkeypatch.setattr(joined, "fitted_for", lambda _: [union])
    assert join_with(classifier(), digests_of(classifier(), raw=Folders(CLASSES)), variables) == []


def test_the_categories_of_a_pooled_encoder_are_not_compared():
    encoder = make_column_transformer((OrdinalEncoder(), ["code"])).fit(pd.DataFrame({"code": WORDS}))
    assert digests_of(text_model(), pooled=[encoder], rows=numbered(WORDS)) == {}


def test_a_dataset_that_is_relabeled_to_a_written_list_is_compared_by_that():
    raw = Folders(CLASSES[:2])
    assert list(digests_of(classifier(), raw=raw, train=p2pfl.relabel(raw, CLASSES))) == ["train.classes"]


def test_a_dataset_that_was_not_relabeled_is_still_compared():
    assert list(digests_of(classifier(), pooled=[[*CLASSES, "rust"]], train=Folders(CLASSES))) == ["train.classes"]


class Wrapper(Dataset):
    def __init__(self, inner):
        self.inner = inner
        self.classes = inner.classes


@pytest.mark.parametrize(
    "variables",
    [
        lambda: {"forgotten": Folders(CLASSES[1:])},
        lambda: {"forgotten": DataLoader(Subset(Folders(CLASSES[::-1]), [0]))},
        lambda: {"train": p2pfl.relabel(Folders(CLASSES[1:]), CLASSES), "forgotten": Folders(CLASSES[1:])},
    ],
)
def test_a_dataset_that_is_not_numbered_like_the_union_stops_without_any_digest(monkeypatch, variables):
    monkeypatch.setattr(joined, "fitted_for", lambda _: [CLASSES])
    with pytest.raises(ScriptStopped, match=r"dataset forgotten.*p2pfl\.relabel.*--allow other-names"):
        join_with(classifier(), {}, variables())


def test_datasets_whose_labels_are_right_go_on(monkeypatch):
    monkeypatch.setattr(joined, "fitted_for", lambda _: [CLASSES])
    raw, translated = Wrapper(Folders(CLASSES[1:])), Folders(CLASSES[1:])
    translated.target_transform = lambda label: label + 1
    datasets = [raw, p2pfl.relabel(raw, CLASSES), translated, Folders(CLASSES[:2]), Folders(["none", *CLASSES])]
    assert join_with(classifier(), {}, {"datasets": datasets}) == []


@pytest.mark.parametrize("selection", [COLUMNS, frame(COLUMNS)])
def test_a_frames_order_is_excused_if_the_script_selects_by_names_in_one_order(selection):
    digests = digests_of(classifier(), table=frame([*COLUMNS, "ill"]), inputs=selection)
    assert join_with(classifier(), digests, {"table": frame(["ill", *COLUMNS[::-1]]), "inputs": selection}) == []


@pytest.mark.parametrize("selection", [COLUMNS.copy, lambda: frame(COLUMNS)])
def test_an_equal_frame_does_not_excuse_a_selection_in_another_order(selection):
    table = frame([*COLUMNS, "ill"])
    digests = digests_of(classifier(), table=table, inputs=selection())
    other = frame(COLUMNS[::-1]) if isinstance(selection(), pd.DataFrame) else COLUMNS[::-1]
    with pytest.raises(ScriptStopped, match="inputs"):
        join_with(classifier(), digests, {"table": table, "inputs": other})


def test_allow_and_an_empty_same_lift_the_digests_but_other_values_in_same_do_not():
    digests = digests_of(classifier(), names=CLASSES)
    assert join_with(classifier(), digests, {"names": OTHER_CLASSES}, same={}) == []
    with pytest.raises(ScriptStopped):
        join_with(classifier(), digests, {"names": OTHER_CLASSES}, same={"size": 224})
    p2pfl.allow("other-names")
    (warning,) = join_with(classifier(), digests, {"names": OTHER_CLASSES})
    assert "names (crack, good, rust) differs from the job's" in warning


TRIAL = HintTerms(updates=(TrialUpdate(length=1, steps=4),))


def train(peer, model, lengths, steps=4, hints=TRIAL, **training):
    """Move the model's first parameter so far in each round, in so many steps."""
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    moved = next(model.parameters())
    with peer.as_peer(hints=hints, **training), p2pfl.join("bank", model, keep=[optimizer]) as federation:
        for round in federation:
            for _ in range(steps):
                moved.grad = torch.full_like(moved, lengths[round] / steps / moved.numel() ** 0.5)
                optimizer.step()
                optimizer.zero_grad()


@pytest.mark.parametrize(("steps", "honest", "mistaken"), [(4, 15, 17), (64, 60, 70), (512, 250, 260), (1, 7, 9)])
def test_a_first_update_beyond_the_limit_for_its_steps_is_not_sent(steps, honest, mistaken):
    model = nn.Linear(2, 1)
    peer = StandIn(model, 1)
    with pytest.raises(
        ScriptStopped, match=f"length {mistaken} after {steps} step.*learning rate.*--allow long-update"
    ):
        train(peer, model, [mistaken], steps)
    assert peer.answers == []
    train(peer, model, [honest], steps)
    assert len(peer.answers) == 1


def test_a_later_update_is_sent_but_the_first_after_a_restart_is_judged():
    model = nn.Linear(2, 1)
    peer = StandIn(model, 2)
    train(peer, model, [1, 100])
    assert len(peer.answers) == 2
    peer.numbers = [1]
    with pytest.raises(ScriptStopped, match="round 2"):
        train(peer, model, [1, 100])


def test_a_personal_layer_does_not_count():
    model = factors()
    peer = StandIn(model, 1)
    train(peer, model, [100], **PERSONAL)
    assert len(peer.answers) == 1


def test_unknown_steps_only_warn():
    model = nn.Linear(2, 1)
    with pytest.warns(ScriptWarning, match="unless this member makes far more steps"):
        train(StandIn(model, 1), model, [100], hints=HintTerms(updates=(TrialUpdate(length=1),)))


def test_the_length_of_a_trial_with_other_parameters_does_not_apply():
    model = nn.Linear(2, 1)
    peer = StandIn(model, 1)
    train(peer, model, [100], hints=HintTerms(updates=(TrialUpdate(length=1, steps=4, parameters={"lr": 0.1}),)))
    assert len(peer.answers) == 1
