"""Other ways than the trainer's to let every example count alike, for comparison."""

from collections.abc import Collection

from crossover_jax.islands.trainer.objective import Member, Pace
from crossover_jax.islands.trainer.sites import Sites


class WeightsOnly(Sites):
    """Nobody pauses, and a fast site weighs less."""

    def pace(self, member: Member, present: Collection[Member]) -> Pace:
        pace = super().pace(member, present)
        busy = member.step_seconds / (member.step_seconds + pace.pause) if member.step_seconds else 1.0
        return Pace(busy * pace.delivered, busy * pace.weight, 0.0)


class ScaledUpdates(Sites):
    """Equal weights, and a lower learning rate for a site that repeats its data."""

    rate_factor = 1.0

    def pace(self, member: Member, present: Collection[Member]) -> Pace:
        pace = super().pace(member, present)
        self.rate_factor = pace.delivered / member.batch_size
        return pace._replace(weight=member.batch_size)


class PacingOnly(Sites):
    """Equal weights, and each site pauses so long that it repeats nothing."""

    def pace(self, member: Member, present: Collection[Member]) -> Pace:
        pace = super().pace(member, present)
        period = (member.step_seconds + pace.pause) * member.batch_size / pace.delivered
        return Pace(member.batch_size, member.batch_size, period - member.step_seconds)
