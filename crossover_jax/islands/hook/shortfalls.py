"""Which islands a run's model has learned too little from, and why."""

from collections.abc import Mapping

from crossover_jax.islands.protocol.clock import by_island

LEAST_SHARE = 0.8  # an island falls short if its steps are less than this fraction of the run's


def shortfalls(
    counts: Mapping[str, float], figures: Mapping[str, Mapping[str, float]], run_step: int, *, is_iid: bool
) -> dict[str, str]:
    """Return an explanation for each island that contributed too few steps. `figures` are the islands' metrics.

    >>> shortfalls({"a@1": 600, "b@1": 200}, {"b": {"ended_at": 200}}, 400, is_iid=False)
    {'b': 'only 200 of its 400 steps count, because it ended at step 200'}
    """
    steps = dict.fromkeys(figures, 0.0) | dict(by_island(counts))
    explanations = {}
    for name, counted in sorted(steps.items()):
        metrics = figures.get(name, {})
        count = counted - metrics.get("lost_steps", 0)
        if counted - count > (1 - LEAST_SHARE) * run_step:  # nobody makes up for steps that the run has counted
            explanations[name] = f"only {count:.0f} of its {counted:.0f} steps count, because a stop has lost the rest"
        if name in explanations or count >= LEAST_SHARE * run_step:
            continue
        if metrics.get("uncounted_steps", 0) > (1 - LEAST_SHARE) * run_step and metrics.get("resets"):
            cause = "its changes were refused as outliers. If it is healthy, pass `Diloco(refuse_outliers=False)`"
        elif is_iid:  # the other islands have made up for its steps
            continue
        elif metrics.get("ended_at", run_step) < LEAST_SHARE * run_step:
            cause = f"it ended at step {metrics['ended_at']:.0f}"
        else:
            cause = "it was absent, slow or cut off"
        explanations[name] = f"only {count:.0f} of its {run_step} steps count, because {cause}"
    return explanations
