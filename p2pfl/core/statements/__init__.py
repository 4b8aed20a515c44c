"""What members sign while their group sums its vectors.

A signature proves who made a statement, so any member may pass it on. Read `summing.py` first.

In each statement, `kind` is its number in the encoding and `session` the id of the sum. Its *signer* is the member that
makes it, and members are named by their places. `p2pfl.gossip.round` defines the protocol's other words.

    enrolling.py   members agree to begin a sum
    summing.py     they upload their vectors, vote on who is in the sum, and adopt the average
    masking.py     they deal and remove the masks that hide the single vectors
    checking.py    they check the sum
    kinds.py       the lists of all these kinds
    limits.py      which values a field may have
    encoding.py    the signed statement, and its bytes

`p2pfl.gossip.round` makes the statements, and acts on them. To add a kind, write its class, list it in `kinds.py` and
here, and add checks of its new fields to `limits.py`.
"""

from p2pfl.core.statements.checking import (
    Challenge,
    FalseSum,
    Headers,
    Mismatch,
    Opening,
    Products,
    Projection,
    Recount,
    SecondChallenge,
    SecondProducts,
    SecondRecount,
)
from p2pfl.core.statements.encoding import (
    DOMAIN,
    MAX_BODY_BYTES,
    MAX_KEPT_BYTES,
    MAX_SIGNATURE_BYTES,
    Statement,
    decode_statement,
    encode_body,
    message_to_sign,
)
from p2pfl.core.statements.enrolling import Advert, Enrollment, Ready
from p2pfl.core.statements.kinds import ALL_KINDS, KINDS, Content
from p2pfl.core.statements.limits import (
    DIGEST_BYTES,
    MAX_ATTEMPTS,
    MAX_CHECKSUMS_BYTES,
    MAX_GROUP,
    MAX_ROUND,
    MAX_SEALED_BYTES,
)
from p2pfl.core.statements.masking import Complaint, Deal, ReturnedShares, Reveal, SecondReturnedShares, SecondReveal
from p2pfl.core.statements.summing import Acknowledged, Adopted, Commitments, Proposal, Result, SecondVote, Vote

__all__ = [
    "ALL_KINDS", "DIGEST_BYTES", "DOMAIN", "KINDS", "MAX_ATTEMPTS", "MAX_BODY_BYTES",
    "MAX_CHECKSUMS_BYTES", "MAX_GROUP", "MAX_KEPT_BYTES", "MAX_ROUND", "MAX_SEALED_BYTES", "MAX_SIGNATURE_BYTES",
    "Acknowledged", "Adopted", "Advert", "Challenge", "Commitments", "Complaint", "Content", "Deal", "Enrollment",
    "FalseSum", "Headers", "Mismatch", "Opening", "Products", "Projection", "Proposal", "Ready", "Recount", "Result",
    "ReturnedShares", "Reveal", "SecondChallenge", "SecondProducts", "SecondRecount", "SecondReturnedShares",
    "SecondReveal", "SecondVote", "Statement", "Vote", "decode_statement", "encode_body", "message_to_sign",
]  # fmt: skip
