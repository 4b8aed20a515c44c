"""A pump whose members stay in fixed groups."""

from tests.pump import GroupPump

LIAR, ROUNDS = 1, 25


class Cohorts(GroupPump):
    """Eight members in two cohorts."""

    masked = True

    def __init__(self, train_seconds, rounds=ROUNDS):
        super().__init__(8, 16, rounds=rounds, patience=60.0)
        self.train_seconds = train_seconds

    def plan(self, place):
        averaging = self.charter.averaging.model_copy(update={"regroup": "never"})
        self.charter = self.charter.model_copy(update={"averaging": averaging})
        return super().plan(place)
