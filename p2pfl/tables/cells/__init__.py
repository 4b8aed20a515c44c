"""Cell parsing: from text to numbers and dates.

Read `numerals.py` first: it parses each text by itself. `number_column.py` settles the rest from the whole column.

    ambiguous   a text such as 1.234, whose value depends on the decimal mark
    proves      a text proves a decimal mark if it is a number only with that one: 1,5 does, and 1,234 does not
"""
