"""The pages are correct: programs and commands run, links resolve, and what they name exists.

A block that cannot run here begins with a comment `# Needs ...`; its commands are only parsed. The rows of results
that a page shows must be those of the CSV files, and every figure of the README must follow from a stored result.
"""

import argparse
import collections
import importlib
import importlib.util
import os
import re
import subprocess
import sys
import tomllib

import jax
import numpy as np
import optax
import pytest

import crossover_jax as cj
from benchmarks.headline import results as headline
from benchmarks.race import results as race
from benchmarks.speed import one_call
from crossover_jax.__main__ import COMMANDS
from crossover_jax.__main__ import main as crossover_jax
from crossover_jax.commands.parser import parse
from crossover_jax.costs import extra_steps
from crossover_jax.sweeps.arms import make_plan
from crossover_jax.sweeps.grid import read_grid
from crossover_jax.trainer.configs import default
from crossover_jax.trainer.configs.keys import SHORT
from crossover_jax.trainer.files import csv_rows
from crossover_jax.trainer.reporting.intervals import paired
from crossover_jax.trainer.settings import files as config_formats
from crossover_jax.trainer.settings.checks import flat_settings
from crossover_jax.trainer.settings.loading import SHIPPED
from experiments import links
from experiments.finetuning import report
from experiments.paper import speed
from experiments.paper.claims import batch_tables, verdict_table, worker_tables
from experiments.studies import many_workers, slow_links
from experiments.studies import one_call as one_call_study
from tests.pages import ROOT, blocks, commands, commands_of_the_readme_s_table, config_files
from tests.tiers import PARTS
from tests.trainer import made_up, photos

PAGES = [
    *sorted(ROOT.glob("*.md")),
    *sorted((ROOT / "docs").glob("*.md")),
    *sorted((ROOT / "experiments").rglob("README.md")),
    *sorted((ROOT / "benchmarks").rglob("README.md")),
]
NEEDS = "# Needs"
FREE_KEYS = ("model.options.", "algorithm_options.", "optimizer_options.")  # the user's own code declares these


def name_of(page):
    return str(page.relative_to(ROOT))


def is_marked(block):
    return block.lstrip().startswith(NEEDS)


def slug(heading):
    """The anchor that GitHub gives a heading."""
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def anchors(page):
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    return [slug(heading) for heading in re.findall(r"^#+ (.*)$", prose, re.MULTILINE)]


# Text


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_links_lead_somewhere(page):
    for target in re.findall(r"\]\((?!https?:)([^)]+)\)", page.read_text()):
        path, _, anchor = target.partition("#")
        file = page.parent / path if path else page
        assert file.exists(), target
        if anchor:
            assert anchors(file).count(anchor) == 1, target


def linked_pages(page):
    return {(page.parent / path).resolve() for path in re.findall(r"\]\(([^)#]+\.md)[)#]", page.read_text())}


def test_every_page_is_in_the_readme_or_in_the_index_of_its_folder():
    for page in PAGES:
        folders = page.relative_to(ROOT).parts[:-1]
        index = ROOT / folders[0] / "README.md" if len(folders) > 1 else ROOT / "README.md"
        assert page == index or page in linked_pages(index), page


def test_the_index_of_benchmarks_names_every_program():
    index = (ROOT / "benchmarks" / "README.md").read_text()
    programs = {path.name for path in ROOT.glob("benchmarks/*.py")} - {"tables.py"}
    programs |= {f"{path.parent.name}/" for path in ROOT.glob("benchmarks/*/*.py")}
    assert {name for name in programs if f"`{name}`" not in index} == set()


def test_pages_that_the_code_names_exist():
    for top in ("crossover_jax", "benchmarks", "examples", "experiments"):
        for file in (ROOT / top).rglob("*"):
            if file.suffix in (".py", ".sh", ".sbatch", ".yaml"):
                for page in re.findall(r"\b(?:docs|experiments|benchmarks)/[\w/]+\.md", file.read_text()):
                    assert (ROOT / page).exists(), (file, page)


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_lines_can_be_read(page):
    text = re.sub(r"\]\([^)\n]*\)", "]", page.read_text())  # link targets do not count
    assert [line for line in text.splitlines() if len(line) > 120 and not line.startswith("|")] == []


