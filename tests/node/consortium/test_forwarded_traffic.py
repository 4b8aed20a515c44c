"""What a forwarder reads of its traffic."""

import pytest

from p2pfl.node.jobs.training.forwarded_traffic import forwarded_traffic
from p2pfl.node.monitoring.paths import PATHS_FILE, Paths
from p2pfl.web.language import reword
from tests.node.consortium.sharing import trial_in


@pytest.mark.parametrize("topology", ["groups", "ring"])
def test_the_hub_of_three_members_sends_twice_as_much(banks, tmp_path, topology):
    terms = {"averaging": {"topology": topology, "settle_rounds": 500}, "training": {"rounds": 10}}
    job = banks["bank-a"].propose(like=trial_in(tmp_path), tell=print, **terms)

    def facts(*links):
        (banks.folders["bank-a"] / PATHS_FILE).write_text(Paths(me="bank-a", links=frozenset(links)).model_dump_json())
        return forwarded_traffic(job.terms())

    star = (("bank-a", "bank-b"), ("bank-a", "bank-c"))
    (fact,) = facts(*star)
    forwarded, total = (int(word) for word in fact.text.split() if word.isdigit())
    assert total == pytest.approx(2 * forwarded, abs=1)
    assert "forwards" not in reword("zh", fact.text)
    assert not facts(*star, ("bank-b", "bank-c"))
