"""From flags and files to the commands of a sweep's cells. Nothing is trained."""

import shlex

import pytest

from crossover_jax.__main__ import main
from crossover_jax.commands import training
from crossover_jax.sweeps.plan import read_sweep
from crossover_jax.trainer.cli.parsing import parse_flags
from crossover_jax.trainer.settings import loading

FILES = {
    "a.yaml": """
steps: 4
model: mlp
arms:
  paper 1.0: {algorithm: sgp, sgp: {peers: 2}}
  plain:
grid:
  model.options.hidden: [[8], [8, 8]]
  schedule: {learning_rate: [1e-2]}
seeds: 1
""",
    "a.toml": """
steps = 4
model = "mlp"
seeds = 1
[arms]
"paper 1.0" = {algorithm = "sgp", sgp.peers = 2}
plain = {}
[grid]
model.options.hidden = [[8], [8, 8]]
schedule.learning_rate = [0.01]
""",
    "a.json": """{"config.steps": 4, "model": "mlp", "seeds": 1,
"arms": {"paper 1.0": {"algorithm": "sgp", "sgp.peers": 2}, "plain": {}},
"grid": {"model.options.hidden": [[8], [8, 8]], "schedule.learning_rate": [0.01]}}""",
}


@pytest.fixture
def configs(tmp_path, monkeypatch, capsys):
    """The configs that `train` makes of the commands that a sweep prints."""
    monkeypatch.chdir(tmp_path)

    def of(line):
        assert main(["sweep", "--commands", "--workdir=sweep", *shlex.split(line)]) == 0
        commands = [shlex.split(command)[2:] for command in capsys.readouterr().out.splitlines()]
        parsed = [parse_flags(training.TRAIN, words) for words in commands]
        return [loading.load(args.config, args.overrides).config for args in parsed]

    return of


def test_each_combination_gets_each_seed_and_one_device(configs, tmp_path):
    cells = configs("--grid algorithm=allreduce,sgp --grid num_workers=2,4 --seeds=2 --config.seed=5 --config.steps=9")
    assert [(c.seed, c.algorithm, c.num_workers) for c in cells] == [
        (seed, algorithm, n) for seed in (5, 6) for algorithm in ("allreduce", "sgp") for n in (2, 4)
    ]
    assert {(c.steps, c.simulate) for c in cells} == {(9, "yes")}
    baselines = {arm.name: arm.baseline for arm in read_sweep(tmp_path / "sweep").plan.arms}
    assert baselines["sgp num_workers=4"] == "allreduce num_workers=4"


@pytest.mark.parametrize("flag", ["--config.simulate=auto", "--config.inner.fsdp=2"])
def test_a_cell_that_asks_for_a_mesh_is_not_simulated(flag, configs):
    assert [c.simulate for c in configs(f"--seeds=1 {flag}")] == ["auto"]


def test_the_option_of_a_choice_goes_only_to_the_arms_that_make_it(configs):
    cells = configs("--grid algorithm=allreduce,sgp,outer --grid sgp.peers=1,2 --config.outer.every=5 --grid seed=7")
    assert [(c.algorithm, c.sgp.peers, c.outer.every, c.seed) for c in cells] == [
        ("allreduce", 1, 16, 7),
        ("sgp", 1, 16, 7),
        ("sgp", 2, 16, 7),
        ("outer", 1, 5, 7),
    ]


@pytest.mark.parametrize(
    ("content", "flag", "seeds"),
    [
        ("seeds: 2.0", "", [0, 1]),
        ("seeds: [4, 2]", "", [4, 2]),
        ("seeds: [4, 2]", "--seeds=1", [0]),
        ("seeds: 3", "--seeds=7,9", [7, 9]),
        ("seeds: 3", "--grid=seed=7", [7]),
    ],
)
def test_seeds_are_counted_or_listed(content, flag, seeds, configs, tmp_path):
    (tmp_path / "a.yaml").write_text(content)
    assert [c.seed for c in configs(f"a.yaml {flag}")] == seeds


def test_plain_flags_are_names_of_a_grid_and_make_the_same_cells_as_keys(configs, tmp_path):
    configs("--seeds=1 --grid schedule.learning_rate=1,2 --grid batch_size=64 --config.sgd.weight_decay=0")
    plan = read_sweep(tmp_path / "sweep").plan
    configs("--seeds=1 --grid lr=1,2 --grid batch-size=64 --weight-decay 0")
    assert read_sweep(tmp_path / "sweep").plan == plan