@pytest.mark.parametrize("page", [page for page in PAGES if page.name != "CHANGELOG.md"], ids=name_of)
def test_modules_files_and_config_keys_exist(page):
    text = page.read_text()
    for module in re.findall(r"python -m ([\w.]+)", text):
        assert importlib.util.find_spec(module), module
    for path in re.findall(r"(?<![\w./])(?:crossover_jax|examples|experiments|benchmarks|docs|tests)/[\w./*]*\w", text):
        assert list(ROOT.glob(path)), path
    for key in re.findall(r"(?:--|`)config\.([a-z][\w.]*\w)", text):
        if key != "json" and not key.startswith(FREE_KEYS):  # config.json is a file
            value = default.get_config()
            for name in key.split("."):
                assert name in value, key
                value = value[name]


def test_the_files_that_the_design_names_exist():
    for name in re.findall(r"`([\w/]+\.py)`", (ROOT / "docs" / "design.md").read_text()):
        assert (ROOT / name).exists() or any(any((ROOT / top).rglob(name)) for top in ("crossover_jax", "tests")), name


def test_the_errors_that_troubleshooting_quotes_are_the_librarys():
    source = "".join(path.read_text() for path in sorted((ROOT / "crossover_jax").rglob("*.py")))
    source = re.sub(r'"\s*f?"', "", source)  # join strings that continue on the next line
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    sentences = re.findall(r'^\|[^|"]*"([^"]+)"', page, re.MULTILINE)
    assert sentences
    assert [sentence for sentence in sentences if sentence not in source] == []


# Programs


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_block_is_tested_or_marked(page):
    """Only blocks of `text` are neither run nor parsed: they hold output and diagrams."""
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", page.read_text(), re.DOTALL | re.MULTILINE):
        assert language in ("python", "bash", "yaml", "text") or is_marked(block), block
        assert language != "text" or not re.search("^crossover-jax ", block, re.MULTILINE), block


@pytest.mark.parametrize("page", [page for page in PAGES if "```yaml" in page.read_text()], ids=name_of)
def test_the_config_files_of_a_page_have_known_keys(page, tmp_path):
    known = {"base", *SHORT, *flat_settings(default.get_config())}
    for block in blocks(page, "yaml"):
        (tmp_path / "config.yaml").write_text(block)
        keys = config_formats.read(tmp_path / "config.yaml")
        if "seeds" in keys:  # a sweep's, whose plan refuses unknown keys
            assert make_plan(read_grid(tmp_path / "config.yaml")).arms
            continue
        assert {key for key in keys if not key.startswith(FREE_KEYS)} <= known


