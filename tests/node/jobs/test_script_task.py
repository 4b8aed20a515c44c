"""The task that stands for a script in its peer."""

from p2pfl.learning.task import read_data
from p2pfl.learning.tasks.script import Script
from p2pfl.node.jobs.training.script.messages import Hello
from p2pfl.node.jobs.training.script.task import JoinedScript


def test_a_site_that_only_tests_may_count_no_training_examples():
    def count(examples):
        task = JoinedScript(Script())
        task.accept_hello(Hello(examples, evaluates=True, same={}))
        return len(read_data(task, {}).train)

    assert count(0) == count(None)
    assert count(7) == 7