def test_each_arm_gets_the_options_of_its_algorithm_and_the_recipe_of_its_data(configs):
    line = "--seeds=1 --grid algorithm=sgp,diloco --grid local_steps=8,9 --grid dataset=cifar10,mnist"
    arms = [("sgp", 20), ("diloco", 8), ("diloco", 9)]
    expected = [(*arm, *data) for arm in arms for data in [("cifar10", True), ("mnist", False)]]
    for cells in (configs(line), configs("")):  # the second from the stored plan
        assert [(c.algorithm, c.diloco.every, c.dataset.name, c.dataset.augment) for c in cells] == expected


def test_a_key_of_the_user_s_own_config_comes_before_the_flag_of_its_name(configs, tmp_path):
    code = "from crossover_jax.trainer.configs import lm\ndef get_config(): c = lm.get_config(); c.lr = 1.0; return c"
    (tmp_path / "mine.py").write_text(code)
    [cell] = configs("--config=mine.py --seeds=1 --grid lr=2")
    assert (cell.lr, cell.schedule.learning_rate) == (2, 0.016)


def test_values_keep_their_commas_and_types(configs):
    cells = configs("--seeds=1 --model=mlp --grid 'model.options.hidden=(8,), (8,8)' --grid clip_norm=None,1e0")
    assert [(c.model.options.hidden, c.clip_norm) for c in cells] == [(h, x) for h in ((8,), (8, 8)) for x in (None, 1)]


@pytest.mark.parametrize("name", FILES)
def test_a_file_names_arms_and_flags_replace_its_values(name, configs, tmp_path):
    (tmp_path / name).write_text(FILES[name])
    cells = configs(name)
    assert [(c.algorithm, c.sgp.peers, c.model.options.hidden) for c in cells] == [
        (*arm, hidden) for arm in (("sgp", 2), ("crossover", 1)) for hidden in ((8,), (8, 8))
    ]
    assert {(c.steps, c.model.name, c.schedule.learning_rate) for c in cells} == {(4, "mlp", 0.01)}
    cells = configs(f"{name} --grid steps=1,2 '--config.model.options.hidden=(3,)'")
    assert [(c.steps, c.model.options.hidden) for c in cells] == [(1, (3,)), (2, (3,))] * 2


@pytest.mark.parametrize(
    ("flags", "splits"),
    [
        ("", ("train[:90%]", "train[90%:100%]")),
        ("--config=lm --config.dataset.eval_split=test[:5%]", ("train", "validation[:5%]")),
        ("--validation dataset.eval_split=train[-9:]", ("train", "train[-9:]")),
    ],
)
def test_tuning_has_seeds_and_data_of_its_own(flags, splits, configs):
    cells = configs(f"--tune=0.2,0.1 {flags}")
    assert [(c.schedule.learning_rate, c.seed) for c in cells] == [(0.1, 1000), (0.2, 1000)]
    assert {(c.dataset.train_split, c.dataset.eval_split) for c in cells} == {splits}


@pytest.mark.parametrize(
    ("flag", "expected"),
    [("", 20), ("--config.min_evaluations=5", 5), ("--config.eval_every=1", None), ("--config.early_stopping=2", None)],
)
def test_cells_evaluate_often_enough_for_a_curve_unless_the_user_has_decided(flag, expected, configs):
    assert [c.min_evaluations for c in configs(f"--seeds=1 {flag}")] == [expected]


def test_more_cells_than_a_slurm_array_takes_are_named(tmp_path, capsys):
    assert main(["sweep", "--seeds=1001", "--commands", f"--workdir={tmp_path}"]) == 0
    assert "MaxArraySize" in capsys.readouterr().err


