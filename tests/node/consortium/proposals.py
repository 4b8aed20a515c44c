"""Proposals of bank-a that have reached the other members."""

OTHERS = ("bank-b", "bank-c")
NOISE = {"examples": {"noise": 4.29, "clip": 1.0, "epsilon": 3.0, "rate": 0.25}}


def proposed(banks, *terms, **keys):
    job = banks["bank-a"].propose(*terms, tell=print, **keys)
    banks.carry()
    return job


def training(banks, income=100_000.0, regions=("north", "south"), classes=("no", "yes")):
    """Propose a training with the default noise, and with a range and lists that the proposer has chosen."""
    columns = {
        "income": {"kind": "number", "low": 0.0, "high": income, "mean": 1.0, "deviation": 1.0},
        "region": {"kind": "category", "values": regions},
    }
    table = {"target": {"column": "default", "classes": classes}, "columns": columns, "scaling": "charter"}
    return proposed(banks, task={"source": "tabular", "table": table}, training={"local_steps": 2}, privacy=NOISE)
