"""Decides between a value's code and its label, in files of SPSS and Stata.

A label belongs to one value, and other values of the column may have none. So the table holds the codes, and what the
terms ask for decides: a category takes the labels, and a number the codes.
"""

from collections.abc import Collection, Mapping

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.cells.numerals import NO, YES, is_number
from p2pfl.tables.matching import folded
from p2pfl.tables.missing import ALL_MISSING

Labels = Mapping[str, str]
"""The label of each code that has one."""
MAX_UNLABELLED = 10
"""The most codes without a label that a category may have, unless over half of its codes have one. A guess."""
MIN_LABELLED = 0.8
"""The share of rows with a label that makes a category of a column with few codes. A guess."""


def category_labels(labels: Labels, values: Collection[str]) -> Labels:
    """Return the labels for a category with these values. A code stays if only the code is among them."""
    known = set(map(folded, values))
    return {code: label for code, label in labels.items() if folded(label) in known or folded(code) not in known}


def number_labels(labels: Labels, span: tuple[float, float] | None) -> Labels:
    """Return what stands for codes in a column of numbers: labels that are numbers, or yes and no of a flag."""
    answers = {code: str(int(label.lower() in YES)) for code, label in labels.items() if label.lower() in YES | NO}
    if answers and span == (0, 1):
        return {**labels, **answers}
    meant = [label for label in labels.values() if label not in ALL_MISSING]
    return labels if meant and all(map(is_number, meant)) else {}


def is_category(labels: Labels, codes: Collection[str], rows: NDArray[np.int64]) -> bool:
    """Return whether a draft takes a column for a category, from its different codes and the rows of each.

    An age whose 99 is labelled "unknown" is none, and neither is a scale with labels at its ends.
    """
    has_label = np.array([code in labels for code in codes], np.bool_)
    if 2 * has_label.sum() > len(has_label):
        return True
    is_mostly_labelled = rows[has_label].sum() >= MIN_LABELLED * rows.sum()
    return bool(has_label.any() and (~has_label).sum() <= MAX_UNLABELLED and is_mostly_labelled)