@pytest.mark.parametrize("page", [page for page in PAGES if "```python" in page.read_text()], ids=name_of)
def test_the_programs_of_a_page_run(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    namespace = {"__name__": "__main__"}
    for block in blocks(page, "python"):
        program = compile(block, page, "exec")  # a traceback names the page and its line
        if not is_marked(block):
            exec(program, namespace)


def test_the_readmes_workers_learn_and_agree_only_with_gossip():
    (program,) = blocks(ROOT / "README.md", "python")
    exec(program, gossiping := {})
    exec(program.replace("cj.crossover_adamw", "optax.adamw"), isolated := {"optax": optax})
    x, distance = gossiping["x"], gossiping["cj"].consensus_distance
    targets = np.sin(2 * x[:, :1])
    assert np.square(gossiping["model"].apply(gossiping["params"], x) - targets).mean() < 0.1 * targets.var()
    assert distance(gossiping["state"].params) < 0.1 * distance(isolated["state"].params)


@pytest.mark.each_value_once
@pytest.mark.parametrize("num_workers", [1, 8, 32])
@pytest.mark.parametrize("is_simulated", [True, False])
def test_the_readmes_program_ends_as_its_long_form(num_workers, is_simulated):
    (program,) = blocks(ROOT / "README.md", "python")
    workers = num_workers if is_simulated else f"cj.make_mesh({num_workers}, devices=jax.devices()[:{num_workers}])"
    program = program.replace("workers = 8", f"workers = {workers}").replace("range(300)", "range(20)")
    adamw = f"cj.gossip_adamw(1e-2, {num_workers}, b2=0.999)"
    long_form = f"cj.with_crossover({adamw})"
    exec(program, found := {})
    exec(re.sub(r"tx = \S+", f"tx = {long_form}", program), expected := {})
    assert found["loss"].shape == (num_workers,)
    # The long form checks for a finite update in another place, so XLA fuses and rounds it otherwise.
    jax.tree.map(lambda *x: np.testing.assert_allclose(*x, atol=1e-4), found["state"].params, expected["state"].params)


@pytest.mark.parametrize("row", [0, 1, 2])
def test_the_first_program_ends_where_the_start_page_says(row):
    """In the plain loop, with gossip, and with isolated workers, which is what a broken exchange would give."""
    start = (ROOT / "docs" / "start.md").read_text()
    rows = re.findall(r"^\| `(\w+\.\w+\(.*\))`.* \| (\d+) \| ([\d.]+) \| ([\d.]+) \|$", start, re.MULTILINE)
    optimizer, workers, loss, distance = rows[row]
    program = "".join(list(blocks(ROOT / "docs" / "start.md", "python"))[:2])
    program = program.replace("workers = 8", f"workers = {workers}")
    exec(re.sub(r"tx = \S+", f"tx = {optimizer}", program, count=1), first := {})
    model = first["cj"].final_model(*first["state"])
    held_out = np.mean([first["loss_fn"](model, *first["make_batch"](1000 + i)) for i in range(20)])
    assert held_out == pytest.approx(float(loss), rel=0.05)
    assert first["cj"].consensus_distance(first["state"][0]) == pytest.approx(float(distance), rel=0.05)


# Commands

QUICK = ("plan", "describe", "launch-files", "islands keys")  # run by `make test`
NOT_RUN = ("pip", "make", "pytest", "export")  # what they name must exist


def command_of(words):
    """The command that the words after `crossover-jax` choose, and the words that it gets."""
    by_name = {command.name: command for command in COMMANDS}
    length = 2 if " ".join(words[:2]) in by_name else 1
    return by_name[" ".join(words[:length])], words[length:]


def check_flags(page, command, words):
    for word in words:
        if word.startswith("--config="):
            name = word.removeprefix("--config=").partition(":")[0]
            if name.endswith("/config.json"):  # a run's own
                assert f"--workdir={name.removesuffix('/config.json')}" in page.read_text(), word
                continue
            assert name in SHIPPED or name in config_files(page) or (ROOT / name).is_file(), word
    parse(command, words, fail=pytest.fail)


class Understood(Exception):
    pass


def check_flags_of_module(module, words):
    """The program's own parser accepts these words. The program does not run."""
    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_stop(self, args=None, namespace=None):
        parse_args(self, args, namespace)
        raise Understood

    program = importlib.import_module(module)
    if hasattr(program, "__path__"):
        program = importlib.import_module(f"{module}.__main__")
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Understood):  # noqa: PT012
        patch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
        program.main(words)


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_the_commands_of_a_page_are_understood(page, tmp_path, monkeypatch, capsys):
    """Quick commands run. For the others the flags parse, and targets, extras and tests exist."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    monkeypatch.chdir(tmp_path)
    for block in blocks(page, "bash"):
        for words in commands(block):
            match words:
                case ["crossover-jax", *rest]:
                    command, own = command_of(rest)
                    check_flags(page, command, own)
                    if command.name in QUICK and not is_marked(block):
                        assert crossover_jax(rest) == 0, words
                        assert capsys.readouterr().out, words
                case ["pip", *_]:
                    asked = "".join(re.findall(r"(?:\.|crossover.jax)\[(.*?)\]", " ".join(words)))
                    assert set(re.findall(r"[\w-]+", asked)) <= set(extras), words
                case ["python", "-m", _]:
                    pass  # no flags; that the module exists is another test
                case ["python", "-m", module, *rest]:
                    check_flags_of_module(module, rest)
                case ["make", *targets]:
                    made = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
                    made += [f"test-{part}" for part in PARTS]
                    assert set(targets) <= set(made), words
                case ["pytest", *rest]:
                    (file,) = (ROOT / word for word in rest if word.startswith("tests/"))
                    word = rest[rest.index("-k") + 1] if "-k" in rest else ""
                    assert re.search(rf"def test_\w*{word}", file.read_text()), words
                case _:
                    assert words[0] in NOT_RUN or is_marked(block), words


def long_commands(page):
    """The commands of a page that `make test` only parses, although they can run here."""
    for block in blocks(page, "bash"):
        if not is_marked(block):
            for words in commands(block):
                if words[0] == "python" or (words[0] == "crossover-jax" and command_of(words[1:])[0].name not in QUICK):
                    yield words


def short_form(words):
    """The command for this Python, with two steps and a small evaluation if it trains."""
    if words[0] == "python":
        return [sys.executable, *words[1:]]
    short = []
    if words[1] in ("train", "sweep", "island", "launch"):
        short = ["--steps=2", "--config.eval_batch_size=64"]
        if not any(word.startswith(("--data=", "--task=")) for word in words):  # these have no splits of TFDS
            short.append("--config.dataset.eval_split=test[:64]")
    return [sys.executable, "-m", "crossover_jax", *words[1:], *short]


def run_short_form(words, folder):
    env = os.environ | {"PYTHONPATH": str(ROOT), "JAX_DISABLE_MOST_OPTIMIZATIONS": "1", "CROSSOVER_JAX_OFFLINE": "1"}
    done = subprocess.run(short_form(words), cwd=folder, env=env, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, (words, done.stdout, done.stderr)


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    folder = tmp_path_factory.mktemp("data")
    made_up.prepare(folder, scratch=tmp_path_factory.mktemp("idx"))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PAGES if any(long_commands(page))], ids=name_of)
def test_the_commands_of_a_page_run_in_a_short_form(page, images, tmp_path):
    """In the page's order and in one folder, so that `export` finds what `train` wrote."""
    (tmp_path / "data").symlink_to(images)
    for name in ("benchmarks", "experiments"):
        (tmp_path / name).symlink_to(ROOT / name)
    photos.write(tmp_path / "photos", {"cat": 4, "dog": 4})
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").write_text("A worker averages its segments with those of its peers.\n" * 4000)
    for name, block in config_files(page).items():
        (tmp_path / name).write_text(block)
    for words in long_commands(page):
        assert not any("://" in word for word in words), f"mark this block with `{NEEDS} ...`: {words}"
        run_short_form(words, tmp_path)


