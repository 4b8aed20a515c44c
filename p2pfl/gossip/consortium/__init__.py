"""How members agree on jobs: the ledger, its rules, and the machine that exchanges its entries."""
