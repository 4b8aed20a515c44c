"""The lists of all kinds of statement that members sign while their group sums vectors.

Which kinds a group uses depends on `averaging.protection` in its charter. Members tell each other which statements
they have by one bit mask for each kind, in the order of `FIRST_KINDS`, `KINDS` or `ALL_KINDS`. So the order of these
lists is part of the protocol.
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
from p2pfl.core.statements.enrolling import Advert, Enrollment, Ready
from p2pfl.core.statements.masking import Complaint, Deal, ReturnedShares, Reveal, SecondReturnedShares, SecondReveal
from p2pfl.core.statements.summing import Acknowledged, Adopted, Commitments, Proposal, Result, SecondVote, Vote

Content = (
    Advert
    | Enrollment
    | Ready
    | Commitments
    | Acknowledged
    | Proposal
    | Vote
    | Result
    | Deal
    | Reveal
    | ReturnedShares
    | Challenge
    | Products
    | Adopted
    | Complaint
    | Headers
    | Opening
    | Recount
    | Projection
    | Mismatch
    | FalseSum
)
"""What a statement says. The kinds that begin with `Second` are subclasses of these."""

FIRST_KINDS: tuple[type[Content], ...] = (
    Advert, Enrollment, Ready, Commitments, Acknowledged, Proposal, Vote, Result,
    Deal, Reveal, ReturnedShares,
    Challenge, Products, SecondChallenge, SecondProducts,
)  # fmt: skip
"""The kinds that members sign under a charter with the protections of the first release."""
KINDS: tuple[type[Content], ...] = (
    *FIRST_KINDS, Adopted,
    Complaint, Headers, Opening, SecondVote, SecondReveal, SecondReturnedShares,
    Recount, SecondRecount,
)  # fmt: skip
"""The kinds that members sign with `averaging.protection = 2`."""
ALL_KINDS: tuple[type[Content], ...] = (*KINDS, Projection, Mismatch)
"""The kinds of rounds in which members also prove the length of their updates."""

KIND_BY_NUMBER: dict[int, type[Content]] = {kind.kind: kind for kind in (*ALL_KINDS, FalseSum)}
"""Every kind. `FalseSum`, which is signed only with `protection = 3`, has no bit mask, and so is in no list above."""