def test_the_commands_of_the_readme_s_table_are_understood():
    table = commands_of_the_readme_s_table()
    assert len(table) == 5
    for words in table:
        check_flags(ROOT / "README.md", *command_of(words))


def test_the_readme_s_table_has_the_flags_that_plan_prints(capsys):
    page = (ROOT / "README.md").read_text()
    words = re.search(r"^crossover-jax (plan .*)", page, re.MULTILINE)[1].split()
    rows = re.findall(r"^\| (\S+) Gbit/s .* `(.*)` \|$", page, re.MULTILINE)
    for gigabits, flags in rows:
        assert crossover_jax([*words[:-1], f"--link={gigabits}gbit"]) == 0
        assert f"Flags {flags}\n" in capsys.readouterr().out.replace(" --num_workers=8", "")
    assert len(rows) == 5


# Figures

DECODER_PARAMETERS = 151_872  # of the config `lm`


def rows_below(folder, header):
    """The cells of the rows of the tables in a folder's README whose header matches."""
    text = (ROOT / folder / "README.md").read_text()
    for table in re.findall(rf"^\|[^\n]*{header}[^\n]*\n\|[-| ]+\n((?:\|.*\n)+)", text, re.MULTILINE):
        for line in table.splitlines():
            yield cells(line)


def cells(line):
    return [cell.strip(" *") for cell in line.strip("|").split("|")]


