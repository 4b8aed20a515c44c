"""The values that a model gives by itself, beside those of `same=`: labels, added tokens and the adapters' scaling.

`p2pfl.script.model.description` reads them. Labels and tokens are each compared twice. Other names may mean the same,
and only cause a warning. The order is compared under a key that contains the names' digest, and so only among members
with the same names.
"""

from collections.abc import Mapping
from typing import NamedTuple

from p2pfl.core.charter import Charter


class Names(NamedTuple):
    """The keys of numbered names: for the names with their numbers, and for the names alone."""

    order: str
    content: str
    subject: str


class Described(NamedTuple):
    """One value to compare.

    Attributes:
        key: what is hashed as its key.
        digest: that of its value.
        difference: says that it differs; the members follow.
        advice: what to do then.
        ends_script: whether a member that is outvoted has to correct its script.
    """

    key: tuple[str, ...]
    digest: str
    difference: str
    advice: str
    ends_script: bool = True


LABELS = Names("labels", "label_names", "the labels in the model's config.id2label")
TOKENS = Names("tokens", "token_names", "the tokenizer's added tokens")
SCALING = "scaling"
MAX_DESCRIBED = 16
"""There are five keys. A newer script may give more, which are ignored."""


def described_in(digests: Mapping[str, str]) -> list[Described]:
    """Return the values in a script's `Hello.described`."""
    values = []
    for names in (LABELS, TOKENS):
        if names.order in digests and names.content in digests:
            content = digests[names.content]
            values += [
                Described(
                    ("model", names.order, content),
                    digests[names.order],
                    f"{names.subject} have another order than at",
                    "take them from one written list at all members",
                ),
                Described(
                    ("model", names.content, ""),
                    content,
                    f"{names.subject} have other names than at",
                    "check that each number means the same at all members",
                    ends_script=False,
                ),
            ]
    if SCALING in digests:
        difference = "the adapters have another scaling than at"
        values.append(
            Described(("model", SCALING, ""), digests[SCALING], difference, "agree on lora_alpha and use_rslora")
        )
    return values


def sendable(digests: Mapping[str, str], charter: Charter) -> Mapping[str, str]:
    """Return the digests that a job may compare. Names and their order may come from single rows, which DP protects."""
    if charter.privacy is None:
        return digests
    return {key: digest for key, digest in digests.items() if key == SCALING}


def change_between(first: Mapping[str, str], later: Mapping[str, str]) -> str | None:
    """Return why a later script cannot go on with the training of the first; None if it can."""
    before = {each.key: each.digest for each in described_in(first)}
    for each in described_in(later):
        if each.ends_script and before.get(each.key, each.digest) != each.digest:
            return f"{each.difference} the start of this training; give what the first script gave"
    return None
