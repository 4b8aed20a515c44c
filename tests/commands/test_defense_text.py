"""What commands say about a charter's defense against false updates, and which charters are refused."""

import pytest
from pydantic import ValidationError

from p2pfl.commands.text.charter import describe_charter
from p2pfl.commands.text.charter_training import describe_defense
from p2pfl.core.charter import Charter
from p2pfl.core.settings import merged
from p2pfl.core.terms import AveragingTerms, TrainingTerms
from p2pfl.gossip.group.feasibility import averaging_faults, length_faults
from tests.pump import charter_for


def charter(members: int, **averaging: object) -> Charter:
    made = charter_for(members, 100_000, topology="groups")
    return made.model_copy(update={"averaging": AveragingTerms(defense="group-median", **averaging)})  # type: ignore[arg-type]


def test_a_charter_says_what_its_median_tolerates_reveals_and_costs() -> None:
    lines = list(describe_defense(charter(40)))
    assert lines[0].startswith("median over 5 groups: malicious members in up to 2 of them")
    assert lines[0].endswith("it needs 3 groups")
    assert "announces to all members, in each round: its average, who is in it" in lines[1]
    assert lines[2].startswith("each peer receives 1.6 MB more per round")
    assert all(f"defense   {line}" in list(describe_charter(charter(40))) for line in lines)


def test_without_the_key_the_risk_is_named_and_the_hash_is_as_before() -> None:
    plain = charter_for(40, 100_000, topology="groups")
    assert ["can poison the model" in line for line in describe_defense(plain)] == [True]
    assert "defense" not in plain.terms()["averaging"]


@pytest.mark.parametrize(
    ("members", "averaging", "reason"),
    [
        (39, {}, "which needs 5 groups, but 39 members are only 4"),
        (300, {}, "for up to 32 groups, but there are 37"),
        (40, {"colluders": 3}, "a median over 5 groups tolerates at most 2"),
        (20, {"group_size": 4, "regroup": "never"}, ""),
        (40, {"masks": "off"}, ""),
    ],
)
def test_which_federations_can_take_a_median(members: int, averaging: dict[str, object], reason: str) -> None:
    faults = averaging_faults(members, charter(3, **averaging).averaging)
    assert (reason in faults[0]) if reason else faults == []


@pytest.mark.parametrize("other", [{"topology": "ring"}, {"bits": 16}])
def test_a_median_needs_groups_and_whole_models(other: dict[str, object]) -> None:
    with pytest.raises(ValidationError, match="defense does not work"):
        Charter(**charter(40, **other).model_dump())


def test_corrections_that_must_sum_to_zero_are_refused() -> None:
    known = charter(40)
    values = known.model_dump() | {"training": known.training.model_dump() | {"algorithm": "k-gt"}}
    with pytest.raises(ValidationError, match=r"averaging\.defense does not work with training\.algorithm = k-gt"):
        Charter(**values)


def measured(members: int = 8, parameters: int = 1_000_000, **training: object) -> Charter:
    made = charter_for(members, parameters, topology="groups")
    terms = TrainingTerms(**({"clip_norm": 0.5} | training))  # type: ignore[arg-type]
    averaging = AveragingTerms(defense="norm-check", protection=4)
    return made.model_copy(update={"averaging": averaging, "training": terms})


def test_a_charter_says_what_its_norm_check_guarantees_and_reveals() -> None:
    lines = list(describe_defense(measured()))
    assert lines[0].startswith(
        "norm check: a malicious member moves an average by about 0.219 at most, and an honest member by 0.0625"
    )
    assert lines[1].endswith("with a cosine of 0.12")
    assert length_faults(measured()) == []


@pytest.mark.parametrize(
    ("charter", "reason"),
    [
        (measured(4), "needs one group of 5 members or more, and there are 4"),
        (measured(16), "needs one group of 5 members or more, and there are 16"),
        (measured(clip_norm=0.0), "needs training.clip_norm between 0 and 4"),
        (measured(parameters=5000), "a cosine of 1.00 to it after 60 rounds"),
    ],
)
def test_which_federations_can_prove_the_length_of_updates(charter: Charter, reason: str) -> None:
    assert reason in length_faults(charter)[0]


@pytest.mark.parametrize("other", [{"masks": "off"}, {"colluders": 2}, {"audit": "off"}])
def test_a_norm_check_needs_checked_masks_and_looks_for_one_liar(other: dict[str, object]) -> None:
    with pytest.raises(ValidationError, match="defense = norm-check does not work"):
        Charter(**merged(measured().model_dump(), {"averaging": other}))