def results(study):
    return csv_rows.read(ROOT / "experiments" / "results" / f"{study}.csv")


def with_minus(figure):
    return figure.replace("-", "\u2212")


def ring_bytes(workers, model_bytes):
    """What a worker sends in one all-reduce."""
    return 2 * (workers - 1) / workers * model_bytes


def share_of_a_run(row):
    """All that a worker of the small decoder has sent, against an all-reduce at every step."""
    ring = ring_bytes(32 if "32 workers" in row["arm"] else 8, 4 * DECODER_PARAMETERS)
    return f"1/{ring * row['step'] / (1e6 * row['megabytes_sent']):.0f}"


def percent_above_allreduce():
    """Return the interval of each arm of the studies behind the advice, paired with the baseline of its problem."""
    losses = {}
    for study in ("lm_bytes", "lm_links"):
        losses |= by_arm_and_seed(study, "loss")
    intervals = {}
    for arm, runs in losses.items():
        if problem := re.fullmatch(r"[^,]+, (.+), \d+", arm):
            assert len(runs) == 3
            percents = {seed: 100 * loss / losses[f"AllReduce, {problem[1]}"][seed] for seed, loss in runs.items()}
            intervals[arm] = paired(percents, dict.fromkeys(runs, 100.0))
    return intervals


def figures_of_links():
    rows = links.read_rows()
    yield from links.format_advice(rows).splitlines()[2:]
    parameters, seconds = (float(rows["allreduce"][key]) for key in ("parameters", "compute_seconds"))
    yield from (f"{parameters / 1e9:.0f}B", f"{seconds:.1f} s")
    yield f"--params={parameters / 1e9:.2f}e9 --workers=8 --compute-ms={1e3 * seconds:.0f}"
    yield "--micro-batches=4 --link=5gbit"


def figures_of_benchmarks():
    (default_run,) = results("default_run")
    yield f"{100 * default_run['accuracy']:.0f} %"
    rows = csv_rows.read(ROOT / "benchmarks/network/results/race.csv")
    for arms in (("auto_muon", "local_sgd_muon"), ("default_muon", "local_sgd_muon"), ("default", "local_sgd")):
        ours, rival = (race.seconds_to_target(rows, arm, 12.5).mean() for arm in arms)
        yield f"{ours / rival:.2f}"
    yield f"{np.mean([row['mbit'] for row in rows if row['link'] == 12.5]):.0f} Mbit/s"


def test_every_figure_of_the_readme_follows_from_a_stored_result():
    page = re.sub(r"\]\([^)]*\)", "]", (ROOT / "README.md").read_text())
    measured = (figures_of_links, figures_of_benchmarks)
    claims = " ".join(page[page.index("## A result") : page.index("## Install")].split())
    page = " ".join(page.split())
    for figure, count in collections.Counter(figure for figures in measured for figure in figures()).items():
        pattern = re.compile(r"(?<![\d.])" + re.escape(re.sub(r"-(?=\d)", "\u2212", figure)))
        assert len(pattern.findall(page)) >= count, figure
        page, claims = pattern.sub("", page), pattern.sub("", claims)
    # Only the release of the runs remains. The other sections also have versions, flags and counts.
    assert re.findall(r"(?<![\w.-])\d[\d.]*", re.sub(r"release 0\.\d+", "", claims)) == []
    assert re.findall(r"\d+ %|\d/\d|±|\d s\b|\d times", page) == []


