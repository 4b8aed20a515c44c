"""Sandwich covariances: for independent rows (White 1980), or for clusters of rows (Liang and Zeger 1986).

A cluster lies within one member.
"""

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.fitting import rules
from p2pfl.studies.sums import total_of


def sandwich(
    member: StudyMember, scores: Array, bread: Array, clusters: Array | None, *, is_plain: bool = False
) -> Sums[tuple[Array, int]]:
    """Return the covariance of the parameters, without any factor for small samples, and the number of clusters.

    Args:
        member: this member.
        scores: each own row's share in the gradient, with its weight, [parameters, rows].
        bread: the inverse of the information.
        clusters: each row's cluster, numbered from 0; None for independent rows, which count as 0 clusters.
        is_plain: whether the rows have neither weights nor clusters. The rules on the columns then cover the scores.

    Raises:
        NoAnswer: the weights or the clusters would single out rows.
    """
    pooled_clusters = 0
    if clusters is not None:
        sizes = np.bincount(clusters)
        pooled_clusters = yield from rules.checked_cluster_count(member, sizes, len(scores))
        scores = np.array([np.bincount(clusters, each) for each in scores], float)
    if not is_plain:
        yield from rules.verify_scores(member, scores)
    meat = yield from total_of("sandwich", scores @ scores.T)
    return times(times(bread, meat), bread), pooled_clusters
