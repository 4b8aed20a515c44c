"""Names the slow work of a round, which runs in the background: computations, and writes to the disk.

The answer comes back under the same `WorkKey`, whose step says which stage gets it.
"""

from enum import StrEnum

from p2pfl.core.ids import Round
from p2pfl.core.machine import WorkKey


class Step(StrEnum):
    """The kinds of background work, in the order in which a round usually meets them."""

    BASE = "base"  # hash the base
    SUITS = "suits"  # find out whether the own update suits the ranges of a sum in 16 bits
    MASK = "hide"  # prepare the masking of the own vector
    UPLOADING = "uploading"  # write to disk that the own vector is about to leave this peer
    CUT = "cut"  # make one chunk of the own vector, to upload it
    AGAIN = "again"  # mask such a chunk once more, for a member that asks for it
    UPLOAD = "upload"  # hash a chunk that another member has uploaded
    FORWARD = "forward"  # hash a chunk that a third member passes on
    VOTED = "voted"  # write the own vote to disk
    REVEALING = "revealing"  # write to disk that secrets are about to be revealed
    REDUCE = "reduce"  # sum the uploads of one chunk
    RESULT = "result"  # hash a result that has arrived
    DECODE = "decode"  # turn a result into a part of the average
    MULTIPLY = "multiply/0"  # compute checksums, in the first run of the check
    MULTIPLY_AGAIN = "multiply/1"  # the same, in the second run
    RECOUNT = "recount"  # compare a result with the sum of its uploads
    SUMMANDS = "summands"  # hash the unmasked uploads that a member shows to justify its result
    SHOWN = "shown"  # hash an upload that the center of a star shows
    PROJECT = "project"  # compute the random projections that prove the length of an update


def recount_key(round: Round, chunk: int, run: int) -> WorkKey:
    """Return the key of a recount in this run of the check. A recount is about no member, so `peer` holds the run."""
    return WorkKey(Step.RECOUNT, round, chunk, peer=run)


def run_of_recount(key: WorkKey) -> int:
    """Return the run that `recount_key` was given."""
    return key.peer or 0