def test_the_bytes_of_a_step_with_32_workers_are_those_of_the_compiled_program():
    row = links.read_conditions()["32 hosts"][0]["crossover_overlap"]
    figure = f" {float(row['sent_bytes']) / float(row['parameters']):.2f} bytes per parameter"
    assert figure in (ROOT / "docs/algorithms.md").read_text()


def test_the_page_of_results_links_to_its_figures_and_copies_none():
    page = (ROOT / "docs" / "results.md").read_text()
    assert re.findall(r"\d\.\d|\d/\d|±|\d+ [s%](?!\w)", page) == ["95 %"]


@pytest.mark.parametrize(
    ("table_of", "files", "folder", "column"),
    [
        (race.table, ["race.csv", "race_many.csv"], "benchmarks", "time to the loss"),
        (headline.table, ["headline.csv"], "benchmarks/headline", "to DDP's final loss"),
    ],
)
def test_rows_of_network_benchmarks_are_those_of_their_files(table_of, files, folder, column):
    tables = [table_of(csv_rows.read(ROOT / "benchmarks" / "network" / "results" / file)) for file in files]
    measured = [cells(line) for table in tables for line in table.splitlines()]
    shown = list(rows_below(folder, column))
    assert shown
    assert [row for row in shown if row not in measured] == []


def test_the_ratios_of_the_race_of_many_hosts_follow_from_stored_runs():
    rows = csv_rows.read(ROOT / "benchmarks/network/results/race_many.csv")
    auto, gossip, int8 = (race.seconds_to_target(rows, arm, 12.5).mean() for arm in ("auto", "default", "int8"))
    page = (ROOT / "benchmarks/README.md").read_text()
    assert f"needs {auto / int8:.2f} of the time of AllReduce in int8, and the default {gossip / int8:.2f}" in page


def test_the_ratios_to_torchft_follow_from_stored_runs():
    folder = ROOT / "benchmarks" / "spot"
    seconds = {(row["arm"], row["weather"]): row["seconds"] for row in csv_rows.read(folder / "results.csv")}
    for rival, weather in (("torchft", "calm"), ("torchft_streamed", "storm")):
        ratio = seconds["diloco_0.7", weather] / seconds[rival, weather]
        assert f" {ratio:.2f} " in (folder / "README.md").read_text()


def test_rows_of_fine_tuning_are_those_of_its_study():
    measured = [cells(line) for line in report.as_text(results("finetuning")).splitlines()]
    shown = list(rows_below("experiments/finetuning", "MB sent"))
    assert shown
    assert [row for row in shown if row not in measured] == []


def test_rows_of_the_paper_s_claims_are_those_of_its_study():
    rows = results("paper_fashion_mnist")
    for head, *lines in (verdict_table(rows), *batch_tables(rows), *worker_tables(rows), speed.table()):
        shown = list(rows_below("experiments/paper", re.escape(" | ".join(head))))
        assert shown == [[re.sub(r"-(?=\d)", "\u2212", cell) for cell in line] for line in lines]


def test_rows_of_the_default_recipes_are_those_of_their_study():
    page = (ROOT / "experiments" / "recipes" / "README.md").read_text().replace("\\|", "|").replace("`", "")
    for row in csv_rows.read(ROOT / "experiments" / "recipes" / "results.csv"):
        assert f"| {' | '.join(map(str, row.values()))} |" in page


def by_arm_and_seed(study, metric, factor=1):
    arms = {}
    for row in results(study):
        arms.setdefault(row["arm"], {})[row["seed"]] = factor * row[metric]
    return arms


