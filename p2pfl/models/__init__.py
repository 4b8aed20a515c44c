"""Using a trained model: predictions, metrics, importance, reasons, cut-offs and files for other programs.

Begin with `opening.py`. Its `open_model` is the only place that tells models apart:

    the model of              is a                                     in
    a study                   `TableModel`                             studies/job/model.py
    a training on a table     `TableModel`                             network_model.py; personal/ for a member's own
    any other training        `Model` that asks its task               task_model.py
    a vertical job            `Model` that asks the partners           vertical/job/model.py

What can be done with a `TableModel` (table_model.py) is written once, in numpy: predictions.py, quality.py,
importance.py, cutoffs.py and reasons.py. Only the models of trainings load torch.
"""
