"""Nothing new has `averaging.protection` below 4. `tests/released/test_released.py` has a stored charter without it."""

import pytest

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.simulate import simulate
from p2pfl.node.charter.change import draft_change
from p2pfl.node.charter.draft_settings import with_settings
from p2pfl.node.charter.new_charter import draft_charter
from p2pfl.node.charter.signing import verify_terms
from p2pfl.node.disk.charter_file import CHARTER_FILE
from p2pfl.node.disk.home import open_home
from tests.released.answers import unpack
from tests.released.folders import HERE

REFUSAL = r"averaging\.protection is below 4.*; set it to 4"


@pytest.mark.parametrize("level", [None, 2, 3])
def test_a_low_level_is_not_drafted_set_or_signed(tmp_path, level):
    with pytest.raises(InvalidConfig, match=REFUSAL):
        draft_charter(tmp_path, "meadow", "digits", {"averaging": {"protection": level}})
    draft = draft_charter(tmp_path, "meadow", "digits", {})
    with pytest.raises(InvalidConfig, match=REFUSAL):
        with_settings(draft, {}, [f"averaging.protection={level or ''}"])
    edited = draft.model_copy(update={"averaging": draft.averaging.model_copy(update={"protection": level})})
    with pytest.raises(InvalidConfig, match=REFUSAL):
        verify_terms(tmp_path / CHARTER_FILE, edited)


@pytest.mark.parametrize("engine", ["dense", "simnet"])
def test_a_scenario_with_a_low_level_opens_and_does_not_run(engine):
    scenario = Scenario(peers=4, engine=engine, averaging={"protection": 3})
    with pytest.raises(InvalidConfig, match=REFUSAL):
        simulate(scenario)


def test_any_change_of_a_charter_without_protection_adds_it(tmp_path):
    unpack(HERE / "5d62572", tmp_path)
    assert draft_change(open_home(tmp_path / "half" / "bank-a"), rounds=5).averaging.protection == 4
