"""Real peers end a job on a graph with rounds of all members."""

import pytest

from p2pfl.core.charter import ConsortiumCharter
from p2pfl.core.ledger import End
from tests.living import Living, make_consortium


@pytest.mark.long
def test_with_dp_and_a_restart_all_end_with_one_model_and_do_not_settle(tmp_path):
    with Living(make_consortium(tmp_path, charter=ConsortiumCharter(name="banks", forwarding=True))) as banks:
        banks.start()
        terms = {"topology": "path", "training": {"rounds": 12}, "deadlines": {"reconnect": 600.0}}
        job = banks["bank-a"].propose(target="default", dataset="loans", tell=print, **terms)
        assert job.terms().charter.join_round == 10
        assert job.terms().charter.privacy is not None
        banks.approve(job)

        def traces(name="*"):
            return "".join(path.read_text() for path in tmp_path.glob(f"{name}/jobs/*/run/trace*")).replace(" ", "")

        banks.until(lambda: '"settling":false' in traces("bank-b"), "bank-b has ended a round")
        banks.kill("bank-b")
        banks.start("bank-b")
        assert banks.finish(job).state == "done"
        ends = [banks[name].file.ledger.job(job.id).first(End, name) for name in job.members]
        assert len({end.result for end in ends}) == 1
        assert "without secure aggregation" not in "".join(map(banks.log, job.members))
