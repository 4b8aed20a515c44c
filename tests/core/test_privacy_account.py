"""What the privacy account takes, and what it reports."""

import math

import pytest

from p2pfl.core.privacy import rho_for
from p2pfl.core.privacy_account import Account, Charge, delta_spent, epsilon_spent, order_for


def study(epsilon):
    return Charge.of_rho(rho_for(epsilon))


def how_many_fit(account, charge):
    count = 0
    while account.takes(charge):
        account, count = account.with_job(charge), count + 1
    return count


def test_the_order_follows_from_the_limit():
    assert [order_for(epsilon) for epsilon in (1.0, 3.0, 8.0, 64.0)] == [16, 8, 4, 2]


@pytest.mark.parametrize(
    ("limit", "epsilon", "count"), [(8, 1, 40), (8, 3, 5), (3, 3, 1), (3, 3.01, 0), (0.01, 0.01, 1)]
)
def test_so_many_studies_fit(limit, epsilon, count):
    assert how_many_fit(Account(limit), study(epsilon)) == count


def test_only_the_first_job_may_use_another_order():
    first = Charge.of_divergences({2: 0.1, 4: 0.2, 8: math.inf})
    assert first.divergences.keys() == {2, 4}
    assert order_for(3.3) == 8
    assert Account(3.3).takes(first)
    assert not Account(3.3, (first,)).takes(study(0.1))
    assert not Account(3.3, (study(0.1),)).takes(first)
    assert Account(3.3, (first,)).left == 0
    assert Account(8, (first,)).takes(study(3))


def test_an_earlier_epsilon_lowers_the_limit_and_adds_its_delta():
    account = Account(8, (Charge(5.0),))
    assert how_many_fit(account, study(1)) == how_many_fit(Account(3), study(1)) == 7
    charges = account.with_job(study(3)).charges
    assert (epsilon_spent(charges), delta_spent(charges)) == pytest.approx((8, 2e-5), rel=1e-5)


def test_a_new_job_needs_divergences():
    assert not Account(8).takes(Charge(1.0))


@pytest.mark.parametrize("earlier", [Charge(8.0), Charge(9.0), study(9)])
def test_an_overdrawn_account_takes_nothing(earlier):
    account = Account(8, (earlier,))
    assert (account.left, account.takes(study(0.1))) == (0, False)
