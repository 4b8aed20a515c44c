"""What a member that forwards between others reads of its traffic."""

from typing import Any

from p2pfl.core.charter import Charter
from p2pfl.node.jobs.forwarders import member_folder
from p2pfl.node.jobs.kind import Fact, Job
from p2pfl.node.monitoring.paths import last_paths


def forwarded_traffic(job: Job[Any]) -> list[Fact]:
    """Return a line if the job is a training whose members reach each other through this one."""
    pairs = last_paths(member_folder(job.folder)).forwarded_pairs(job.charter.names())
    if not isinstance(job.charter, Charter) or not pairs:
        return []
    from p2pfl.node.jobs.training.traffic import forwarder_text  # noqa: PLC0415 - listing jobs is faster without it

    text = forwarder_text(job.charter, pairs)
    return [Fact("sends", "your traffic", text, is_prominent=True)] if text else []
