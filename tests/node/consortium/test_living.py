"""Real standing peers run a training as a job."""

import pytest

from tests.living import living  # noqa: F401

pytestmark = pytest.mark.slow


def test_three_of_four_train(living):  # noqa: F811
    job = living["bank-a"].propose(target="default", min_members=3, training={"rounds": 3, "batch_size": 32})
    living.approve(job, "bank-b", "bank-c")
    living.job("bank-d", job).refuse("not this quarter")
    assert living.finish(job).state == "done"
    assert job.members == ("bank-a", "bank-b", "bank-c")
