"""Linear and logistic regressions and scorecards over the features of several members.

Begin with `regression.py`, the label holder's side; `partner_regression.py` is a partner's.
"""
