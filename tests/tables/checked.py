"""A valid table, its terms, and the inputs that it gives."""

from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms

TERMS = TableTerms(
    target=TargetTerms(column="default", classes=("no", "yes")),
    columns={
        "income": ColumnTerms(kind="number", low=0, high=100, missing="zero"),
        "age": ColumnTerms(kind="number", low=18, high=118),
        "job": ColumnTerms(kind="category", values=("office", "craft"), other=True, missing="zero"),
        "own": ColumnTerms(kind="category", values=("False", "True")),
    },
)
GOOD = """age,income,job,own,default
18,50,office,True,no
68,,craft,False,yes
118,100,sailor,True,no
43,0,,False,yes
"""
INPUTS = [
    # age, income, income is missing; job: office, craft, other, missing; own: False, True
    [-1.0, 0.0, 0, 1, 0, 0, 0, 0, 1],
    [0.0, 0.0, 1, 0, 1, 0, 0, 1, 0],
    [1.0, 1.0, 0, 0, 0, 1, 0, 0, 1],
    [-0.5, -1.0, 0, 0, 0, 0, 1, 1, 0],
]
