"""Crossover-SGD inside the released MaxText, on real text. `make drill` installs MaxText, and runs these tests."""

import json
import os
import pathlib
import pickle
import shutil
import subprocess
import time

import numpy as np
import pytest

from crossover_jax.costs.exact_means import NORM_PROJECTIONS, default_all_reduce_bytes
from crossover_jax.trainer.launch.job import free_port
from crossover_jax.trainer.launch.supervisor import ProcessGroup
from tests.needs import find_trainer_python, in_pid_namespace
from tests.released.sources import unpacked

pytestmark = pytest.mark.tools

ROOT = pathlib.Path(__file__).parents[2]
SCRIPT = ROOT / "examples" / "trainers" / "maxtext_text.py"
SHORT = ["steps=200", "checkpoint_period=80", "dropout_rate=0.05"]
FROZEN = ["steps=2", "learning_rate=0", "gradient_clipping_threshold=0.125"]
ARRAYS = """
import pickle, sys, jax, numpy as np, orbax.checkpoint as ocp

reader = ocp.PyTreeCheckpointer()
shapes = reader.metadata(sys.argv[1]).item_metadata.tree
as_numpy = jax.tree.map(lambda _: ocp.RestoreArgs(restore_type=np.ndarray), shapes)
leaves = jax.tree.leaves_with_path(reader.restore(sys.argv[1], restore_args=as_numpy))
print(pickle.dumps({jax.tree_util.keystr(path, simple=True, separator="/"): x for path, x in leaves}).hex())
"""
# Resumes, and saves the state that it has restored as the checkpoint 0 of FOLDER/restored.
RESUMED = """
import sys
import maxtext_text, maxtext_crossover, orbax.checkpoint as ocp

compile_step = maxtext_text.train.aot_compile_step

def save_and_compile(step, args, *options, prefix):
    if prefix == "train":
        state = maxtext_crossover.to_checkpoint(args[0], None)
        ocp.PyTreeCheckpointer().save(f"{sys.argv[1]}/restored/text/checkpoints/0/items", state)
    return compile_step(step, args, *options, prefix=prefix)

maxtext_text.train.aot_compile_step = save_and_compile
maxtext_text.main()
"""
# Runs MaxText up to where it compiles the step, and shows that step to `look`.
STEP = """
import inspect, json, os, re, textwrap
import maxtext_text, jax
from flax import nnx
from maxtext.layers import attention_op

from crossover_jax._jaxpr.cudnn import assuming_cudnn
from crossover_jax._jaxpr.reading import equations, named_axes
from crossover_jax.backends import gpus
from crossover_jax.costs.compiled import traffic

def compiled(step, args):
    found = traffic(step.lower(*args).compile().as_text(), jax.tree.leaves(args)[0].sharding.mesh, "diloco")
    program = [x for x in equations(step.trace(*args).jaxpr) if "diloco" in named_axes(x)]
    weights = jax.tree.leaves(nnx.filter_state(args[0].inner_state.model, nnx.Param))
    return {
        "shapes": [x.shape[1:] for x in weights],
        "sent": {x.operation: x.bytes_per_worker for x in found if x.bytes_per_worker},
        "sums": sum(x.primitive.name == "psum" and any(v.aval.shape for v in x.invars) for x in program),
        "primitives": sorted({x.primitive.name for x in program} - {"axis_index"}),
        "parameters": sum(x.size for x in jax.tree.leaves(args[0].params)),
        "outside_workers": sum(x.size for x in jax.tree.leaves(args[0]) if "diloco" not in x.sharding.spec),
    }

def lowered_for_tpus(step, args):
    # MaxText chooses its kernel by the devices' platform.
    source = textwrap.dedent(inspect.getsource(attention_op.AttentionOp.apply_attention))
    exec(source.replace("self.mesh.devices[(0,) * self.mesh.devices.ndim].platform", "'tpu'"), vars(attention_op))
    attention_op.AttentionOp.apply_attention = attention_op.apply_attention
    text = step.trace(*args).lower(lowering_platforms=("tpu",)).as_text()
    return {name: text.count(name) for name in ("tpu_custom_call", "splash", "collective_permute")}

def lowered_for_gpus(step, args):
    gpus.mesh_platform = lambda: "gpu"
    count_tokens = jax.jit(lambda *args: step(*args)[1]["scalar"]["learning/total_weights"])
    with assuming_cudnn():
        whole, counting = (x.trace(*args).lower(lowering_platforms=("cuda",)).as_text() for x in (step, count_tokens))
    queries = re.findall(r"__cudnn\\$fmha.*? : \\(tensor<(\\w+)>", whole)
    return {"queries": queries, "metrics_wait_for_gossip": "collective_permute" in counting}

def report(step, args, *_, **__):
    print("FOUND", json.dumps({look}(step, args)), flush=True)
    os._exit(0)

maxtext_text.train.aot_compile_step = report
maxtext_text.main()
"""
# Starts MaxText with each list of arguments, in one process because its import is slow, and prints the refusals.
REFUSALS = """
import json, os, sys
from unittest import mock
import maxtext_text, jax

maxtext_text.train.train_utils.maybe_apply_dcn_throttling = lambda _: sys.exit()  # its first call after the set-up
found = {}
for name, sys.argv[1:] in json.loads(sys.argv[1]).items():
    os.environ.pop("NCCL_LAUNCH_ORDER_IMPLICIT", None)
    try:
        with mock.patch.object(jax, "default_backend", lambda: "gpu" if name.endswith("on_gpus") else "cpu"):
            maxtext_text.main()
    except (ValueError, SystemExit) as error:
        found[name] = str(error)
print("FOUND", json.dumps(found | {"environment": os.environ.get("NCCL_LAUNCH_ORDER_IMPLICIT")}))
"""
# Trains, and prints what the last state and the programs hold.
TRAINED = """
import json
import maxtext_text

train, found = maxtext_text.train, {"options": {}}
compile_step, train_loop = train.aot_compile_step, train.train_loop

def compile_and_look(step, args, *options, prefix):
    found["options"][prefix] = dict(step.lower(*args)._lowering._compiler_options_kvs)
    return compile_step(step, args, *options, prefix=prefix)

def train_and_look(*args, **options):
    decoder = train_loop(*args, **options).inner_state.model.decoder
    found["kernel"] = decoder.dense_layers.mlp.wi_0.kernel[...].tolist()
    found["bias"] = decoder.moe_layers.DeepSeekMoeBlock_0.MoeBlock_0.gate.bias[...].tolist()
    print("FOUND", json.dumps(found))

train.aot_compile_step, train.train_loop = compile_and_look, train_and_look
maxtext_text.main()
"""
EXPERTS = """model_name=deepseek3-tiny override_model_config=true base_num_decoder_layers=3 first_num_dense_layers=2
    num_experts_per_tok=2 routed_bias_update_rate=0.125 use_tokamax_gmm=true"""
