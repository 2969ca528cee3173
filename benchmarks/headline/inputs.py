"""Makes what all arms share: the first adapter, each host's rows, the held-out rows, the schedule and the keys."""

import jax
import ml_collections
import numpy as np

from benchmarks.headline.settings import HOSTS, RANK, Settings
from crossover_jax.finetuning.data import documents
from crossover_jax.finetuning.huggingface import hub, pretrained, saving, weights
from crossover_jax.finetuning.tasks import language
from crossover_jax.islands.network.keys import make_keys
from crossover_jax.trainer.configs import finetune
from crossover_jax.trainer.core.schedules import learning_rate_schedule
from crossover_jax.trainer.data.batches import shuffle_indices

ISLANDS = "abcd"  # their names, by host


def config_of(settings: Settings) -> ml_collections.ConfigDict:
    config = finetune.get_config()
    config.update_from_flattened_dict(settings.config_keys())
    return config


def prepare(settings: Settings) -> None:
    """Needs the Hub if the model is there, so it comes before the laboratory. Does nothing a second time."""
    if settings.is_prepared:
        return
    _write_adapter(settings)
    _write_rows(settings)
    make_keys(str(settings.keys), ISLANDS)
    schedule = learning_rate_schedule(config_of(settings), settings.steps)
    np.save(settings.schedule, jax.jit(schedule)(np.arange(settings.steps)))


def _write_adapter(settings: Settings) -> None:
    """A new adapter, whose base is a local folder."""
    config = finetune.get_config()
    config.model.name = str(hub.model_folder(settings.model))
    config.lora.rank = RANK
    model = language.model_of(config)
    adapters = jax.jit(lambda key: model.build(key)[2])(jax.random.key(settings.seed))
    settings.adapter.mkdir(exist_ok=True)
    named = weights.as_named(adapters)
    saving.write_adapter(settings.adapter, model.source, model.lora, named, "Not trained.", has_chats=False)


def _write_rows(settings: Settings) -> None:
    """The seed draws each host's rows from its text. Held-out rows are the same for all seeds."""
    tokenizer = pretrained.open_model(str(settings.adapter)).tokenizer
    fraction = finetune.get_config().dataset.held_out
    trained = []
    held_out = []
    for text in settings.texts:
        train, evaluation = documents.load(text, None, tokenizer, sequence=settings.sequence, held_out=fraction)
        if len(evaluation) < settings.held_out_rows:
            raise ValueError(
                f"`--held_out_rows` must be at most the {len(evaluation)} rows that are held out of {text}, got "
                f"{settings.held_out_rows}: take a longer text."
            )
        trained.append(train.read(shuffle_indices(np.arange(settings.steps), len(train), settings.seed), None))
        held_out.append(evaluation.read(shuffle_indices(np.arange(settings.held_out_rows), len(evaluation), 0), None))
    settings.rows().parent.mkdir(exist_ok=True)
    for path_of, batches in ((settings.rows, trained), (settings.held_out, held_out)):
        np.savez(path_of(), **jax.tree.map(lambda *arrays: np.stack(arrays, axis=1), *batches))
        for host in range(HOSTS):
            np.savez(path_of(host), **batches[host])
