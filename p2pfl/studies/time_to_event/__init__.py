"""The methods behind the studies "survival" and "cox". `follow_up` holds a member's rows.

For curves, `estimates` runs `given_times`, `intervals`, `life_tables`, `curves` and `medians` in turn. `log_rank` and
the Cox model (`partial_likelihood`, `cox_fit`, `proportional_hazards`) treat each member as a stratum, so that no time
of an event leaves it.
"""
