"""The table of settings that do not work together."""

import re

import pytest

from p2pfl.core.charter import Charter
from p2pfl.core.conflicts import CONFLICTS, Refused
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import merged, settings_from, validate
from p2pfl.core.sketch import can_stop

SCRIPT = {
    "name": "job",
    "task": {"source": "script", "sha256": "0" * 64},
    "model": {"file": "model", "sha256": "0" * 64, "parameters": 10},
    "averaging": {"protection": 4},
}


def charter_with(*settings):
    return validate(Charter, merged(SCRIPT, settings_from(settings)), "job")


def test_each_pair_is_listed_once_and_each_refusal_has_a_reason_and_a_step():
    assert len({frozenset(row[:2]) for row in CONFLICTS}) == len(CONFLICTS)
    charter = charter_with("training.algorithm=k-gt")
    for row in CONFLICTS:
        if row.when is not Refused.NEVER:
            assert re.fullmatch(r".+ does not work .+, (because|which|whose) .+; .+", row.line(charter))


@pytest.mark.parametrize(
    "pair",
    [
        "averaging.regroup=never averaging.topology=ring",
        "averaging.parts=4 averaging.topology=ring",
        "averaging.random_parts=4 training.algorithm=fedavgm",
        "averaging.defense=norm-check training.patience=3",
        "averaging.defense=norm-check averaging.colluders=2",
        "averaging.bits=16 averaging.masks=off",
    ],
)
def test_either_step_of_a_refusal_mends_it(pair):
    with pytest.raises(InvalidConfig, match="does not work") as refusal:
        charter_with(*pair.split())
    for step in str(refusal.value).partition("; ")[2].split(", or "):
        verb, key, *rest = step.split()
        kept = [each for each in pair.split() if not each.startswith(f"{key}=")]
        assert len(kept) == 1
        charter_with(*kept, *([f"{key}={rest[-1]}"] if verb == "set" else []))


def test_a_default_patience_gives_way_exactly_where_it_would_be_refused():
    assert not can_stop({"averaging": {"parts": 4}})
    assert not can_stop({"training": {"algorithm": "fedavgm"}})
    assert not can_stop({"training": {"rounds": 20_000, "patience": 3}})
    assert can_stop({"training": {"algorithm": "fedavgm", "monitor": "loss"}})
