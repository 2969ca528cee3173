"""The task of training a classifier on --data."""

import dataclasses
import json
from collections.abc import Sequence
from functools import partial

import jax
import jax.numpy as jnp

from crossover_jax.finetuning.data import images
from crossover_jax.finetuning.data.images import loading, pixel_range
from crossover_jax.finetuning.huggingface import hub
from crossover_jax.finetuning.tasks.images import exports, pretrained
from crossover_jax.trainer import processes
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.config import basis, is_given
from crossover_jax.trainer.configs.keys import Plan
from crossover_jax.trainer.data import asked_splits
from crossover_jax.trainer.processes.log import silence
from crossover_jax.trainer.task import Task, Variables
from crossover_jax.trainer.tasks import exported_classifier
from crossover_jax.trainer.tasks.builtin import Classification, task_on
from crossover_jax.trainer.tasks.classifier import HEAD, NAMES, Classifier, make_untrained


def classifier_and_data(config: Plan) -> tuple[Classifier, images.Labelled]:
    """Find the config's classifier, without reading its weights, and load its images. Raises `ValueError`."""
    name = config.model.name
    options = config.model.options.to_dict()
    defaults = default.get_config().dataset
    if config.dataset.sequence != defaults.sequence:
        raise ValueError(
            f"`config.dataset.sequence` must stay {defaults.sequence} for {name}, a model of images, got "
            f"{config.dataset.sequence}: the size of images is `config.model.options.image_size`."
        )
    # Check the model first, so that a mistake in it is reported before the slow scan of all images.
    if name in NAMES:
        classifier = make_untrained(name, options)
    else:
        classifier = pretrained.find(hub.at_revision(name, config["model.revision"]), options)
    given_range = None if config["dataset.pixel_range"] is None else pixel_range.parse(config["dataset.pixel_range"])
    dataset = images.load(
        config.dataset.data_dir,
        config.dataset.eval_data,
        held_out=config.dataset.held_out,
        is_held_out_given=is_given(config, "dataset.held_out"),
        num_threads=config.dataset.num_threads,
        columns=config["dataset.columns"],
        accept=config.dataset.accept,
        classes=() if config["dataset.classes"] is None else loading.parse_classes(config["dataset.classes"]),
        encoding=config["dataset.encoding"],
        revision=config["dataset.revision"],
        train_split=None if config.dataset.train_split == defaults.train_split else config.dataset.train_split,
        eval_split=asked_splits.find_eval_split(config.dataset),
    )
    if name in NAMES:
        # Now that the images' shape is known, fit the built-in model's input to it.
        classifier = make_untrained(name, options, dataset.shape)
    chosen_range = loading.choose_pixel_range(
        dataset, given_range, classifier.preprocessing.pixel_range, config.dataset.accept
    )
    preprocessing = dataclasses.replace(classifier.preprocessing, pixel_range=chosen_range)
    return dataclasses.replace(classifier, preprocessing=preprocessing), dataset


def make_task(config: Plan) -> Task:
    """Build the task that trains `config.model` on the images of --data. Raises `ValueError` for bad input."""
    name = config.model.name
    classifier, dataset = classifier_and_data(config)
    classes = dataset.classes
    weights = classifier.weights
    keeps_head = weights is not None and sorted(weights.classes) == sorted(classes)
    if weights is not None and keeps_head:
        classes = list(weights.classes)  # in the order of the head
    graphdef, params, state = classifier.shapes(len(classes))
    pretrained_variables = None
    origin = "random weights"
    if weights is not None:
        origin = "its weights and its head"
        if not keeps_head:
            origin = "its weights and a new head"
            del params[HEAD]
        pretrained_variables = Variables(*weights.read((params, state)))
    start = f"{name} began with" if basis(config).stored else f"{name} begins with"
    processes.say(f"{start} {origin}; images are {classifier.preprocessing.describe()}")
    return Task(
        init=partial(_init_variables, classifier, classes),
        loss=Classification(partial(classifier.apply, graphdef), config.label_smoothing),
        train_data=images.Images(dataset.train, classes, classifier.preprocessing),
        eval_data=images.Images(dataset.evaluation, classes, classifier.preprocessing, dataset.origin),
        pretrained=pretrained_variables,
        mean_weight=1.0,
        best="accuracy",
        classes=classes,
        export=partial(exports.write, name=name, classifier=classifier, classes=classes),
    )


def make_named_task(config: Plan, *, with_data: bool) -> Task:
    """Build the task on a data set of TFDS that is not built in. Its export records classes and preprocessing."""
    from crossover_jax.finetuning.data import named  # they import TFDS, which is slow
    from crossover_jax.trainer.data import overlap

    if with_data:
        dataset, eval_set = named.load(config.dataset)
        if dataset.whole_splits:
            overlap.check(dataset.split, eval_set.split, dataset.whole_splits, config.dataset.accept)
    else:
        dataset = eval_set = named.describe(config.dataset, named.find(config.dataset))
    task = task_on(config, dataset, eval_set)
    name = config.model.name
    classifier = Classifier(name, config.model.options.to_dict(), exported_classifier.make_preprocessing(dataset))
    export = partial(exports.write, name=name, classifier=classifier, classes=dataset.classes)
    return dataclasses.replace(task, classes=dataset.classes, export=export)


def shared_settings(task: Task) -> dict[str, str | None]:
    """Return an image task's classes and pixel range as config values, so that other data can get the same.

    The result is empty for other tasks.
    """
    if not isinstance(task.train_data, images.Images):
        return {}
    ends = task.train_data.preprocessing.pixel_range
    return {
        "dataset.classes": json.dumps(list(task.classes), ensure_ascii=False),
        "dataset.pixel_range": None if ends is None else ",".join(f"{end:.17g}" for end in ends),
    }


def fixed_norm(config: Plan) -> str | None:
    """Choose a `norm` option that needs no batch statistics, or None if the model or the user has decided."""
    name = config.model.name
    if "norm" in config.model.options or "bn_groups" in config.model.options:
        return None
    if name in NAMES:
        return "group" if make_untrained(name, {}).has_batch_norm else None
    with silence():  # building the task prints the same messages
        classifier = pretrained.find(hub.at_revision(name, config["model.revision"]), {})
    return "frozen" if classifier.has_batch_norm else None


def _init_variables(classifier: Classifier, classes: Sequence[str], key: jax.Array) -> Variables:
    """Initialize a classifier at random, with a head of zeros if the other layers will be pretrained."""
    _, params, state = classifier.build(len(classes), key)
    if classifier.weights is not None:  # the gradients of a random head would disturb what the layers have learned
        params[HEAD] = jax.tree.map(jnp.zeros_like, params[HEAD])
    return Variables(params, state)
