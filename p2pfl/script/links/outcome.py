"""What a script learns of its job's end."""

from dataclasses import dataclass

from p2pfl.node.disk.mistakes_file import Mistake


@dataclass(frozen=True)
class Outcome:
    """How a finished job has turned out for this member. JSON can hold each field.

    Attributes:
        fault: why its result must not be deployed; None if nothing speaks against it.
        needs_evaluation: whether scripts of this member have evaluated earlier models, but none the result.
        check_line: by which metrics the result was checked; empty if the link has no peer.
        has_sent_update: False if it is known that no script of this member has trained a round of the job.
    """

    fault: Mistake | None = None
    needs_evaluation: bool = False
    check_line: str = ""
    has_sent_update: bool = True