@pytest.mark.parametrize(("study", "form"), [("lm_bytes", "streamed"), ("lm_blocking", "blocking")])
def test_rows_of_loss_against_bytes_are_those_of_their_sweep(study, form):
    bits = by_arm_and_seed(study, "bits_per_byte")
    last = {row["arm"]: row for row in results(study)}
    shown = list(rows_below("experiments/studies", rf"{form} \| bytes"))
    assert {arm for arm, *_ in shown} == bits.keys()
    for arm, share, *seeds, score, to_adamw, to_muon in shown:
        assert seeds == ([str(len(bits[arm]))] if form == "streamed" else [])
        # The streamed study's AllReduce is one worker with the whole batch, which sends nothing.
        is_one_worker = form == "streamed" and arm.startswith("AllReduce")
        assert (last[arm]["megabytes_sent"] == 0) == is_one_worker
        assert share == ("1" if arm.startswith("AllReduce") else share_of_a_run(last[arm]))
        assert score == f"{np.mean(list(bits[arm].values())):.4f}"
        for difference, baseline in zip((to_adamw, to_muon), ("AllReduce, AdamW", "AllReduce, Muon"), strict=True):
            expected = with_minus(f"{paired(bits[arm], bits[baseline]):.4f}")
            assert difference in ("", expected)


def test_rows_of_the_widths_are_those_of_their_sweep():
    bits = {row["arm"]: row["bits_per_byte"] for row in results("lm_widths")}
    shown = list(rows_below("experiments/studies", "at twice the default"))
    assert {width for width, *_ in shown} == {arm.partition(",")[0] for arm in bits}
    for width, _, *scores in shown:
        best_adamw = min(score for arm, score in bits.items() if arm.startswith(f"{width}, AdamW"))
        measured = [*(bits[f"{width}, {rate}"] for rate in ("half", "default", "twice")), best_adamw]
        assert scores == [f"{score:.4f}" for score in measured]


@pytest.mark.parametrize("study", ["multi_gossip", "gossip_lars", "segments", "non_iid"])
def test_rows_of_sweeps_on_the_paper_s_problem_are_those_of_their_files(study):
    points = by_arm_and_seed(study, "accuracy", 100)
    baseline, *_ = arms = list(read_grid(ROOT / "experiments" / "paper" / f"{study}.yaml").arms)
    shown = list(rows_below("experiments/paper", f"`{study}.yaml`.*minus {baseline}"))
    assert [arm for arm, *_ in shown] == arms
    for arm, _, num_seeds, accuracy, difference in shown:
        assert int(num_seeds) == len(points[arm])
        assert accuracy == f"{np.mean(list(points[arm].values())):.2f}"
        assert difference == ("" if arm == baseline else with_minus(f"{paired(points[arm], points[baseline]):.2f}"))


@pytest.mark.parametrize(("study", "steps", "workers"), [("lm_frontier", 1600, 8), ("lm_workers", 800, 32)])
def test_rows_of_learning_rates_are_those_of_their_studies(study, steps, workers):
    arms = ("allreduce", "three rounds in int8", "three rounds in int8 corrected")
    measured = {
        (row["arm"], row["learning_rate"]): row["bits_per_byte"]
        for row in results(study)
        if row["stage"] == "tuning" and row["step"] == steps
    }
    shown = list(rows_below("experiments/studies", rf" {workers} workers[^|]*\| AllReduce, AdamW"))
    assert shown
    for rate, *of_arms in shown:
        assert of_arms == [f"{measured[arm, float(rate)]:.4f}" for arm in arms]


def test_rows_of_islands_are_those_of_their_studies():
    problems = [("fashion_mnist", "accuracy", ".2f"), ("lm", "bits_per_byte", ".4f")]
    arms = {"without faults": "islands, three rounds", "with faults": "islands, three rounds, storm"}
    shown = list(rows_below("experiments/islands", "minus workers on a mesh"))
    assert shown
    for name, *figures in shown:
        expected = []
        for problem, metric, spec in problems:
            rows = results(f"islands_{problem}")
            own = {row["seed"]: row[metric] for row in rows if row["arm"] == arms[name]}
            mesh = {row["seed"]: row[metric] for row in rows if row["arm"] == "spmd"}
            expected += [with_minus(f"{paired(own, mesh):{spec}}"), str(len(own))]
        assert figures == expected


