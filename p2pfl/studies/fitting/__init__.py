"""Fits models over all members' rows.

A fit passes through these files in order: `terms` (what is asked), `design` and `splines` (its columns), `whitening`
(their scale), `newton` (the maximum), `sandwich` (robust errors) and `coefficients` (the tables). `rules` refuses a
model that would single out rows. `glm` runs these steps for the generalized linear models of `families`, with
`own_intercept` and `fit_figures`.
"""
