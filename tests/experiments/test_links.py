"""The manual's step times follow from a compiled program, as counted by hand."""

import jax
import numpy as np
import pytest

from experiments import compile_8b, kernel_times, links
from tests.gpus import gpu_devices
from tests.pages import ROOT

PROGRAM = """
%slice (stack: f32[4,100]) -> f32[1,100] {
  %stack = f32[4,100]{1,0} parameter(0)
  ROOT %row = f32[1,100]{1,0} dynamic-slice(%stack)
}
%layer (x: bf16[3,5]) -> bf16[3,3] {
  %x = bf16[3,5]{1,0} parameter(0)
  %start = bf16[3,5]{1,0} all-reduce-start(%x), replica_groups={{0,1}}
  %beside = bf16[3,3]{1,0} dot(%x, %x), lhs_contracting_dims={1}, rhs_contracting_dims={1}
  %done = bf16[3,5]{1,0} all-reduce-done(%start)
  %after = bf16[5,5]{1,0} custom-call(%x, %x), custom_call_target="__cublas$gemm", {"lhs_contracting_dimensions":["0"]}
}
ENTRY %main (weights: f32[4,100]) -> f32[1,100] {
  %weights = f32[4,100]{1,0} parameter(0)
  %loop = bf16[3,3]{1,0} while(%weights), body=%layer, backend_config={"known_trip_count":{"n":"4"}}
  ROOT %first = f32[1,100]{1,0} fusion(%weights), calls=%slice
}
"""


def test_kernels_take_the_time_of_their_flops_or_bytes(monkeypatch):
    monkeypatch.setattr(kernel_times, "MATMUL_FLOPS", 1.0)
    monkeypatch.setattr(kernel_times, "MEMORY_BANDWIDTH", 100.0)
    replay = kernel_times.TimedReplay(PROGRAM, jax.sharding.Mesh(np.array(jax.devices()[:2]), ("worker",)))
    assert replay.compute_seconds == 4 * (90 + 150) + 8
    assert (replay.sizes, replay.hidden_seconds) == ({"start": 4 * 30}, {"start": 4 * 90})


def test_kernels_at_half_speed_expose_half_of_a_hidden_transfer():
    row = {"compute_seconds": 4, "sent_bytes": 12.5e9, "overlapping_messages": "[[12.5e9, 4]]"}  # 2 s at 50 Gbit/s
    rows = {"allreduce": row}
    assert [links.compute_slowdown(rows, "allreduce", 50, speed) for speed in (1.0, 0.5)] == [1.0, 1.25]


def test_the_manual_has_the_table_of_conditions():
    assert links.format_conditions() in (ROOT / "docs/overlap.md").read_text()


def test_stored_lines_give_the_table_and_the_plot(tmp_path):
    path = tmp_path / "results.csv"
    blocking = {"gib_per_gpu": 20, "sent_bytes": 25e9, "overlapping_share": 0, "compute_seconds": 4}
    for line in compile_8b.LINES:
        compile_8b.store_row(path, {"line": line, **blocking, "overlapping_messages": "[]"})
    overlapped = {"overlapping_share": 0.9, "compute_seconds": 4.03, "overlapping_messages": "[[22.5e9, 0.63]]"}
    compile_8b.store_row(path, {"line": "allreduce_overlap"} | blocking | overlapped)
    rows = links.read_rows(path)
    assert links.format_table(rows).splitlines()[2:5:2] == [  # 200 Gbit take 0.5 s and 4 s
        "| AllReduce in bfloat16 | 20 | 25 | 0 % | 4.00 | 1.12 | 2.00 | 1000 Gbit/s |",
        "| in bfloat16, overlapped | 20 | 25 | 90 % | 4.03 | 1.02 | 1.85 | 250 Gbit/s |",
    ]
    links.draw_plot(rows, tmp_path / "links.svg")
    assert all(label in (tmp_path / "links.svg").read_text() for label in links.LABELS.values())


@pytest.mark.gpus
@pytest.mark.slow
@pytest.mark.full_compilation
@pytest.mark.parametrize(
    ("line", "bytes_per_parameter", "share"),
    [
        ("allreduce", 3.5, 0),
        ("allreduce_int8", 1.75 * 65 / 64, 0),
        ("allreduce_overlap", 3.5, 1),
        ("crossover_overlap", 65 / 64, 1),
        ("crossover_stream", 65 / 64 / 4, 1),
        ("diloco", 1.75 * 17 / 64 / 27, 1),
    ],
)
def test_a_small_model_sends_the_bytes_of_its_algorithm(line, bytes_per_parameter, share, tmp_path):
    settings = compile_8b.LINES[line] | {"mean_rank": 0, "dataset.sequence": 128, "inner.fsdp": 2, "batch_size": 128}
    sizes = {"hidden_size": 512, "intermediate_size": 1024, "num_attention_heads": 8, "vocab_size": 512}
    row = compile_8b.measure_step(compile_8b.make_config(settings, tmp_path, **sizes), gpu_devices("h100:8x2"))
    print(row)
    assert row["sent_bytes"] == pytest.approx(bytes_per_parameter * row["parameters"], rel=0.05)
    assert row["overlapping_share"] == pytest.approx(share, abs=0.1)
