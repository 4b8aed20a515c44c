"""A survey: the job that finds the union of the members' classes and categories, without showing whose they are.

Begin with `job.py`. A member's script leaves its values in the job's folder (`files.py`). The job's process puts them
into a table (`entries.py`), and adds up all members' tables by one exact sum (`run.py`).
"""