LOCAL = "local_checkpoint_directory=local local_checkpoint_period=1"
REFUSED_SETTINGS = {
    "spikes": ("skip_step_on_spikes=true", "`skip_step_on_spikes` must be off with gossip"),
    "rounding": ("param_update_stochastic_rounding=true", "`param_update_stochastic_rounding` must be off"),
    "emergency": (f"enable_emergency_checkpoint=true {LOCAL}", "`enable_emergency_checkpoint` must be off"),
    "multi_tier": (
        f"enable_multi_tier_checkpointing=true multi_tier_checkpointing_backup_interval_minutes=1 {LOCAL}",
        "`enable_multi_tier_checkpointing` must be off",
    ),
    "single_replica": (
        "enable_single_replica_ckpt_restoring=true colocated_python_checkpointing=true enable_single_controller=true",
        "would restore one worker's state for all",
    ),
    "plain_adam": ("opt_type=adam_pax", "set `opt_type=adamw`"),
    "transformer_engine": ("attention=cudnn_flash_te", "take `cudnn_flash_jax`"),
    "flash_on_gpus": ("attention=flash", "needs the package jax-triton on GPUs"),
    "default_on_gpus": ("attention=autoselected max_target_length=128", "needs the package jax-triton on GPUs"),
}
OTHER_OPTIMIZERS = {
    "sgd": "opt_type=sgd",
    "optax_muon": "opt_type=muon muon_type=optax_muon decoder_block=llama2",
    "maxtext_muon": "opt_type=muon muon_type=maxtext_muon decoder_block=llama2",
}
REFUSED_CHECKPOINTS = {  # the fixture that wrote it, the settings of the restart, and the message
    "ordinary_run": ("ordinary", "", "written without gossip: take a new `run_name` and `load_parameters_path="),
    "more_workers": ("whole", "--workers=4", "has 2 workers, got 4: resume with 2"),
    "other_optimizer": ("whole", "opt_type=sgd", "has another optimizer or model"),
}


