"""Refuses or reports settings that have no effect, and reports those that were changed automatically.

`report_settings` is the entry point. Each key declares the conditions ("readers") under which it has an effect. These
depend on other keys, or on the properties of the run ("facts") from `collect_run_facts`.
"""

import importlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import jax

from crossover_jax.commands.plain_flags import format_flag
from crossover_jax.costs import plan
from crossover_jax.costs.extra_steps import describe_extra_steps, predict_steps
from crossover_jax.trainer import configs, processes, tasks
from crossover_jax.trainer.configs.config import basis, get_request, given_values, is_fixed, is_given, setting
from crossover_jax.trainer.configs.keys import (
    ADDED_TASK_GROUPS,
    ALGORITHMS,
    DEFAULTS,
    DIRICHLET,
    KEYS,
    MATRICES,
    OPTIMIZERS,
    OPTION_GROUPS,
    RATE,
    Plan,
    key_in_effect,
    optimizer_family,
)
from crossover_jax.trainer.configs.refusals import refuse_unused
from crossover_jax.trainer.core.algorithms import (
    algorithm_definition,
    algorithm_keys,
    corrects_muon,
    describe_gossip,
    shares_moment,
)
from crossover_jax.trainer.core.graph_gossip import describe_graph
from crossover_jax.trainer.core.muon import roles_for_muon
from crossover_jax.trainer.core.optimizers import decayed_leaves, optimizer_definition
from crossover_jax.trainer.data import DATASETS
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.quoting import some_of
from crossover_jax.trainer.settings.checks import as_json, flat_settings, is_left_to_task
from crossover_jax.trainer.settings.optimizer import gossips_at_every_step
from crossover_jax.trainer.settings.task_summary import report_task
from crossover_jax.trainer.task import Task
from crossover_jax.trainer.tasks.variables import count_parameters

PyTree = Any


def announce_run(config: Plan, cluster: Cluster) -> None:
    """Print the model, the data, the algorithm and the workers, and say so if one worker has nobody to gossip with."""
    if config.num_workers > 1 or algorithm_definition(config).acts_alone:
        announce_algorithm(config)
        return
    processes.say(f"run: {tasks.subject(as_json(config))}, with 1 worker")
    if setting(config, "num_workers").origin == "chosen" and cluster.num_hosts == 1:
        processes.say(
            "note: one host is one worker, so this run does not gossip. For gossip, run on several hosts, or pass "
            f"--num_workers={cluster.num_devices if cluster.num_devices > 1 else 4} on this one."
        )


def announce_algorithm(config: Plan) -> None:
    """Print the model, the data, the algorithm and the workers."""
    is_left_to_link = config.link is not None and not is_fixed(config, "algorithm")
    algorithm = "the algorithm that --link chooses" if is_left_to_link else config.algorithm
    workers = f"{config.num_workers} worker{'s' * (config.num_workers > 1)}"
    processes.say(f"run: {tasks.subject(as_json(config))}, by {algorithm} with {workers}")


def report_settings(config: Plan, task: Task, params: PyTree, *, num_steps: int | None) -> None:
    """Print what `report_effects` prints for a run of `train`, and notes on what its exchange costs."""
    report_effects(config, task, params, collect_run_facts(config, task, params), num_steps=num_steps)
    notes = *_describe_averaging(config, num_steps), *_advise_many_workers(config)
    for line in (*notes, *_describe_extra_steps(config, task, params)):
        processes.say(line)


def report_effects(
    config: Plan, task: Task, params: PyTree, facts: Mapping[str, Any], *, num_steps: int | None
) -> None:
    """Print notes and warnings on settings that were changed automatically or have no effect.

    Raises `ValueError` where the run would train otherwise than such a setting asks.

    Args:
      config: the final config, after all automatic choices.
      task: the task that was built from the config.
      params: the shapes of the trained parameters.
      facts: the run's properties, as from `collect_run_facts`.
      num_steps: the length of the run; None if that is not known yet.
    """
    if tasks.get_task_kind(config).is_user_code:
        report_task(config, task, params)
    for line in _describe_choices(config):
        processes.say(line)
    _refuse_unmet_requests(config, task, facts, num_steps)
    warn_without_effect(config, facts)
    for line in _describe_partial_effects(config, task, params, num_steps):
        processes.say(line)


