"""The interface of all kinds of job, and the training job. The add-ons implement the other kinds.

Read `kind.py` first. A member proposes a job, and each invited member approves it, in person or by a policy. The
*start* fixes the participants. These sign the job's own charter, its terms with their list, and each runs it in a
process of its own.
"""