def command(*arguments, devices=4, root=ROOT):
    """Return the arguments of `Popen` for MaxText's Python."""
    environment = os.environ | {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": str(devices), "NO_GCE_CHECK": "true"}
    environment["PYTHONPATH"] = os.pathsep.join([str(root), str(root / SCRIPT.parent.relative_to(ROOT))])
    return {"args": in_pid_namespace([find_trainer_python("maxtext"), *map(str, arguments)]), "env": environment}


def run(*arguments, **options):
    return subprocess.run(**command(*arguments, **options), check=True, stdout=subprocess.PIPE, text=True).stdout


def read_checkpoint(folder, step):
    return pickle.loads(bytes.fromhex(run("-c", ARRAYS, folder / f"text/checkpoints/{step}/items")))


def select(arrays, part):
    """Return the arrays whose names contain `part`, by what follows it."""
    found = {name.partition(part)[2].removeprefix("params/"): x for name, x in arrays.items() if part in name}
    assert found
    return found


def as_bytes(arrays):
    return {name: x.tobytes() for name, x in arrays.items()}


def train_in_two_processes(folder, kill_at=None):
    address = f"127.0.0.1:{free_port()}"
    with ProcessGroup() as group:
        for i in range(2):
            options = command(SCRIPT, folder, *SHORT, "--process", address, 2, i, devices=2)
            group.start(options["args"], env=options["env"])
        while not group.poll(grace=5):
            if kill_at and (folder / "text" / "checkpoints" / str(kill_at)).exists():
                return  # which kills both
            time.sleep(0.05)
        assert not kill_at
        assert not group.first_failures


def read_metrics(folder):
    return map(json.loads, (folder / "process-0" / "metrics.jsonl").read_text().splitlines())


def held_out_loss(folder):
    return [row["eval/avg_loss"] for row in read_metrics(folder) if "eval/total_loss" in row][-1]


def load(folder):
    return f"load_parameters_path={folder}/text/checkpoints/199/items"


def find(program, *arguments, devices):
    return json.loads(run("-c", program, *arguments, devices=devices).partition("FOUND")[2].splitlines()[0])


def look_at_step(look, *arguments, devices):
    return find(STEP.replace("{look}", look), *arguments, devices=devices)


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """The folder of a run of two workers with FSDP, each a process, that nothing interrupted."""
    train_in_two_processes(folder := tmp_path_factory.mktemp("whole"))
    return folder


@pytest.fixture(scope="module")
def ordinary(whole, tmp_path_factory):
    """The folder of a run of MaxText alone, which loaded the weights of `whole` and kept them."""
    folder = tmp_path_factory.mktemp("ordinary")
    run(SCRIPT, folder, "--exchange=allreduce", load(whole), *FROZEN, "eval_start_step=0")
    return folder


@pytest.fixture(scope="module")
def finetuned(whole, tmp_path_factory):
    """The folder of a run with gossip, which loaded the weights of `whole` and kept them."""
    run(SCRIPT, folder := tmp_path_factory.mktemp("finetuned"), load(whole), *FROZEN)
    return folder


@pytest.fixture(scope="module")
def refusals(whole, ordinary, finetuned, tmp_path_factory):
    folders, root = {"whole": whole, "ordinary": ordinary, "finetuned": finetuned}, tmp_path_factory.mktemp("refused")
    starts = {name: settings for name, (settings, _) in REFUSED_SETTINGS.items()} | OTHER_OPTIMIZERS
    resumed = {"same": ("finetuned", load(whole), ""), "no_initial_weights": ("finetuned", "", "")}
    for name, (fixture, settings, _) in (REFUSED_CHECKPOINTS | resumed).items():
        shutil.copytree(folders[fixture], root / name)
        starts[name] = settings
    return find(REFUSALS, json.dumps({name: [str(root / name), *x.split()] for name, x in starts.items()}), devices=4)


@pytest.fixture(scope="module")
def eight_workers(tmp_path_factory):
    """What is left after three steps of a small DeepSeek, on eight workers with FSDP."""
    settings = "--workers=8 steps=3 enable_checkpointing=false compile_xla_flags=--xla_cpu_prefer_vector_width=128"
    return find(TRAINED, tmp_path_factory.mktemp("eight"), *EXPERTS.split(), *settings.split(), devices=16)


def test_a_killed_run_resumes_bitwise(whole, tmp_path):
    train_in_two_processes(tmp_path, kill_at=80)
    assert not (tmp_path / "text/checkpoints/199").exists()
    train_in_two_processes(tmp_path)
    expected, resumed = (as_bytes(read_checkpoint(x, 199)) for x in (whole, tmp_path))
    assert select(expected, "inner_state/opt_state")
    assert resumed == expected
    assert held_out_loss(tmp_path) == held_out_loss(whole)


def test_maxtext_alone_loads_the_model_that_was_evaluated(whole, ordinary):
    assert held_out_loss(ordinary) == pytest.approx(held_out_loss(whole), rel=1e-5)


def test_workers_that_begin_with_loaded_weights_keep_them(finetuned, ordinary):
    loaded = select(read_checkpoint(ordinary, 1), "params/")
    for name, weights in select(read_checkpoint(finetuned, 1), "inner_state/params/").items():
        assert (weights == loaded[name]).all()


def test_the_workers_mean_gradient_is_clipped_as_with_data_parallelism(ordinary, finetuned):
    def read_gradients(folder, average):
        moments = (select(read_checkpoint(folder, step), "/mu/").values() for step in (0, 1))
        first, second = (np.concatenate([average(x).ravel() for x in each]) for each in moments)
        return np.stack([first, second - 0.9 * first])

    expected, found = read_gradients(ordinary, lambda x: x), read_gradients(finetuned, lambda x: x.mean(0))
    by_own_norms, by_last_ratio = np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1)
    assert by_last_ratio < 0.15 < 0.25 < by_own_norms  # the first step has no statistics, and the ratio varies by batch


