"""File formats: from CSV, workbooks, Parquet, statistics files and databases to Arrow columns.

Read `formats.py` first; for CSV, go on with `text_layout.py` and `lines.py`.

    record            the lines of one CSV row: one, unless a quoted cell has line breaks
    spare separator   a trailing one, as in "a,b,"
"""
