"""What all members of a vertical job agree on, and what each chooses for itself. Loads no arrays or tables.

In a vertical job, members have different columns about the same people, whom they match by *ids*. The *label holder*
has the target and proposes the job; each other member is a *partner*.
"""

import re
from collections.abc import Collection
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings, WrongSetting
from p2pfl.vertical.id_hashes import HASHES
from p2pfl.vertical.term_types import (
    LISTED,
    SPLIT_AT_COMMAS,
    ClassName,
    ColumnsByPartner,
    Text,
    TimeSplit,
    parsed_time_split,
)

MAX_MEMBERS = 8
"""The most members of a job. The label holder's work and memory for matching ids grow with each partner."""
MIN_COUNTED_IDS = 10
"""The fewest ids with which a label holder may count the common people. It could still pad its list with false ids."""
MAX_IDS = 20_000_000
"""The most ids of a member. A million take about 400 MB."""
USUAL_STEPS = 4
"""How many scores of one person a partner gives a label holder, over all their jobs, without further consent.
Each is a linear equation about that person's inputs, and as many as there are inputs would reveal them all."""
MAX_OPEN_CUTS = 15
"""The most thresholds on a partner's numeric column, in trees whose leaves it lets the label holder see. Scoring then
reveals at most in which of 16 ranges a person's value lies."""
MIN_CLASS_PEOPLE = 50
"""The fewest common people in each class of the target for the action `value`, which rates the partners' columns.
If a class had one person, the ratings would reveal that person's data."""
Action = Literal["count", "match", "value", "train", "transfer"]
Keep = Literal["spaces", "case", "zeros"]
_ID_RULE = re.compile(rf"(?:([1-8]):)?(\+[1-9][0-9]{{0,2}}|date|{'|'.join(HASHES)})")
"""The number of a column of the id, and the rule for it; see `rows/id_rules.py`."""


