"""The methods behind the studies "survival" and "cox".

`life_tables` pools events and rows at risk, and `curves` estimates survival from them. `log_rank` and
`partial_likelihood` treat each member as a stratum, so that no time of an event leaves it.
"""
