"""What the forks have imported, and all in which their peers and followers differ from those of a user."""

import tests.combinations.preloaded
import tests.histories.problem  # noqa: F401
from p2pfl.node.upkeep import maintenance, outbox
from p2pfl.script.launch import child_process, follow, job_run

maintenance.LOOK_SECONDS = 1
outbox.FIRST_PAUSE = 0.5
follow.RETRY_SECONDS = 0
child_process.OWN_END_SECONDS = 0
job_run.LAUNCHER = "UNUSED"  # A fork is no child of its follower, and would take that for dead.
