"""`p2pfl.relabel` with what scripts do to their datasets before and after it."""

import copy

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import TensorDataset

import p2pfl
from p2pfl.core.errors import InvalidConfig
from p2pfl.script.stops import ScriptStopped
from tests.script.inputs.processes import Folders

CLASSES = ["ant", "cat", "dog", "fox"]


def labeled(labels, /, **attributes):
    dataset = TensorDataset(torch.zeros(len(labels)), labels)
    vars(dataset).update(classes=["cat", "fox"], **attributes)
    return dataset


@pytest.mark.parametrize(
    ("renamed", "numbers"), [(["cat", "dog", "fox"], [1, 2, 3]), (["cat", "fox", "fox"], [1, 3, 3])]
)
def test_classes_that_a_script_has_renamed_or_merged_count_by_position(renamed, numbers):
    folders = Folders("cat", "Dog", "fox")
    folders.classes = renamed
    assert [label for _, label in p2pfl.relabel(folders, CLASSES)][::2] == numbers


def test_a_class_that_only_class_to_idx_has_is_not_lost_silently():
    folders = Folders("cat", "elk")
    folders.classes = ["cat"]
    with pytest.raises(ScriptStopped, match="'elk'"):
        p2pfl.relabel(folders, CLASSES)


@pytest.mark.parametrize("name", ["samples", "targets", "target_transform"])
def test_labels_cannot_be_replaced_afterwards(name):
    dataset = p2pfl.relabel(Folders("cat", "fox"), CLASSES)
    with pytest.raises(InvalidConfig, match=f"set {name} before"):
        setattr(dataset, name, dataset.samples[:1])


def test_a_new_transform_changes_neither_the_original_nor_a_copy():
    whole = Folders("cat")
    for_training = p2pfl.relabel(whole, CLASSES)
    for_testing = copy.copy(for_training)
    for_testing.transform = str.upper
    assert [each[0][0] for each in (whole, for_training, for_testing)] == ["cat", "cat", "CAT"]


@pytest.mark.parametrize("name", ["targets", "labels"])
@pytest.mark.parametrize("kind", [np.array, pd.Series])
def test_a_column_of_labels_gets_the_new_numbers(name, kind):
    dataset = p2pfl.relabel(labeled(torch.tensor([1, 0]), **{name: kind([1, 0])}), CLASSES)
    assert list(getattr(dataset, name)) == [3, 1]


def test_labels_that_are_names_stay():
    assert p2pfl.relabel(labeled(torch.tensor([1, 0]), labels=["fox", "cat"]), CLASSES).labels == ["fox", "cat"]


def test_a_float_label_stays_one():
    _, label = p2pfl.relabel(labeled(torch.tensor([1.0])), CLASSES)[0]
    assert (label.dtype, label.item()) == (torch.float32, 3)


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64, torch.bool])
def test_a_mark_for_each_class_is_not_taken_for_class_numbers(dtype):
    with pytest.raises(InvalidConfig, match="a 0 or 1 for each class"):
        p2pfl.relabel(labeled(torch.tensor([[0, 1]], dtype=dtype)), CLASSES)[0]


def test_a_mask_gets_the_new_numbers():
    masks = torch.tensor([[[0, 1], [1, 1]]])
    assert p2pfl.relabel(labeled(masks), CLASSES)[0][1].tolist() == [[1, 3], [3, 3]]
