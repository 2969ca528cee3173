"""Resolves commands for made-up hosts, without training."""

import json
import pathlib
import sysconfig

from PIL import Image

from crossover_jax.commands import training
from crossover_jax.trainer.cli.parsing import read_command_line
from crossover_jax.trainer.hardware.cluster import Cluster
from crossover_jax.trainer.models.target import Target
from crossover_jax.trainer.settings import search
from crossover_jax.trainer.settings.checks import as_json, check_settings
from crossover_jax.trainer.settings.origins import origins_text
from crossover_jax.trainer.settings.request import make_request
from crossover_jax.trainer.settings.resolve import choose_defaults, pin_inputs, resolve
from crossover_jax.trainer.settings.stored import NEW_RUN, restore_plan

ROOT = pathlib.Path(__file__).parents[3]
ONE_DEVICE = Cluster(Target("cpu"), "cpu", 1, 1, None)
FILES = {
    "llama/config.json": json.dumps({"model_type": "llama"}),
    "resnet/config.json": json.dumps({"model_type": "resnet"}),
    "my_algorithm.py": "def make_algorithm(optimizer, **options): ...",
    "my_config.yaml": "base: lm\nnum_workers: 4\ndataset: {data_dir: texts}\nmodel.options.num_layers: 3",
    "my_config.py": """
from crossover_jax.trainer.configs import lm

def get_config():
    config = lm.get_config()
    config.num_workers = 4
    config.dataset.data_dir = "texts"
    config.model.options.num_layers = 3
    return config
""",
}


def write_inputs(folder):
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    (folder / "photos" / "cats").mkdir(parents=True)
    Image.new("RGB", (4, 4)).save(folder / "photos" / "cats" / "a.jpg")
    (folder / "paper").symlink_to(ROOT / "experiments")


def parse_command(*words):
    return read_command_line(training.TRAIN, words).config


def parse_request(*words):
    return make_request(parse_command(*words))


def settle(config, cluster, devices=None, recorded=NEW_RUN):
    """Return what `train` makes of a config on this cluster."""
    return resolve(restore_plan(make_request(config), recorded), cluster, devices)


def resolve_without_task(config, cluster=ONE_DEVICE, recorded=NEW_RUN):
    """Apply the rules that need no data, to the config's own algorithm."""
    config = pin_inputs(restore_plan(make_request(config), recorded))
    if not config.basis.is_unchanged:
        config = search.choose_workers(choose_defaults(config), cluster)
        config = search.first_that_fits(config, [{}], cluster, search.plan_language_task(config, cluster)).config
    check_settings(config)
    return config


def resolve_for_hosts(config, hosts=4, recorded=NEW_RUN):
    return resolve_without_task(config, Cluster(Target("cpu"), "cpu", hosts, 2, None), recorded)


def get_stable_values(config, **where):
    """Return a config's resolved values, except those that depend on the day or the machine."""
    values = as_json(resolve_for_hosts(config, **where))
    values["dataset.data_dir"] = values["dataset.data_dir"].replace(sysconfig.get_path("stdlib"), "STDLIB")
    return values | {"dataset.date": None}


def store(config, **options):
    config = resolve_for_hosts(config, **options)
    pathlib.Path("config.json").write_text(json.dumps(as_json(config)))
    pathlib.Path("origins.json").write_text(origins_text(config))