def test_cells_of_edited_code_or_configs_are_not_taken_for_the_new_ones(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    commands = []
    for code, config in [("a = 1", "steps: 1"), ("a = 2", "steps: 1"), ("a = 2", "steps: 2"), ("a = 1", "steps: 1")]:
        (tmp_path / "task.py").write_text(f"{code}\nmake = None")
        (tmp_path / "config.yaml").write_text(config)
        main(["sweep", "--task=task.py:make", "--config=config.yaml", "--seeds=1", "--commands", "--workdir=sweep"])
        commands.append(capsys.readouterr().out)
    assert len(set(commands)) == 3
    assert commands[0] == commands[3]


@pytest.mark.parametrize(
    ("line", "content", "said"),
    [
        ("", "", "a sweep needs arms, a grid"),
        ("a.yaml", "", "a sweep needs arms, a grid"),
        ("--grid algorithm", "", "--grid must be a key, ="),
        ("--grid algoritm=sgp", "", "unknown key in --config: algoritm"),
        ("--grid algorithm=sgp,crosover", "", "'crosover'"),
        ("--grid lr=1,2 --grid schedule.learning_rate=3", "", "set by one flag"),
        ("--grid segments=2,4 --config.crossover.segments=2", "", "disagree"),
        ("--grid algorithm=sgp,allreduce --segments=2", "", "`--segments` must be read by some arm"),
        ("--grid steps=1,,2", "", "without empty values"),
        ("--grid steps=10,1e1", "", "each value once"),
        ("--grid steps=1 --grid steps=2", "", "set by one flag"),
        ("--seeds=2 --config.steps=1,2", "", "name the key in the grid"),
        ("--grid algorithm=allreduce,sgp --config.outer.every=2", "", "`config.outer.every` must be read by some arm"),
        ("--grid seed=1,2 --seeds=2", "", "got both"),
        ("--grid seed=1,-2", "", "`config.seed` must be at least 0"),
        ("--seeds=0", "", "at least 1"),
        ("--seeds=1 --jobs=0", "", "`--jobs` must be at least 1"),
        ("--seeds=10001", "", "at most 1,000 arms and 10,000 cells, got 1 and 10,001"),
        ("--tune=0.1", "", "at least two positive"),
        ("--tune=1,2 --config.schedule.learning_rate=1", "", "left out where `tune` chooses"),
        ("--seeds=1 --workdir=gs://bucket/sweep", "", "a path of this machine"),
        ("--grid model.name=mlp,resnet9", "", "the arm `model.name=resnet9` cannot run: `config.model.name` must"),
        ("a.yaml", "model: MLP\nseeds: 1", "got 'MLP'"),
        ("--algorithm=gossip --grid gossip.topology=ring,toruss", "", "did you mean 'torus'"),
        ("--algorithm=gossip --config.gossip.topology=hypercube --grid num_workers=4,6", "", "`num_workers=6` cannot"),
        ("--algorithm=gossip --grid gossip.topology=missing.csv", "", "missing.csv"),
        ("--grid algorithm=sgp,allreduce --optimizer=gossip_adamw", "", "the arm `allreduce` cannot run"),
        ("--grid algorithm=sgp,des_loc", "", "the arm `des_loc` cannot run: `optimizer` must keep `mu`"),
        ("--grid algorithm=sgp,mine.py:make", "", "mine.py, which does not exist"),
        ("--grid num_workers=4,6 --config.batch_size=64", "", "`config.batch_size` must be a multiple of 6"),
        ("--grid period=1,4 --config.steps=6", "", "`config.steps` must be a multiple of `config.period`"),
        ("--model=mlp --grid model.options.hiden=4,8", "", "got hiden"),
        ("--grid link=10mbit,fast", "", "the arm `link=fast` cannot run"),
        ("--seeds=1 --task=missing.py", "", "missing.py, which does not exist"),
        ("--seeds=1 --task=missing.module:make", "", "missing.module, which does not exist"),
        ("--seeds=1 --model=mlp --data=photos", "", "got photos, which is none"),
        ("a.yaml --tune=1,2", "arms: {a: {schedule.learning_rate: 1}}", "every arm sets it"),
        ("a.py", "", "must end with one of"),
        ("b.yaml", "", "No such file"),
        ("a.yaml", "grid: [1]", "`grid` of a.yaml must map names to values"),
        ("a.yaml", "grid: {steps: []}", "must be a list"),
        ("a.yaml --config.steps=2", "arms: {a: {steps: 1}}", "by a flag or by the arm `a`"),
        ("a.yaml", "steps: [1, 2]", "name the key in the grid"),
        ("a.yaml", "arms: {a: {steps: 1}}\ngrid: {steps: [2]}", "the arm `a` must not set `steps`"),
        ("a.yaml", "grid:\n" + "".join(f"  k{i}: [0, 1]\n" for i in range(40)), "got 1,099,511,627,776 and"),
    ],
)
def test_a_mistake_is_named_before_anything_is_written(line, content, said, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.yaml").write_text(content)
    assert main(["sweep", "--commands", *line.split()]) == 2
    assert said in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == ["a.yaml"]
