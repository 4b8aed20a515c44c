"""A member's side of jobs: its copy of the ledger, approvals, privacy budgets, and the scheduling of job processes.

Read `decisions.py` first, then `scheduler.py`. A parameter named `file` is this member's `LedgerFile`.

    entry        a signed record in the ledger, such as `Propose` or `End`; it belongs to one version of the charter
    policy       a rule in `peer.toml` that approves jobs without a person
    conditions   values in an approval, which all members see
    options      what the approver gives beside the dataset; they stay in the job's folder
    budget       the epsilon that bounds all jobs signed on a dataset; each signature records its *cost*
    total        a policy's `training_epsilon`; each approval by policy records its *charge*, in Renyi divergences
    lapsed       a job that never came to run
    problem      why a job is stuck or has failed here. It may quote data, so only the operator gets it
    cause        a failure's coarse category, which is all that other members learn
    neighbors    the other members' standing peers
    answerer     a process, started on demand, that serves requests about a finished job
    passport     a signed provenance record: the entries about one job, exported with its model
    code         a charter version's fingerprint, 24 digits

A member *names a result* by stating its digest in an `End`.
"""
