"""The fault matrix of masked averaging: one or two members of a group fail at each stage of a round.

| file | what is in it |
|---|---|
| `cases.py` | a case: who fails, when and how; drawn from a seed |
| `director.py` | lets the faults of a case begin when a peer reaches the stage |
| `witness.py` | records statements, outcomes and what peers write to disk |
| `outcomes.py` | how a round may end after which failures, as pure functions |
| `judge.py` | compares the run with that |
| `average_check.py` | checks each adopted average against the survivors' updates |
| `revealing.py` | checks at every step that masks come off only once, and not too early |
| `pauses.py` | cases in which members only pause, also in stars and with noise |
| `runner.py` | runs cases, on all cores and from the command line |

    python -m p2pfl.simulation.matrix --members 4 --seeds 1000    many cases; `make matrix` runs all kinds
    p2pfl replay --seed 7 --matrix 4                              one case, told in words
"""

from p2pfl.simulation.matrix.cases import (
    BY_LEADERS,
    FATES,
    LIARS_ROLES,
    MAX_LATE,
    MAX_MEMBERS,
    MIN_MEMBERS,
    MOMENTS,
    NEED_SESSION,
    RECORDS,
    RESTART,
    ROLES,
    STAGES,
    TO_HALF,
    TO_ONE,
    Kill,
    Plan,
    Strike,
    draw_lie,
    draw_plan,
    plan_of,
)
from p2pfl.simulation.matrix.director import MatrixDirector, Victim, stage_of
from p2pfl.simulation.matrix.judge import FEW_WAIT, PATIENCE, Judge
from p2pfl.simulation.matrix.outcomes import (
    LEVELS,
    LIARS_OUTCOMES,
    chunk_may_be_lost,
    integer_average,
    possible_outcomes,
    votes_needed,
)
from p2pfl.simulation.matrix.revealing import RevealedOnce
from p2pfl.simulation.matrix.runner import (
    ROUNDS,
    CaseResult,
    kills,
    main,
    matrix_network,
    run_all,
    run_matrix,
    run_plan,
    table,
)
from p2pfl.simulation.matrix.witness import Witness

__all__ = [
    "BY_LEADERS",
    "FATES",
    "FEW_WAIT",
    "LEVELS",
    "LIARS_OUTCOMES",
    "LIARS_ROLES",
    "MAX_LATE",
    "MAX_MEMBERS",
    "MIN_MEMBERS",
    "MOMENTS",
    "NEED_SESSION",
    "PATIENCE",
    "RECORDS",
    "RESTART",
    "ROLES",
    "ROUNDS",
    "STAGES",
    "TO_HALF",
    "TO_ONE",
    "CaseResult",
    "Judge",
    "Kill",
    "MatrixDirector",
    "Plan",
    "RevealedOnce",
    "Strike",
    "Victim",
    "Witness",
    "chunk_may_be_lost",
    "draw_lie",
    "draw_plan",
    "integer_average",
    "kills",
    "main",
    "matrix_network",
    "plan_of",
    "possible_outcomes",
    "run_all",
    "run_matrix",
    "run_plan",
    "stage_of",
    "table",
    "votes_needed",
]
