"""How members agree on jobs: the ledger, its rules and its replication. Read `status.py` first.

The ledger is a grow-only set of *entries*, each one member's signed statement about a job:

    Propose           invites members; its id is the job's. The proposer may later `Withdraw` the job
    Approve, Refuse   each invited member answers
    Start             the proposer chooses the *participants* among those who approved; a faulty one may write several
    Sign              each participant signs the job's charter; once all have, the job is *in force* and runs
    End               a member's run is over, or it will never run the job

A job is *open* while it runs or may still run. Each entry belongs to one *version* of the consortium's charter, of
which `ledger.present` is the latest. An entry's *place* is its index in the order of arrival at this member.
docs/design/consortium.md gives the reason for each rule.
"""
