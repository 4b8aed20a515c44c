"""The quickstart runs as it is typed, and prints the lines that it shows."""

import json

import pytest

from tests.docs.session import follow_page


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_quickstart_leads_from_a_script_to_a_model(tmp_path):
    follow_page("quickstart.md", tmp_path)
    result = json.loads((tmp_path / "runs/quickstart/trial/comparison.json").read_text())
    accuracy = {mode: metrics["accuracy"]["last"] for mode, metrics in result["metrics"].items()}
    assert accuracy["local-only"] < 0.9 < accuracy["federated"]
    assert not result["warnings"], "all copies make the same unseeded random_split"
