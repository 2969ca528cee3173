"""Follows the README as a new user does: from the wheel, in a new environment, and in an empty folder.

    python -m tests.from_wheel

It needs a package index, and nothing installed: whatever a test runner brings along could hide a missing dependency.
The commands are those of the README and of the pages on sweeps and tasks, with flags that shorten them.
"""

import concurrent.futures
import csv
import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import zipfile

from tests.cards import read_card_code
from tests.pages import ROOT, blocks, commands, commands_of_the_readme_s_table, config_files

README = ROOT / "README.md"
STEPS = 4
SHORT = [f"--config.steps={STEPS}", "--config.eval_batch_size=64"]
SHORT_SPLIT = "--config.dataset.eval_split=test[:64]"
SETTINGS_OF_ROWS = [  # of each run that a row of the README's table of links starts
    [{"algorithm": "allreduce", "allreduce.wire": "bfloat16", "model.name": "decoder"}],
    [{"algorithm": "allreduce", "allreduce.overlap": True}],
    [{"algorithm": "crossover_overlap", "optimizer": "gossip_adamw", "model.name": "decoder"}],
    [{"algorithm": "crossover_overlap", "crossover_overlap.stream": 4}],
    [{"algorithm": "diloco", "diloco.every": 28, "diloco.stream": True, "optimizer": "muon"}],
]


def copy_of_the_clone(folder):
    """What a wheel is built from. setuptools would add leftovers of earlier builds in the clone itself."""
    for name in ("crossover_jax", "experiments"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, folder)
    return folder


class User:
    """Has a new virtual environment and an empty cache, below `home`."""

    def __init__(self, home):
        self.home = home
        self._bin = home / "venv" / "bin"
        inherited = {name: x for name, x in os.environ.items() if not name.startswith(("PYTHON", "JAX_", "XLA_"))}
        self._environment = inherited | {
            "CROSSOVER_JAX_CACHE": str(home / "cache"),
            "TFDS_DATA_DIR": str(home / "tensorflow_datasets"),
            "JAX_DISABLE_MOST_OPTIMIZATIONS": "1",  # compiling takes longer than these runs
        }
        subprocess.run([sys.executable, "-m", "venv", home / "venv"], check=True)

    def empty_folder(self):
        return pathlib.Path(tempfile.mkdtemp(dir=self.home))

    def run(self, folder, program, *words, code=0):
        """The output of one of the environment's programs, which must end with `code`."""
        start = time.monotonic()
        done = subprocess.run(
            [self._bin / program, *words],
            cwd=folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=1200,
        )
        line = shlex.join([program, *map(str, words)])
        assert done.returncode == code, f"`{line}` ended with {done.returncode}:\n{done.stdout}"
        print(f"{time.monotonic() - start:4.0f} s  {line}", flush=True)
        return done.stdout

    def install(self, requirement):
        # Without bytecode, only the modules that are used get compiled.
        flags = ["--quiet", "--no-compile", f"--constraint={ROOT / 'constraints.txt'}"]
        self.run(self.home, "pip", "install", *flags, requirement)


def find_command(words, page=README):
    """The one command in a page's blocks that has these words in a row."""
    lines = [line for block in blocks(page, "bash") for line in commands(block)]
    (line,) = (line for line in lines if line[0] == "crossover-jax" and words in " ".join(line))
    return line


def last_checksums(run):
    return json.loads((run / "checkpoints" / str(STEPS) / "record" / "metadata").read_text())["leaves"]


def build_wheel(user):
    sources = copy_of_the_clone(user.empty_folder())
    user.run(user.home, "pip", "wheel", "--quiet", "--no-deps", sources)
    (wheel,) = user.home.glob("*.whl")
    return wheel


def check_that_the_wheel_holds_the_package_and_nothing_else(wheel):
    with zipfile.ZipFile(wheel) as archive:
        packed = {name for name in archive.namelist() if ".dist-info/" not in name}
    files = [path for path in ROOT.glob("crossover_jax/**/*") if path.is_file() and "__pycache__" not in path.parts]
    expected = {path.relative_to(ROOT).as_posix() for path in files} | {"crossover_jax/py.typed"}
    assert packed == expected, f"the wheel lacks {sorted(expected - packed)}, and adds {sorted(packed - expected)}"


# With the library alone


def check_the_library(user, version):
    folder = user.empty_folder()
    assert float(user.run(folder, "python", ROOT / "examples" / "first.py").split()[-1]) < 0.05
    assert user.run(folder, "crossover-jax", "--version") == f"crossover-jax {version}\n"
    assert "needs the extra `trainer`" in user.run(folder, "crossover-jax", "train", code=2)
    assert user.run(folder, "crossover-jax", "launch-files", "launch", "slurm.sbatch") == "launch/slurm.sbatch\n"
    assert (folder / "launch" / "slurm.sbatch").read_text().startswith("#!")


