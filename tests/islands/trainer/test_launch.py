"""The launch files of islands: each is started alone, and restarted when it was lost."""

import http.server
import importlib
import operator
import shutil
import subprocess
import threading

import pytest

from crossover_jax.commands.parser import parse
from crossover_jax.islands.commands.declarations import ISLAND
from crossover_jax.islands.network.roster import check_name
from crossover_jax.trainer.settings.checks import check_settings
from tests.trainer.launch.test_launch import (
    LAUNCH,
    stub,  # noqa: F401  # a fixture
)
from tests.trainer.launchers import (
    CACHE,
    ROOT,
    extract_train_arguments,
    kubernetes_island,
    parse_flag_values,
    run_with_stubs,
    slurm_island,
    wait_for,
)

pytestmark = pytest.mark.tools


def spot_island(stub, number=3):
    env = {"ROSTER": "/shared/roster", "KEYS": "/etc/island", "NAME": f"spot-{number}", "ADDRESS": "10.0.3.7:7000"}
    return run_with_stubs(stub, ["bash", LAUNCH["spot.sh"]], env)


ISLANDS = {  # what starts the third of eight islands, and the address at which the others reach it
    "slurm": (slurm_island, "node007:0"),
    "spot": (spot_island, "10.0.3.7:7000"),
    "kubernetes": (kubernetes_island, "10.0.3.7:7000"),
}


@pytest.mark.parametrize("config", ["fashion_mnist", "lm"])
@pytest.mark.parametrize("name", ISLANDS)
def test_every_island_has_flags_that_it_knows_and_a_name_a_folder_and_an_address_of_its_own(name, config, stub):
    start, address = ISLANDS[name]
    found = []
    for number in (3, 4):
        [(command, args, env)] = start(stub, number)
        if command == "srun":
            first = next(i for i, arg in enumerate(args) if not arg.startswith("-"))
            command, args = args[first], args[first + 1 :]
        args = extract_train_arguments([command, *args], "island")
        assert env.keys() >= CACHE
        found.append(parse_flag_values(args))
    one, other = found
    changed = importlib.import_module(f"crossover_jax.trainer.configs.{config}").get_config()
    for key, value in one.items():
        if key.startswith("config."):
            kind = type(operator.attrgetter(key.removeprefix("config."))(changed))
            changed.update_from_flattened_dict({key.removeprefix("config."): kind(value)})
        elif key != "config":
            parse(ISLAND, ["--name=a", f"--{key}={value}"], pytest.fail)
    check_settings(changed)
    assert changed.num_workers == 8
    assert changed.batch_size % changed.num_workers == 0
    own = {"name", "workdir"}
    assert {key: value for key, value in one.items() if key not in own} == {k: other[k] for k in other if k not in own}
    for flags_of, number in ((one, 3), (other, 4)):
        assert flags_of["name"].endswith(f"-{number}")
        assert flags_of["workdir"].endswith(f"/{flags_of['name']}")
        check_name(flags_of["name"])
    assert one["bind"] == address
    assert one["keys"]
    assert one.keys() >= {"roster", "config"}


@pytest.fixture
def spot(tmp_path):
    """Start spot.sh. Its island does the next thing in `todo` at each start: end with a code, or wait."""

    def start(*todo, **variables):
        script = tmp_path / "python"
        script.write_text(
            f"#!/bin/bash\ncd {tmp_path}\nset -- {' '.join(map(str, todo))}\nshift $(ls | grep -c ^start)\n"
            "trap 'exit 75' TERM\n: > start-$$\n"
            '[ "$1" = KILL ] && kill -KILL $$\n[ "$1" = wait ] || exit "$1"\n'
            "for _ in $(seq 1000); do sleep 0.05; done\n"
        )
        script.chmod(0o755)
        env = {"PATH": "/usr/bin:/bin", "PYTHON": str(script), "REPO": str(ROOT), "PAUSE": "0.1", "ROSTER": "r"}
        env |= {"KEYS": "k", "NAME": "a", "ADDRESS": "b:1"}
        return subprocess.Popen(["bash", LAUNCH["spot.sh"]], env=env | variables)

    start.number = lambda: len(list(tmp_path.glob("start-*")))
    return start


@pytest.mark.parametrize(
    ("todo", "code", "starts"), [([0], 0, 1), ([1], 1, 1), (["KILL", 75, 0], 0, 3), ([139, 2], 2, 2)]
)
def test_a_spot_machine_starts_its_island_again_if_it_was_killed(todo, code, starts, spot):
    assert spot(*todo).wait(timeout=60) == code
    assert spot.number() == starts


def test_a_spot_machines_notice_ends_its_island_and_nothing_is_started_again(spot):
    process = spot("KILL", "wait")
    wait_for(lambda: spot.number() == 2)  # the stand-in has set its trap by then
    process.terminate()
    assert process.wait(timeout=60) == 75
    assert spot.number() == 2


@pytest.mark.skipif(not shutil.which("curl", path="/usr/bin:/bin"), reason="needs curl")
def test_a_notice_in_the_metadata_of_ec2_ends_the_island(spot):
    looks, notices = [], []

    class Metadata(http.server.BaseHTTPRequestHandler):
        def do_PUT(self):
            is_right = self.path == "/latest/api/token" and "X-aws-ec2-metadata-token-ttl-seconds" in self.headers
            self.answer(200 if is_right else 400)

        def do_GET(self):
            looks.append((self.path, self.headers["X-aws-ec2-metadata-token"]))
            self.answer(200 if notices else 404)

        def answer(self, code):
            self.send_response_only(code)
            self.end_headers()
            self.wfile.write(b"word")

    with http.server.HTTPServer(("127.0.0.1", 0), Metadata) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        process = spot("wait", EC2_METADATA=f"http://127.0.0.1:{server.server_port}")
        wait_for(lambda: (spot.number() == 1 and len(looks) > 2) or process.poll() is not None)
        assert process.poll() is None
        notices.append("terminate")
        assert process.wait(timeout=30) == 75
        server.shutdown()
    assert set(looks) == {("/latest/meta-data/spot/instance-action", "word")}
    assert spot.number() == 1
