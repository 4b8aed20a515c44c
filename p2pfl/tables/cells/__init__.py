"""Cell parsing: from text to numbers and dates.

Read `numerals.py` first: it parses each text by itself. `numbers.py` reads a column with it, for every job.

    ambiguous   a text such as 1.234, whose value depends on the decimal mark
    proves      a text proves a decimal mark if it is a number only with that one: 1,5 does, and 1,234 does not
"""
