"""The interface of all kinds of job (`kind.py`), and the training job. The add-ons implement the other kinds."""