def collect_run_facts(config: Plan, task: Task, params: PyTree) -> dict[str, Any]:
    """Return the properties of a run, such as `has_text`, that decide which config keys it reads."""
    model = task.language_model
    has_text = model is not None or config.dataset.name == "text"
    is_user_task = tasks.get_task_kind(config).is_user_code
    return {
        "trained by": "train",
        "has_peers": config.num_workers > 1 or algorithm_definition(config).acts_alone,
        "has_text": has_text,
        "can_augment": task.preprocess is not None if is_user_task else not has_text,
        "has_language_model": model is not None,
        "has_matrices": any(jax.tree.leaves(decayed_leaves(task.roles)(params))),
        **{name: fact for kinds in tasks.added_kinds() for name, fact in kinds.collect_facts(config, task).items()},
    }


def _refuse_unmet_requests(config: Plan, task: Task, facts: Mapping[str, Any], num_steps: int | None) -> None:
    """Refuse a run that would lack the exchange, optimizer, weight decay or partition that the user has asked for."""
    cycle = algorithm_definition(config).cycle
    if cycle and num_steps and config.num_workers > 1 and (every := cycle(algorithm_keys(config))[0]) > num_steps:
        keys = [f"{config.algorithm}.{key}" for key in algorithm_keys(config)]
        message = (
            f"{config.algorithm} exchanges every {every} steps, so never in this run of {num_steps}: pass a "
            f"--local_steps of at most {num_steps}, or train for longer."
        )
        periods = [key for key in keys if key.endswith((".every", ".local_steps"))]
        if is_given(config, "steps") and any(is_given(config, key) for key in periods):  # as for a run to be extended
            processes.say(f"WARNING: {message}")
        else:
            refuse_unused(config, ["algorithm", "steps", "epochs", *keys], message)
    # --link chooses Muon for any model, and the file of a dry run repeats that choice as the user's.
    is_by_flag = is_given(config, "optimizer") and setting(config, "optimizer").depth == 0
    if config.optimizer == "muon" and is_by_flag and task.roles is not None:
        roles = roles_for_muon(task.roles, config.muon.include, config.muon.exclude)
        if all(role.kind != "matrix" for role in roles.values()):
            refuse_unused(
                config,
                ["optimizer"],
                "--optimizer=muon needs a hidden matrix, but the model has none, so AdamW would train all of it: pass "
                "--optimizer=adamw, or name a matrix as in --config.roles='NAME=matrix'.",
            )
    run = flat_settings(config) | dict(facts)
    for key in find_ignored_settings(config, facts).keys() & KEYS.keys():
        read_key = key_in_effect(key, config.optimizer)
        readers, start = KEYS[read_key].unmet_readers(run), f"{format_flag(key)} must be left out, since"
        if readers == [MATRICES] and key.endswith(".weight_decay"):
            remedy = "add a penalty on the other weights to the loss"
            refuse_unused(config, [read_key], f"{start} the model has no matrix or filter to decay: {remedy}.")
        if readers == [DIRICHLET] and not is_given(config, DIRICHLET.cause):
            remedy = f"add --config.{DIRICHLET.cause}=dirichlet"
            refuse_unused(config, [key], f"{start} the workers' data are {config.dataset.partition}: or {remedy}.")


def warn_without_effect(config: Plan, facts: Mapping[str, Any]) -> None:
    """Print a warning for each setting of the user that the run ignores."""
    for key, reason in find_ignored_settings(config, facts).items():
        processes.say(f"WARNING: {format_flag(key)}={given_values(config)[key]} has no effect: {reason}.")


def find_ignored_settings(config: Plan, facts: Mapping[str, Any]) -> dict[str, str]:
    """Return the user's keys that the run ignores, each with the reason."""
    run = flat_settings(config) | dict(facts)
    reasons = {}
    for key, value in given_values(config).items():
        read_key = key_in_effect(key, config.optimizer)
        if key not in run:
            reasons[key] = f"it was set for another model than {config.model.name}"
        elif key not in KEYS:
            if config.task is None and not key.startswith(OPTION_GROUPS):
                reasons[key] = "the trainer has no such key"
        elif value is None or (key.endswith(".weight_decay") and value == run[read_key] == 0):
            continue
        elif (readers := KEYS[read_key].unmet_readers(run)) and not _is_read_elsewhere(config, key):
            reasons[key] = f"only {readers[0].description} would read it"
        elif (key, value, run[key]) == ("optimizer", "adamw", "gossip_adamw"):  # its form under gossip
            continue
        elif run[read_key] != value and not KEYS[key].follows:  # pinning a branch to a commit is no override
            cause = "began with" if setting(config, read_key).origin == "stored" else "takes"
            reasons[key] = f"this run {cause} {read_key}={run[read_key]}"
    return reasons


