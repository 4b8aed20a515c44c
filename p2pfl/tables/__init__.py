"""Tables of members: `table` reads one, `draft` proposes its terms, `check` gives a network's inputs. No torch.

A file is read in one of two ways:

* As a whole (`reader.py`, `table.py`, `check.py`): all its cells together decide how it is written, and what does not
  fit the terms is a fault.
* Each row by itself (`translate.py`), as noise for each row needs it: how the file is written is guessed once
  (`guess.py`), and the member keeps these *answers* (`answers.py`).

*Terms* are what the members agreed on about a column, such as its range. *Options* are what a member says of its own
files (`read_options.py`). A *note* tells the owner how cells were read. A *doubt* marks cells with two readings.
"""
