"""Fitted models as data: prediction and serialization. Begin with `fitted.py`; `studies/fitting/` estimates them."""