def _is_read_elsewhere(config: Plan, key: str) -> bool:
    """Return whether the user's task or --link reads a key, whichever algorithm the run has."""
    return is_left_to_task(config, key) or (key == "overlap" and config.link is not None)


def check_unread(config: Plan, task: Task, read_keys: Collection[str]) -> None:
    """Refuse settings of model and data that the user's task never read."""
    if isinstance(getattr(config.task, "target", None), Task) and task.language_model is not None:
        return  # the task object was built from the config earlier, so its reads were not recorded
    has_files = config.dataset.name == tasks.FILES  # launch files set `data_dir` for any task
    for key, value in given_values(config).items():
        is_implied = key == "dataset.name" if has_files else key == "dataset.data_dir"
        if is_left_to_task(config, key) and key not in read_keys and not is_implied:
            if key in tasks.SPLIT_KEYS and not basis(config).stored:
                raise tasks.make_unread_error(f"{format_flag(key)}={value}", config.task, key)
            problem = f"{format_flag(key)}={value} has no effect: the task {config.task} has not read it"
            if key.startswith(("dataset.", "model.", *ADDED_TASK_GROUPS, "label_smoothing")) and value is not None:
                refuse_unused(config, [key], f"{problem}. Leave it out, or read `config.{key}` in that function.")
            else:  # a config file may have keys for its own use
                processes.say(f"WARNING: {problem}.")


def _describe_choices(config: Plan) -> Iterator[str]:
    """Yield messages on the values that rules have kept, dropped or changed."""
    kept, dropped, chosen_again = [], [], []
    values = as_json(config)
    repeated = basis(config).repeated or {}
    for key, entry in config.entries.items():
        before = config.request.get(key, entry)
        if before == entry or key not in DEFAULTS:
            continue
        if KEYS[key].unmet_readers(values):
            is_dropped = before.origin == "preset" and before.value != entry.value
            # A user who selects another algorithm expects its keys to be dropped, and Muon prints its own settings.
            is_expected = KEYS[key] in ALGORITHMS or (config.optimizer == "muon" and KEYS[key] in OPTIMIZERS)
            if is_dropped and not is_expected and key_in_effect(key, config.optimizer) == key:
                dropped.append(f"{key}={before.value}")
        elif entry.origin == "stored" and before.value not in (None, entry.value) and not KEYS[key].is_placeholder:
            kept.append(f"{key}={entry.value}")
        elif entry.origin == "chosen" and repeated.get(key, entry.value) != entry.value:
            chosen_again.append(f"{key}={entry.value} (was {repeated[key]})")
    lists = {
        "keeping what this run began with": kept,
        f"not used of the config {basis(config).preset}": dropped,
        "chosen anew, unlike in the run's config.json": chosen_again,
    }
    yield from (f"{title}: {', '.join(items)}" for title, items in lists.items() if items)
    dataset = config.dataset
    if setting(config, "dataset.data_dir").origin == "chosen" and dataset.data_dir != DEFAULTS["dataset.data_dir"]:
        yield f"note: reading {dataset.name} from {dataset.data_dir}"
    asked_split = get_request(config).dataset.eval_split
    if dataset.eval_split != asked_split and dataset.name not in (*DATASETS, tasks.FILES):
        yield f"note: {dataset.name} has no split {asked_split}, so it is evaluated on {dataset.eval_split}"
    # Only print a note: switching the preset here would change existing scripts and stored runs.
    is_default_preset = basis(config).is_automatic and basis(config).preset == "fashion_mnist"
    if is_default_preset and (config.task is not None or config.dataset.name == tasks.FILES):
        yield (
            "note: this run has the hyperparameters of the config fashion_mnist; pass the task, or the model and the "
            "data, to `load_config` for a config that suits them"
        )
    if config.relative_steps and setting(config, "relative_steps").origin == "chosen":
        frozen = ", and BatchNorm keeps its statistics" if config.model.options.get("norm") == "frozen" else ""
        yield (
            f"recipe: relative_steps=True, step_factor={config.step_factor:g}: a step moves the head by up to "
            f"{config.step_factor * config.schedule.learning_rate:g}, other layers by that part of their size{frozen}"
        )
    if "optimizer" in given_values(config) and setting(config, RATE).origin in ("default", "preset"):
        tuned = (
            importlib.import_module(f"{configs.__name__}.{basis(config).preset or 'default'}").get_config().optimizer
        )
        if config.optimizer not in (tuned, *optimizer_family(tuned), "muon"):  # Muon chooses its own rate
            yield f"note: the learning rate {config[RATE]:g} is meant for {tuned}; --lr sets another"
    plain = optimizer_definition(config).with_allreduce
    if plain is not None and setting(config, "optimizer").origin == "chosen" and config.link is None:
        yield f"taking {config.optimizer} instead of {plain}, so that gossip needs no higher learning rate"


