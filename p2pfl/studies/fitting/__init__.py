"""Fits models over all members' rows.

A fit passes through these files in order: `terms` (what is asked), `design` (its columns), `whitening` (their scale),
`newton` (the maximum) and `coefficients` (the table). `rules` refuses a model that would single out rows. `glm` runs
these steps for the generalized linear models of `families`.
"""
