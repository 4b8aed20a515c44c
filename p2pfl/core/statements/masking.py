"""The statements that set up and remove the masks of secure aggregation.

Before it uploads, a member deals secret shares of its self mask's seed and its private mask key, encrypted by means of
its wrap key (`Deal`, `Complaint`). After the vote on the survivors, the masks that do not cancel are removed (`Reveal`,
`ReturnedShares`). If survivors have lied, vote and removal are repeated with the kinds that begin with `Second`.
"""

from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.ids import Round


@dataclass(frozen=True, slots=True)
class Deal:
    """Shares of the signer's secrets, so that the others can finish without the signer.

    All lists are in the members' order.

    Attributes:
        of_seed: commitments to the members' shares of the seed of the signer's self mask.
        of_key: commitments to the members' shares of the signer's private mask key.
        pairs: commitments to the signer's pair key with each member; empty for the signer.
        sealed: each member's two shares, encrypted for that member; empty for the signer.
    """

    kind: ClassVar[int] = 9
    round: Round
    session: bytes
    of_seed: tuple[bytes, ...]
    of_key: tuple[bytes, ...]
    pairs: tuple[bytes, ...]
    sealed: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Complaint:
    """A member dealt something wrong to the signer, which therefore never joins this session.

    The signer's private keys of this attempt show it: with them everybody can open what it was dealt. No vector was or
    will be masked with them.

    Attributes:
        deal: the digest of the wrong deal, because the dealer may have signed several.
        mask_key: the signer's private mask key.
        wrap_key: the signer's private wrap key.
    """

    kind: ClassVar[int] = 17
    round: Round
    session: bytes
    deal: bytes
    mask_key: bytes
    wrap_key: bytes


@dataclass(frozen=True, slots=True)
class Reveal:
    """After the survivors are certified: the secrets that remove the signer's masks from their sum.

    Attributes:
        seed: the seed of the signer's self mask; empty if the signer is not in the sum.
        pairs: the signer's pair keys with the members that are not in the sum, in the members' order; empty if the
            signer is not in the sum.
    """

    kind: ClassVar[int] = 10
    round: Round
    session: bytes
    seed: bytes
    pairs: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ReturnedShares:
    """The signer's shares of the secrets of silent members.

    Attributes:
        owners: whose secrets these are, ascending: survivors that sent no `Reveal`, and members outside the sum.
        shares: for each of them the share of its seed if it is a survivor, else of its private mask key.
    """

    kind: ClassVar[int] = 11
    round: Round
    session: bytes
    owners: tuple[int, ...]
    shares: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class SecondReveal(Reveal):
    """The secrets that remove the signer's masks from the sum of the second survivors."""

    kind: ClassVar[int] = 21


@dataclass(frozen=True, slots=True)
class SecondReturnedShares(ReturnedShares):
    """The signer's shares of the secrets of members that are silent after the second vote."""

    kind: ClassVar[int] = 22
