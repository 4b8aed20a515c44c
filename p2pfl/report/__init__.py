"""The folder of a run: read, summed up and drawn.

`write.py` has the whole of `p2pfl report`. It reads the folder (`run_folder.py`), trains the models to compare with
(`baselines.py`), computes the numbers (`summary.py`), and turns them into `text.py` and `figures.py`.
"""