def check_the_program(user):
    """It needs Flax too."""
    folder = user.empty_folder()
    (program,) = blocks(README, "python")
    (folder / "program.py").write_text(program)
    loss = re.search(r"^loss ([\d.]+)", user.run(folder, "python", "program.py"), re.MULTILINE)[1]
    assert float(loss) < 0.05, loss  # predicting zero gives 0.5


# With the extra `trainer`


def check_a_row_of_the_table(user, words, expected):
    folder = user.empty_folder()
    user.run(folder, "crossover-jax", *words, *SHORT, SHORT_SPLIT)
    configs = [json.loads(path.read_text()) for path in folder.glob("runs/**/config.json")]
    assert [{key: config[key] for key in expected[0]} for config in configs] == expected, configs


def check_train_resume_report_and_export(user):
    folder = user.empty_folder()
    run = folder / "runs" / "first"
    train = [*find_command("train --workdir=runs/first"), *SHORT, SHORT_SPLIT, "--config.checkpoint.every=2"]
    user.run(folder, *train)
    checksums = last_checksums(run)
    assert (run / "curves.png").read_bytes().startswith(b"\x89PNG")  # a run without it only warns

    shutil.rmtree(run / "checkpoints" / str(STEPS))
    assert "after step 2" in user.run(folder, *train)
    assert last_checksums(run) == checksums

    user.run(folder, *find_command("report runs/first"))
    assert "<svg" in (run / "report.html").read_text()
    user.run(folder, *find_command("export runs/first"))
    check_eval_and_the_card(user, run, folder / "model")


def check_eval_and_the_card(user, run, model):
    accuracy = json.loads((run / "metrics.jsonl").read_text().splitlines()[-1])["eval/mean/accuracy"]
    assert re.search(rf"accuracy +{accuracy:.4f}", user.run(model.parent, "crossover-jax", "eval", run))
    program = [
        read_card_code(model),
        "from crossover_jax.trainer import data",
        "held_out = data.load('fashion_mnist', 'test[:64]', data_dir='../data').source",
        read_card_code(model, "held_out.image"),
        "print(f'| accuracy | {(predictions == held_out.label).mean():.4f} |')",
    ]
    (model / "card.py").write_text("\n".join(program))
    # The card's accuracy is the run's, unless the export has recomputed BatchNorm's statistics.
    assert re.search(r"\| accuracy .*", user.run(model, "python", "card.py"))[0] in (model / "README.md").read_text()


def check_the_sweep(user):
    folder = user.empty_folder()
    command = find_command("partition=dirichlet", ROOT / "docs" / "sweeps.md")
    # Two seeds are the fewest that give intervals.
    user.run(folder, *command, "--seeds=2", *SHORT, SHORT_SPLIT)
    (sweep,) = folder.glob("runs/*")
    assert "<svg" in (sweep / "report.html").read_text()
    with open(sweep / "report-curves.csv") as file:
        assert len({(row["arm"], row["seed"]) for row in csv.DictReader(file)}) == 4 * 2


def check_the_task(user):
    folder = user.empty_folder()
    (folder / "my_task.py").write_text(config_files(ROOT / "docs" / "tasks.md")["my_task.py"])
    user.run(folder, *find_command("--task=my_task.py", ROOT / "docs" / "tasks.md"))
    (metrics,) = folder.glob("runs/*/metrics.jsonl")
    accuracy = json.loads(metrics.read_text().splitlines()[-1])["eval/mean/accuracy"]
    assert accuracy > 0.9, accuracy


def main():
    with tempfile.TemporaryDirectory() as home:
        user = User(pathlib.Path(home))
        wheel = build_wheel(user)
        check_that_the_wheel_holds_the_package_and_nothing_else(wheel)
        user.install(wheel)
        check_the_library(user, version=wheel.name.split("-")[1])
        user.install("flax")
        check_the_program(user)

        user.install(f"{wheel}[trainer]")
        rows = zip(commands_of_the_readme_s_table(), SETTINGS_OF_ROWS, strict=True)
        with concurrent.futures.ThreadPoolExecutor(2) as pool:  # most of a short run has one thread
            checks = [pool.submit(check, user) for check in (check_train_resume_report_and_export, check_the_sweep)]
            checks += [pool.submit(check_a_row_of_the_table, user, words, expected) for words, expected in rows]
            checks.append(pool.submit(check_the_task, user))
        for check in checks:
            check.result()


if __name__ == "__main__":
    main()
