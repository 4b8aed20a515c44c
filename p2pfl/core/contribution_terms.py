"""The terms under which a training ends with each member's share, and the payments that follow from them."""

import math
from collections.abc import Iterable, Mapping
from fractions import Fraction
from typing import Annotated, NamedTuple

from pydantic import Field

from p2pfl.core.settings import Settings

Amount = Annotated[float, Field(ge=0, le=10**12, allow_inf_nan=False)]


class ContributionTerms(Settings):
    """The table `[contributions]` of a training's job. Amounts are in whatever currency the members have agreed on.

    Attributes:
        fee: what each member pays in.
        fees: other fees, by member.
        price: what a member gets for each round in which it is in a sum.
        min_rows: the fewest rows of other members behind any pooled sum, as in a study.
    """

    fee: Amount = 0.0
    fees: Annotated[dict[str, Amount], Field(max_length=128)] = Field(default_factory=dict)
    price: Amount = 0.0
    min_rows: Annotated[int, Field(ge=1, le=100)] = 5

    def fees_of(self, names: Iterable[str]) -> dict[str, float]:
        """Return the fee of each of these members."""
        return {name: self.fees.get(name, self.fee) for name in names}


class Account(NamedTuple):
    """A member's part. Amounts are in hundredths of the members' currency; a positive payment is received."""

    share: float
    cost: int
    fee: int
    payment: int


def hundredths(amount: float) -> int:
    """Return an amount in hundredths."""
    return round(Fraction(str(amount)) * 100)


def settle(
    values: Mapping[str, float], rounds: Mapping[str, int], fees: Mapping[str, float], price: float
) -> dict[str, Account]:
    """Return each member's account. The payments add up to exactly 0.

    payment = cost + share x (all fees - all costs) - fee, where a share is value x rounds over the total of that. If no
    member has a value, the rest is returned in proportion to the fees.
    """
    paid = {name: hundredths(fee) for name, fee in fees.items()}
    costs = {name: math.floor(Fraction(str(price)) * 100 * rounds[name]) for name in fees}
    worth = {name: Fraction(max(values[name], 0.0)) * rounds[name] for name in fees}
    if any(worth.values()):
        weights = worth
    elif any(paid.values()):
        weights = {name: Fraction(fee) for name, fee in paid.items()}
    else:
        weights = dict.fromkeys(fees, Fraction(1))
    parts = _apportioned(sum(paid.values()) - sum(costs.values()), weights)
    total_worth = sum(worth.values())
    accounts = {}
    for name in fees:
        share = float(worth[name] / total_worth) if total_worth else 0.0
        accounts[name] = Account(share, costs[name], paid[name], payment=costs[name] + parts[name] - paid[name])
    return accounts


def _apportioned(amount: int, weights: Mapping[str, Fraction]) -> dict[str, int]:
    """Divide a whole amount by weights into whole parts. The largest remainders get what rounding down leaves."""
    total = sum(weights.values())
    exact = {name: amount * weight / total for name, weight in weights.items()}
    parts = {name: math.floor(part) for name, part in exact.items()}
    left = amount - sum(parts.values())
    by_remainder = sorted(weights, key=lambda name: (parts[name] - exact[name], name))
    for name in by_remainder[:left]:
        parts[name] += 1
    return parts