@pytest.mark.parametrize(
    ("version", "optimizer"), [("0.12", "adamw"), ("0.12", "adam_pax"), ("0.13", "adamw"), ("0.13", "muon")]
)
def test_a_run_of_an_earlier_release_goes_on(version, optimizer, tmp_path, tmp_path_factory):
    root, old, new = unpacked(version, tmp_path_factory, ["crossover_jax", "examples"]), tmp_path / "a", tmp_path / "b"
    settings = ["steps=60", "checkpoint_period=40", f"opt_type={optimizer}", "decoder_block=llama2"]
    run(root / SCRIPT.relative_to(ROOT), old, *settings, root=root)
    shutil.copytree(old, new, ignore=shutil.ignore_patterns("59", "metrics.jsonl"))
    run("-c", RESUMED, new, *settings)

    stored, restored = read_checkpoint(old, 40), read_checkpoint(new / "restored", 0)
    for part in ("inner_state/params/", "inner_state/step", "/mu/", "/nu/", *["/2/count"] * (optimizer == "adamw")):
        assert as_bytes(select(restored, part)) == as_bytes(select(stored, part))

    before, after = ({row["step"]: row["learning/loss"] for row in read_metrics(x)} for x in (old, new))
    assert after[41] == pytest.approx(before[41], rel=1e-6)
    assert after == pytest.approx({step: before[step] for step in range(41, 60)}, rel=0.01)


