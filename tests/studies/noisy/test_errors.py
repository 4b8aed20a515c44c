"""The bootstrap's standard errors agree with the formulas, where there are any."""

import numpy as np
import pytest

from p2pfl.studies.noisy.crosstab import _independence_test
from p2pfl.studies.noisy.errors import DRAWS, estimate_of
from p2pfl.studies.noisy.life_table import ANY_EVENT, life_table_of


@pytest.mark.parametrize(("cells", "tolerance"), [(2, 1e-9), (40, 1e-9), (DRAWS - 1, 1e-9), (DRAWS, 0.15)])
def test_a_sum_has_the_variance_of_its_counts_and_their_noise(cells, tolerance):
    counts = np.arange(cells) + 10.0
    estimate = estimate_of(lambda tables: tables.cumsum(-1), counts, 3.0)
    assert estimate.error == pytest.approx(np.sqrt((counts + 9).cumsum()), rel=tolerance)


@pytest.mark.parametrize("intervals", [4, 13, 20, 50])
def test_a_curve_with_hardly_any_noise_has_greenwood_s_errors(intervals):
    counts = np.array([[5.0] * intervals + [500], [20.0] * intervals + [0]])
    table = life_table_of(counts, 0.01, np.arange(intervals) + 1.0)
    at_risk = counts.sum() - 5 - 25 * np.arange(intervals)
    greenwood = (1 - 20 / at_risk).cumprod() * np.sqrt((20 / (at_risk * (at_risk - 20))).cumsum())
    assert table.share_with(ANY_EVENT).error == pytest.approx(greenwood, rel=0.01)


def test_a_large_crosstab_with_hardly_any_noise_has_pearson_s_p_value():
    counts = np.full((16, 16), 1000.0)
    counts += 32 * (-1.0) ** np.indices(counts.shape).sum(0)  # chi-squared is 262.1, with 225 degrees of freedom
    assert _independence_test(counts, 0.01)["p"][0] == pytest.approx(0.045, abs=0.015)
