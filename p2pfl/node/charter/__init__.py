"""Drafting, exchanging and signing a charter or an amendment.

Each member has a copy of a draft, adds its entry and signature, and merges the others' copies. Read `protocol.py`
first, then `drafts.py`.

    draft        a charter that lacks signatures; *open* while it collects them
    change       a draft of the next version; `continues` has the present version's hash
    entry        a member's name, key and addresses in a draft
    state        of a copy, a hash of all its content; equal copies are not sent
    kept         the present members who stay in a change with the same keys
    stance       a member's signed response to a change: propose, withdraw or refuse
    binds        a fully signed change binds a member that has signed it, or that it removes with the consent of that
                 member or of a majority (`p2pfl.node.disk.next_charter.is_binding`)
    guest        somebody who is invited, and not yet a member; it connects to its *inviter*
    visit        one exchange of drafts with one member
    salt         a member's secret contribution to the random draw of groups; its hash is the *commitment*
    cohort       members that are always in the same group
"""