def test_the_errors_on_published_times_are_those_of_plan():
    errors = []
    for _, params, workers, compute, gbps, method, published, *shown in rows_below(
        "benchmarks/network", "published, ms"
    ):
        link, seconds = cj.plan.Link(float(gbps) * 1e9 / 8, 50e-6), float(compute) / 1e3
        wire = "bfloat16" if "bfloat16" in method else "float32"
        ways = {
            way.name: way for way in cj.plan.ways(float(params) * 1e6, int(workers), seconds, link) if way.wire == wire
        }
        predicted = {
            "gossip": [ways["crossover"].step],
            "a mean every 32 steps": [seconds + ways["allreduce"].transfer / 32],
        }.get(method, [ways["allreduce"].step, ways[cj.plan.IDEAL_ALLREDUCE].step])
        percents = [1e5 * step / float(published) - 100 for step in predicted]
        assert [cell.lstrip("+") for cell in shown if cell] == [with_minus(str(round(x))) for x in percents]
        errors.append(abs(percents[0]))
    assert len(errors) == 12
    assert f" {np.median(errors):.0f} %**" in (ROOT / "benchmarks/network/README.md").read_text()


def costs_in_loss(lines, arm, columns):
    """Return the rows of a table in docs/algorithms.md. `arm` is the format of an arm's name."""
    intervals, rows = percent_above_allreduce(), []
    for line in lines:
        row = [f"AllReduce in {line}" if line in ("bfloat16", "float32") else line]
        for column in columns:
            interval = intervals.get(arm.format(line, column))
            row.append("not run" if interval is None else f"{interval:.1f}")
        rows.append(with_minus(f"| {' | '.join(row)} |\n"))
    return f"---|\n{''.join(rows)}\n"


def test_the_costs_in_loss_are_those_of_their_sweeps():
    page, study = ((ROOT / name).read_text() for name in ("docs/algorithms.md", "experiments/studies/README.md"))
    lines = dict.fromkeys(row["arm"].partition(",")[0] for row in results("lm_links"))
    assert costs_in_loss(lines, "{}, {}", ["AdamW, 8", "AdamW, 32", "Muon, 8", "Muon, 32"]) in study
    assert many_workers.format_table(many_workers.read_losses()) in page
    assert slow_links.format_table(slow_links.read_losses()) in study
    assert slow_links.tabulate_extra_steps(slow_links.read_losses()) == extra_steps.EXTRA_STEPS
    losses = by_arm_and_seed("overlap", "loss")
    for problem in ("AdamW", "Muon", "non-IID"):
        ratios = [
            losses[f"{arm}, {problem}"][13] / losses[f"AllReduce, {problem}"][13]
            for arm in ("pure gossip", "exact means")
        ]
        assert with_minus(" | ".join(f"{100 * ratio - 100:+.1f}" for ratio in ratios)) in study


def test_the_table_of_the_default_gossip_is_that_of_its_study():
    assert one_call_study.format_table(one_call_study.read_losses()) in (ROOT / "docs" / "algorithms.md").read_text()


def test_the_table_of_the_one_call_is_that_of_its_benchmark():
    assert one_call.format_table() in (ROOT / "benchmarks/speed/README.md").read_text()


def test_the_table_at_8b_is_that_of_the_compiled_programs():
    assert links.format_table(links.read_rows()) in (ROOT / "docs/overlap.md").read_text()


def test_the_recipe_for_jit_with_shardings_learns_its_tokens():
    namespace = {}
    exec(next(blocks(ROOT / "docs/sharding.md", "python")), namespace)
    assert namespace["loss"].max() < 0.01
    assert cj.consensus_distance(namespace["state"][0]) < 0.1


def test_the_decoder_with_explicit_sharding_learns_its_tokens():
    namespace = {}
    for program in (block for block in blocks(ROOT / "docs/sharding.md", "python") if "Decoder" in block):
        exec(program, namespace)
    np.testing.assert_array_equal(namespace["predictions"], np.asarray(namespace["tokens"])[:, 1:])