def _describe_partial_effects(config: Plan, task: Task, params: PyTree, num_steps: int | None) -> Iterator[str]:
    """Yield messages on settings that apply only to some weights or at some steps."""
    unknown = [name for name, role in (task.roles or {}).items() if role.kind == "unknown"]
    if unknown and (config.optimizer == "muon" or config.get(f"{config.optimizer}.weight_decay")):
        yield (
            f"note: the loss does not show what it does with {some_of(unknown)}: they decay if they have two axes or "
            "more, and are not orthogonalized. --config.roles changes that."
        )
    if describe := optimizer_definition(config).describe:
        yield describe(params, roles=task.roles, **config[config.optimizer])
    yield from describe_graph(config)
    decay = f"{config.optimizer}.weight_decay"
    total = count_parameters(params)
    num_weights = count_parameters(
        jax.tree.map(lambda x, is_in: x if is_in else None, params, decayed_leaves(task.roles)(params))
    )
    if is_given(config, decay) and config.get(decay) and 0 < num_weights < total:
        yield f"note: {decay} applies to matrices and filters, {num_weights:,} of {total:,} parameters"
    for key in ("log_every", "checkpoint.every"):
        if is_given(config, key) and 0 < (config[key] or 0) < config.period:
            yield f"note: {key} is {config[key]}, but acts only after each period of {config.period} steps"


def _describe_averaging(config: Plan, num_steps: int | None) -> Iterator[str]:
    """Yield notes on when the workers' weights are averaged for evaluations."""
    every = algorithm_definition(config).agrees_every(algorithm_keys(config))
    if every and num_steps and num_steps % every and config.num_workers > 1:
        yield f"note: {num_steps} steps are no multiple of {every}, so the run ends with one mean in float32"
    if algorithm_definition(config).streams(algorithm_keys(config)) and config.num_workers > 1:
        yield (
            "note: outer steps stream, so evaluations take the weights that all workers share, for no bytes; the last "
            "takes the workers' mean, in float32"
        )


def _describe_extra_steps(config: Plan, task: Task, params: PyTree) -> Iterator[str]:
    """Yield the steps that the run's exchange is expected to cost, if it is one of those that `plan` advises."""
    if config.algorithm == "crossover_overlap":
        exchange = describe_gossip(config, task)
    elif config.algorithm in ("outer", "diloco"):
        exchange = plan.Exchange(config.algorithm, config.num_workers, every=algorithm_keys(config)["every"])
    else:
        return
    if config.num_workers > 1:
        yield describe_extra_steps(predict_steps(exchange, [x.shape for x in jax.tree.leaves(params)]))


def _advise_many_workers(config: Plan) -> Iterator[str]:
    """Yield advice on the algorithm and optimizer for runs with many workers."""
    if config.num_workers >= plan.MANY and _gossips_once(config):
        yield (
            f"note: with {config.num_workers} workers, one exchange per step costs accuracy; --algorithm=multi_gossip "
            "makes three, for 0.76 of the bytes of one in float32"
        )
    if config.optimizer == "lars" and config.num_workers >= plan.MANY and gossips_at_every_step(config, plan.MANY):
        yield "note: a worker's own noisy gradient shortens the steps of LARS; --optimizer=gossip_lars corrects that"


def _gossips_once(config: Plan) -> bool:
    """Return whether each step sends the whole model once, to one peer, and --link has not chosen that."""
    keys = algorithm_keys(config)
    is_plain = keys.get("rounds", 1) == keys.get("stream", 1) == 1 and not keys.get("momentum_rounds")
    is_plain &= not config.mean_rank and not (config.optimizer == "gossip_adamw" and shares_moment(config))
    is_plain &= not corrects_muon(config)
    return is_plain and keys.get("peers", 1) == 1 and config.link is None and algorithm_definition(config).gossips(keys)