def test_the_loss_is_near_that_of_data_parallelism_and_far_from_that_without_an_exchange(whole, tmp_path):
    losses = {"gossip": held_out_loss(whole)}
    for exchange in ("allreduce", "none"):
        run(SCRIPT, tmp_path / exchange, f"--exchange={exchange}", *SHORT)
        losses[exchange] = held_out_loss(tmp_path / exchange)
    print(losses)
    assert losses["gossip"] < 1.03 * losses["allreduce"] < losses["none"]


def test_only_messages_and_metrics_cross_workers_and_no_copy_is_unused(tmp_path):
    found = look_at_step("compiled", tmp_path, "--workers=4", "gradient_accumulation_steps=2", devices=8)
    print(found)
    assert found["sent"].keys() == {"all-to-all", "all-reduce"}
    assert 1 <= found["sent"]["all-to-all"] / found["parameters"] < 1.01  # int8
    shapes = [tuple(shape) for shape in found["shapes"]]
    means = default_all_reduce_bytes(shapes, 0, 4, optimizer="adamw") + 4 * (NORM_PROJECTIONS + 2)
    assert 0 < found["sent"]["all-reduce"] - 1.5 * means < 200  # the metrics
    assert found["sums"] == 1  # clipping has none of its own
    assert found["primitives"] == ["all_to_all", "psum"]  # workers do not agree on the step by a `pmax`
    assert found["outside_workers"] == 1  # the step


def test_the_step_lowers_for_tpus_with_splash_attention(tmp_path):
    found = look_at_step(
        "lowered_for_tpus", tmp_path, "attention=flash", "max_target_length=128", "head_dim=128", devices=4
    )
    assert all(found.values()), found


def test_the_step_lowers_for_gpus_with_cudnn_attention_on_shards_and_metrics_after_gossip(tmp_path):
    settings = "attention=cudnn_flash_jax", "dtype=bfloat16", "ici_tensor_parallelism=2"
    found = look_at_step("lowered_for_gpus", tmp_path, *settings, devices=8)
    assert found["queries"] == 2 * ["8x64x1x32xbf16"]  # forward and backward: a quarter of the batch, one of two heads
    assert found["metrics_wait_for_gossip"]


def test_eight_workers_agree_along_the_directions_of_the_low_rank_mean(eight_workers):
    kernel = np.array(eight_workers["kernel"])
    assert kernel.shape == (8, 64, 2, 128)  # the layers are stacked on a worker's second axis
    spread = np.linalg.svd((kernel - kernel.mean(0)).reshape(-1, 128), compute_uv=False)
    assert (spread < 0.01 * np.median(spread)).sum() == 4  # the default rank


def test_workers_average_the_biases_of_their_routers(eight_workers):
    steps = np.array(eight_workers["bias"]) / 0.125
    assert (steps == steps[0]).all()
    assert (steps % 1).any()  # a worker alone takes whole steps
    assert 2 < np.abs(steps).max() <= 3


def test_training_and_evaluation_get_the_flags_for_xla(eight_workers):
    flags = {"xla_cpu_prefer_vector_width": "128"}
    assert eight_workers["options"] == {"train": flags, "eval": flags}


@pytest.mark.parametrize("name", [*REFUSED_SETTINGS, *REFUSED_CHECKPOINTS])
def test_a_start_that_gossip_cannot_serve_is_refused(name, refusals):
    assert (REFUSED_SETTINGS | REFUSED_CHECKPOINTS)[name][-1] in refusals[name]


def test_a_run_from_loaded_weights_resumes_with_or_without_their_path(refusals):
    assert refusals["same"] == refusals["no_initial_weights"] == ""


@pytest.mark.parametrize("name", OTHER_OPTIMIZERS)
def test_sgd_and_muon_start(name, refusals):
    assert refusals[name] == ""


def test_the_adapter_sets_the_environment_of_nccl(refusals):
    assert refusals["environment"] == "1"
