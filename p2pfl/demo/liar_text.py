"""What `p2pfl demo --liar` prints of each run."""

from collections.abc import Iterator

from p2pfl.demo.liar import HONEST, Finding
from p2pfl.report.text import value_text
from p2pfl.simulation.liars import LIES

SHOWN = 3
"""The most findings that are printed for a lie."""


def finding_lines(lie: str, finding: Finding) -> Iterator[str]:
    """Yield lines on one run: the lie, what the honest members found, and what they reached."""
    yield f"{lie:<12}" + ("nobody attacks" if lie == HONEST else f"one peer {LIES[lie].does}")
    for text, members in finding.accusations[:SHOWN]:
        yield f"  {'found':<10}{text} ({members} of the others say so)"
    if not finding.accusations and lie != HONEST:
        yield f"  {'found':<10}nothing"
    counted = ", ".join(f"{count} {outcome}" for outcome, count in sorted(finding.outcomes.items()))
    yield f"  {'rounds':<10}{counted or 'none'}"
    for name, reason in finding.failures.items():
        yield f"  {'ended':<10}{name}: {reason}"
    if finding.final_values:
        low, high = (
            value_text(each, finding.metric) for each in (min(finding.final_values), max(finding.final_values))
        )
        span = low if low == high else f"{low} to {high}"
        yield f"  {'reached':<10}{span} {finding.metric}"
