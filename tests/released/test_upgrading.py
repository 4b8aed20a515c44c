"""A consortium upgrades one member at a time, and trains throughout."""

import pytest

from tests.released.checkouts import checkout
from tests.released.folders import LAST_RELEASE
from tests.script_job import verify_script_job

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.mark.parametrize("old", ["bank-a", "bank-c"], ids=["proposes", "approves"])
def test_scripts_train_beside_a_member_on_the_last_release(old, tmp_path, tmp_path_factory):
    verify_script_job(tmp_path, {old: checkout(LAST_RELEASE.name, tmp_path_factory.mktemp("release"))})
