"""The trainer's step for Llama 8B on eight hosts of eight H100s, with each line of advice that claims to overlap."""

import pytest

from benchmarks import which_gpu
from crossover_jax.costs.advice_keys import name_algorithm, translate_exchange
from crossover_jax.costs.overlap import overlap
from crossover_jax.trainer import preflight
from crossover_jax.trainer.hardware.gpus import GIB
from crossover_jax.trainer.hardware.memory import total_bytes
from crossover_jax.trainer.planning.programs import AbstractRun
from experiments import compile_8b as workload
from experiments import links
from experiments.kernel_times import TimedReplay
from tests.gpus import gpu_devices
from tests.launches import advice_with_overlap, compile_and_read_launches, hides_its_only_message, queues_no_message

LINES = advice_with_overlap(8)


class Planned(Exception):
    """Ends a preflight before it compiles the programs that this test does not read."""


def stop(run):
    raise Planned(run)


def compile_8b(algorithm, keys, micro_batches, tmp_path, monkeypatch):
    """Return the step's launches, its reported overlap and its GiB per GPU."""
    config = which_gpu.config_of(which_gpu.Case("8B", "full", "", sequence=4096), tmp_path)
    config.algorithm = algorithm
    config.model.options.remat = True
    layout = {"inner.fsdp": 8, "batch_size": 128 * micro_batches, "micro_batches": micro_batches}
    config.update_from_flattened_dict(layout | keys)
    monkeypatch.setattr(preflight, "_sent_bytes", lambda *args, **kwargs: {})
    monkeypatch.setattr(AbstractRun, "compile_exchange", stop)
    with pytest.raises(Planned) as planned:
        preflight.preflight(config, gpu_devices("h100:8x8"))
    (run,) = planned.value.args

    compiled, launches = compile_and_read_launches(run.trace_step().lower(), tmp_path / "dump", run.compiler_options)
    gibibytes = total_bytes(compiled.memory_analysis()) / GIB
    print(f"{gibibytes:.1f} GiB per GPU")
    return launches, overlap(compiled.as_text(), run.mesh), gibibytes


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize("micro_batches", [1, 4])
@pytest.mark.parametrize("line", LINES)
def test_8b_has_one_message_in_flight_and_fits(line, micro_batches, tmp_path, monkeypatch):
    algorithm = name_algorithm(LINES[line])
    keys = translate_exchange(LINES[line], algorithm)
    launches, reported, gibibytes = compile_8b(algorithm, keys, micro_batches, tmp_path, monkeypatch)
    assert hides_its_only_message(launches, has_mean=LINES[line].rank != 0), launches
    assert (reported.share, reported.queued) == (pytest.approx(1, abs=0.01), 0)
    assert reported.messages <= 2  # gossip, and one collective for all exact means
    blocking_over_hidden = 1 / reported.byte_share - 1  # a stream shortens only the hidden message
    assert blocking_over_hidden < (0.01 if LINES[line].rank == 0 else 0.03) * LINES[line].stream
    assert gibibytes < 64


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize("micro_batches", [1, 4])
def test_8b_overlaps_allreduce_with_one_message_in_flight(micro_batches, tmp_path, monkeypatch):
    keys = {"allreduce.overlap": True, "allreduce.wire": "bfloat16"}
    launches, reported, gibibytes = compile_8b("allreduce", keys, micro_batches, tmp_path, monkeypatch)
    assert queues_no_message(launches), launches
    assert reported.queued == 0
    assert reported.byte_share > 0.85
    assert gibibytes < 40


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize(("hosts", "stream", "max_bytes"), [(8, 1, 1.1), (32, 1, 1.1), (8, 4, 0.3)])
def test_8b_from_scratch_sends_few_bytes_per_parameter_in_little_more_memory(hosts, stream, max_bytes, tmp_path):
    keys = {"algorithm": "crossover_overlap", "crossover_overlap.stream": stream}
    config = workload.make_config(keys | {"num_workers": hosts, "batch_size": 64 * hosts}, tmp_path)
    run = preflight.make_abstract_run(config, gpu_devices(f"h100:{hosts}x8"))
    compiled, launches = compile_and_read_launches(run.trace_step().lower(), tmp_path / "dump", run.compiler_options)
    reported, replay = overlap(compiled.as_text(), run.mesh), TimedReplay(compiled.as_text(), run.mesh)
    gibibytes, eight_hosts = total_bytes(compiled.memory_analysis()) / GIB, links.read_rows()["crossover_overlap"]
    print(f"{gibibytes:.1f} GiB per GPU, {replay.compute_seconds:.3f} s of compute, bytes: {replay.sizes}")
    assert hides_its_only_message(launches, has_mean=True), launches
    assert (reported.share, reported.messages, reported.queued) == (pytest.approx(1, abs=0.01), 2, 0)
    assert sum(replay.sizes.values()) < max_bytes * int(eight_hosts["parameters"])
    assert gibibytes < 30.3  # pure gossip of one peer takes 29.6 GiB with JAX 0.10
