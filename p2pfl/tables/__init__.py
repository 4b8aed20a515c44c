"""Tabular data: reads a member's file, drafts a common schema, and encodes rows as model inputs. No torch.

Read `table.py` first. `files/` has the file formats, and `cells/` parses numbers and dates. Rows are numbered from 1,
below the header. All jobs share both. They differ in who settles what a cell leaves open, because under differential
privacy (DP) no row may change how another is read, or cause an error:

    table.py       infers the dialect from the whole file, and refuses what does not fit the terms
    translate.py   for trainings and DP studies: reads each row by itself, with a stored or declared dialect

The package's words:

    terms      the agreed schema: each column's type, and its range (*span*) or its values
    notation   what a column's numbers mean: plain, percent, fraction or date
    options    a member's own settings for its files, `reading` in `peer.toml`; what they set is *declared*
    answers    a file's dialect, such as its encoding, delimiter and decimal mark; *kept* once it is stored
    summary    what other members learn of a table, from which its terms are drafted
    derived    a column that an expression computes from others, its *sources*
    code       a cell's index into a list of distinct values; negative if the cell is missing
    mark       a text that usually means a missing value, such as "n/a"
    folded     a text normalized for comparison
    ragged     a row with more or fewer cells than the header
    doubt      cells that have two possible readings
    fault      a problem that makes rows unusable, with advice
    note       a remark on how cells were read. Notes and faults may quote cells, so only the file's owner gets them
    scoring    reading rows for prediction. A row's result should not depend on other rows, so these settle a doubt only
               as a last resort
"""