class VerticalTerms(Settings):
    """The terms of a job on different columns. A key that does not apply to the job must have its default.

    Attributes:
        action: `count` the common people, `match` them, `value` the partners' columns, `train` a joint model, or
            `transfer` one to each partner.
        holder: the label holder, which proposes the job.
        most_ids: partners refuse more ids from the label holder, so that it cannot list all telephone numbers.
        tags: how ids are matched: on the `curve`, or by oblivious `transfers`, which are faster for large tables,
            but under which a label holder that cheats is not bound by `most_ids`, so each partner must consent. None
            is the curve.
        id_parts: the columns that make up an id.
        person: the numbers of those of them that name a person, from 1; None if each id is a person of its own.
        keep: what the cleaning of ids leaves alone: inner spaces, letter case, leading zeros.
        id_rules: how members bring their ids into one notation: `md5`, `sha256`, `sm3`, a country code such as `+86`,
            or `date`. A rule is for the first column of the id; `2:date` is for the second.
        target: the label holder's column that the model predicts: two classes, or a number.
        positive: the class whose probability is predicted; None for the later one, such as `yes` or `1`.
        weights: the label holder's column of sample weights.
        partner_columns: for some partners, the only columns that they bring, as the label holder has picked them.
        model: the kind of joint model.
        scheme: the homomorphic encryption.
        key_bits: of Paillier's modulus.
        steps: of a scorecard or regression. In each, a partner shows the label holder one score for each person.
        monotone: the points of each number of a scorecard only rise, or only fall. That takes one of the `steps`.
        points: a scorecard's base score; None for 600.
        odds: the odds against the predicted class at that score; None for 50.
        pdo: the points that double these odds; None for 20.
        partner_reasons: asks partners to name their strongest columns with each score. Each may decline.
        trees: the most joint trees, and the most of the label holder's own that they continue. Training stops when the
            held-out loss no longer falls.
        depth: of a tree.
        rate: the learning rate of trees.
        needs_p2pfl_0_3: set in each proposal of trees. Release 0.2 grew them in a way that showed far more. It refuses
            a key that it does not know, and prints its name.
        held_out: the share of people on whom models are measured, and not trained.
        held_out_from: `COLUMN=DATE`, to train on the label holder's earlier rows and measure on the others. Then
            `held_out` applies only to people who have both.
        seed: chooses these people. With the same seed, a person is held out in every job.
        waive_label_limits: the label holder lets partners get so many sums that they may compute its labels.
        lookups: how many people the label holder may score in a day.
        patience: seconds for which members wait for one that is away.
    """

    action: Action
    holder: Text
    most_ids: Annotated[int, Field(ge=1, le=MAX_IDS)]
    tags: Literal["curve", "transfers"] | None = None
    id_parts: Annotated[int, Field(ge=1, le=8)] = 1
    person: Annotated[tuple[int, ...], Field(min_length=1, max_length=8), LISTED] | None = None
    keep: Annotated[tuple[Keep, ...], Field(max_length=3), LISTED] = ()
    id_rules: Annotated[tuple[Text, ...], Field(min_length=1, max_length=16), LISTED] | None = None
    target: Text | None = None
    positive: ClassName | None = None
    weights: Text | None = None
    partner_columns: ColumnsByPartner | None = None
    model: Literal["scorecard", "regression", "trees"] = "scorecard"
    scheme: Literal["ring-lwe", "paillier"] = "ring-lwe"
    key_bits: Literal[2048, 3072] = 3072
    steps: Annotated[int, Field(ge=1, le=32)] = USUAL_STEPS
    monotone: bool | None = None
    points: Annotated[int, Field(ge=0, le=100_000)] | None = None
    odds: Annotated[float, Field(ge=1e-6, le=1e6)] | None = None
    pdo: Annotated[float, Field(gt=0, le=10_000)] | None = None
    partner_reasons: bool | None = None
    trees: Annotated[int, Field(ge=1, le=1000)] = 100
    depth: Annotated[int, Field(ge=1, le=6)] = 4
    rate: Annotated[float, Field(gt=0, le=1)] = 0.1
    needs_p2pfl_0_3: Literal[True] | None = None
    held_out: Annotated[float, Field(ge=0.1, le=0.5)] = 0.2
    held_out_from: Text | None = None
    seed: Annotated[int, Field(ge=0, lt=2**63)] = 0
    waive_label_limits: bool = False
    lookups: Annotated[int, Field(ge=0, le=MAX_IDS)] = 100_000
    patience: Annotated[float, Field(ge=1, le=86_400)] = 600.0

    @property
    def has_target(self) -> bool:
        """Whether the job has a target, so that members read more than their ids."""
        return self.action in ("value", "train", "transfer")

    @property
    def aim(self) -> str:
        """What a job with a target makes, as the subject of a sentence."""
        return "an information value" if self.action == "value" else "a model"

    @property
    def has_trees(self) -> bool:
        """Whether the job trains trees."""
        return self.action == "train" and self.model == "trees"

    @property
    def has_trees_of_0_2(self) -> bool:
        """Whether release 0.2 has proposed trees, which it grew without shares. They still score, but never start."""
        return self.has_trees and not self.needs_p2pfl_0_3

    @property
    def has_transfer_tags(self) -> bool:
        """Whether ids are matched by oblivious transfers, and not on the curve."""
        return self.tags == "transfers"

    @property
    def gradient_steps(self) -> int:
        """The `steps` in which partners get a gradient. With monotone bins, a partner's final score takes the last."""
        return self.steps - 1 if self.monotone else self.steps

    @property
    def time_split(self) -> TimeSplit | None:
        """What `held_out_from` says."""
        return None if self.held_out_from is None else parsed_time_split(self.held_out_from)

    def trees_of_a_turn(self, partners: int) -> int:
        """Return each partner's equal part of the joint trees, and at least 1."""
        return max(self.trees // partners, 1)

    def verify_partners(self, members: Collection[str]) -> None:
        """Raise `InvalidConfig` if `partner_columns` names somebody who is no partner among these members."""
        partners = sorted(set(members) - {self.holder})
        for name in self.partner_columns or ():
            if name not in partners:
                raise InvalidConfig(
                    f"--partner-columns {name}: is no partner; name one of {', '.join(partners)}",
                    settings=("partner_columns",),
                )

    def rules_by_id_part(self) -> list[list[str]]:
        """Return the `id_rules` of each column of the id, without their numbers."""
        by_part: list[list[str]] = [[] for _ in range(self.id_parts)]
        for text in self.id_rules or ():
            written = _ID_RULE.fullmatch(text)
            if written is None:
                raise ValueError(
                    f"--id-rule {text}: write {', '.join(HASHES)}, a country code such as +86, or date; for the "
                    "second column of an id, 2:date"
                )
            number = int(written[1] or 1)
            if number > self.id_parts:
                raise ValueError(
                    f"--id-rule {text}: the id has no column {number}; repeat --id for each of its columns"
                )
            by_part[number - 1].append(written[2])
        return by_part

    @model_validator(mode="after")
    def _check_id_rules(self) -> Self:
        for rules in self.rules_by_id_part():
            hashes = [rule for rule in rules if rule in HASHES]
            is_hashed_telephone = len(rules) == 2 and len(hashes) == 1 and "date" not in rules
            if len(rules) > 1 and not is_hashed_telephone:
                raise ValueError(
                    f"--id-rule {' and '.join(rules)}: a column takes one rule, or a country code and a hash; for the "
                    "second column of an id, write 2:RULE"
                )
        return self

    @model_validator(mode="after")
    def _check_columns(self) -> Self:
        """Refuse a person that is no part of the id, a date that cannot be read, and a column in two roles."""
        if self.person is not None:
            is_in_id = all(1 <= number <= self.id_parts for number in self.person)
            if self.id_parts == 1 or not is_in_id:
                raise WrongSetting(
                    "person must have numbers of the columns of an id that has several; use --person", "person"
                )
        try:
            split = self.time_split
        except ValueError as error:
            raise WrongSetting(f"held_out_from: {error}", "held_out_from", brief=str(error)) from None
        roles = [self.target, self.weights, None if split is None else split.column]
        names = [name.casefold() for name in roles if name is not None]
        if len(set(names)) < len(names):
            raise WrongSetting(
                "the target, the weights and the date of held_out_from must be different columns",
                "weights",
                "held_out_from",
                brief="this column has another role already; choose another",
            )
        return self

    @model_validator(mode="after")
    def _check_keys(self) -> Self:
        """Refuse keys that would have no effect, so that nobody approves a setting that does nothing."""
        trains = self.action == "train"
        has_linear_model = self.action in ("train", "transfer") and not self.has_trees
        if self.has_target and self.target is None:
            raise WrongSetting(f"{self.aim} needs a target; name its column with --target", "target")
        if self.has_trees and self.scheme == "paillier":
            raise ValueError("with Paillier's scheme each tree would take hours; use a scorecard, or ring-lwe")
        if self.action == "count" and self.has_transfer_tags:
            raise WrongSetting("tags from transfers would show which ids are counted; leave --tags out", "tags")
        if self.monotone and self.steps < 2:
            raise WrongSetting("monotone bins take one of the steps; give --steps 2 or more", "steps")
        for keys, applies, where in (
            (["target", "positive", "person", "partner_columns"], self.has_target, "train, transfer and value"),
            (["weights"], trains or self.action == "value", "train and value"),
            (["model", "held_out", "held_out_from", "seed", "lookups"], trains, "train"),
            (["scheme", "waive_label_limits"], has_linear_model, "a scorecard, a regression and transfer"),
            (["key_bits"], self.scheme == "paillier", "the scheme paillier"),
            (["steps", "partner_reasons"], trains and has_linear_model, "a scorecard and a regression"),
            (["monotone", "points", "odds", "pdo"], trains and self.model == "scorecard", "a scorecard"),
            (["trees", "depth", "rate", "needs_p2pfl_0_3"], self.has_trees, "the model trees"),
        ):
            for key in keys:
                if not applies and getattr(self, key) != type(self).model_fields[key].default:
                    brief = "does not apply to what this job does; leave it empty"
                    raise WrongSetting(f"{key} applies only to {where}; leave it out", key, brief=brief)
        return self


class VerticalCharter(BaseCharter):
    """The charter of a vertical job."""

    vertical: VerticalTerms

    @model_validator(mode="after")
    def _check_roles(self) -> Self:
        if not 2 <= len(self.members) <= MAX_MEMBERS:
            raise WrongSetting(f"a vertical job has 2 to {MAX_MEMBERS} members; choose them with --member", "members")
        if self.vertical.holder not in self.names():
            raise ValueError("the label holder is not a member of the job")
        return self


class Choices(Settings):
    """What a member gives when it proposes or approves. It stays with that member.

    Attributes:
        id: its column of ids, or the columns that make one up, in the same order as at the other members.
        person: those of them that name a person. Only the label holder gives this, when it proposes.
        consent: to open leaves of `trees`, to `more-steps` than `USUAL_STEPS`, to naming its columns in `reasons`, or
            to matching ids by `transfers`.
        columns: those that the model may use; by default all usable ones. One text may list several with commas.
        not_monotone: its numbers whose points may rise and fall although the scorecard is monotone.
    """

    id: Annotated[tuple[Text, ...], Field(max_length=8), LISTED] = ()
    person: Annotated[tuple[Text, ...], Field(max_length=8), LISTED] = ()
    consent: Annotated[tuple[Literal["trees", "more-steps", "reasons", "transfers"], ...], LISTED] = ()
    columns: Annotated[tuple[Text, ...], SPLIT_AT_COMMAS] = ()
    not_monotone: Annotated[tuple[Text, ...], SPLIT_AT_COMMAS] = ()


def with_picked_columns(choices: Choices, terms: VerticalTerms, member: str) -> Choices:
    """Return a member's choices with the columns that the label holder has picked of it. It may bring fewer.

    Raises:
        InvalidConfig: the member chooses a column that was not picked.
    """
    picked = (terms.partner_columns or {}).get(member)
    if picked is None:
        return choices
    for name in choices.columns:
        if name not in picked:
            raise InvalidConfig(
                f"columns: {terms.holder} has not picked {name!r}; leave it out, or ask for a new job",
                settings=("columns",),
            )
    return choices.model_copy(update={"columns": choices.columns or tuple(dict.fromkeys(picked))})


def too_few_ids(terms: VerticalTerms, holder_ids: int) -> str:
    """Return why a job cannot run with so few ids of its label holder; empty if it can."""
    if terms.action != "count" or holder_ids >= MIN_COUNTED_IDS:
        return ""
    return (
        f"a count needs at least {MIN_COUNTED_IDS} ids, or it would show single people, and {terms.holder} has "
        f"{holder_ids}; it must bring more, or propose a match"
    )
