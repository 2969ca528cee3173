"""Two islands of the example end with one model, whose loss is far below the variance of the target, one half."""

import concurrent.futures
import re

from examples.pretraining import islands_in_a_hook


def test_both_islands_count_and_end_with_one_model(tmp_path, capsys):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        first, second = pool.map(islands_in_a_hook.main, [[str(tmp_path), name, "--steps=600"] for name in "ab"])
    assert first == second < 0.25
    assert min(map(int, re.findall(r"(\d+) changes", capsys.readouterr().out))) > 20
