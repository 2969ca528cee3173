"""One host: `FOLDER INDEX`. It starts its trainer, kills and restarts it when that is due, and counts its bytes."""

import pathlib
import subprocess
import sys
import time

from benchmarks.spot.settings import B2, EVERY, HOSTS, PORT, WARMUP, WEIGHT_DECAY, Settings

COMMAND = str(pathlib.Path(sys.executable).with_name("crossover-jax"))
NAMES = "abcd"
LOOK = 0.2  # seconds
EXCHANGES = {
    "diloco": ["--algorithm=diloco", f"--config.diloco.every={EVERY}"],
    "gossip": ["--algorithm=crossover", "--config.crossover.rounds=1"],
}


def config_flags(settings: Settings) -> list[str]:
    keys = {
        "num_workers": HOSTS,
        "batch_size": settings.batch_size,
        "steps": settings.steps,
        "seed": settings.seed,
        "optimizer": "adamw",
        "adamw.weight_decay": WEIGHT_DECAY,
        "adamw.b2": B2,
        "schedule.learning_rate": settings.learning_rate,
        "schedule.warmup": WARMUP,
        "eval_every": 100,  # so only at the end
    }
    return ["--config=lm_1m", *(f"--config.{key}={value}" for key, value in keys.items())]


def command(folder: pathlib.Path, settings: Settings, host: int, *, is_first_life: bool) -> list[str]:
    if settings.arm not in EXCHANGES:
        return [settings.peer, "-m", "benchmarks.spot.in_torchft", str(folder), str(host)]
    return [
        *(COMMAND, "island", *config_flags(settings), *EXCHANGES[settings.arm]),
        *(f"--name={NAMES[host]}", f"--workdir={folder / NAMES[host]}", f"--keys={folder.parent / 'keys'}"),
        *(f"--step_log={folder / f'{host}.steps'}", f"--pace_ms={1000 * settings.pace_of(host)}"),
        f"--bind=10.99.0.{host + 1}:{PORT}",
        "--found" if is_first_life and host == 0 else f"--join=10.99.0.{1 if host else 2}:{PORT}",
    ]


def sample_count(folder: pathlib.Path) -> float:
    """The largest that any host has logged."""
    lines = [line.split() for path in folder.glob("*.steps") for line in path.read_text().splitlines()[-2:]]
    return max((float(words[1]) for words in lines if len(words) == 5), default=0.0)


def sent_bytes() -> int:
    (line,) = (line for line in pathlib.Path("/proc/net/dev").read_text().splitlines() if "eth0:" in line)
    return int(line.partition(":")[2].split()[8])


def main(folder: pathlib.Path, host: int) -> int:
    settings = Settings.load(folder)
    kills = settings.kills_of(host)
    with open(folder / f"{host}.log", "w") as log, open(folder / f"{host}.bytes", "w") as counts:

        def start(words: list[str]) -> subprocess.Popen:
            return subprocess.Popen(words, stdout=log, stderr=subprocess.STDOUT)

        lighthouse = None
        if host == 0 and settings.arm not in EXCHANGES:  # it is never killed
            program = str(pathlib.Path(settings.peer).with_name("torchft_lighthouse"))
            lighthouse = start([program, f"--bind=10.99.0.1:{PORT}", "--min_replicas=1", "--join_timeout_ms=60000"])
        trainer = start(command(folder, settings, host, is_first_life=True))
        while trainer.poll() is None:
            time.sleep(LOOK)
            counts.write(f"{time.time()} {sent_bytes()}\n")
            if kills and sample_count(folder) >= kills[0]:
                trainer.kill()
                trainer.wait()
                with open(folder / f"{host}.kills", "a") as file:
                    file.write(f"{time.time()} {kills.pop(0)}\n")
                trainer = start(command(folder, settings, host, is_first_life=False))
        (folder / f"{host}.ended").touch()
        while lighthouse is not None and len(list(folder.glob("*.ended"))) < HOSTS:
            time.sleep(LOOK)
        time.sleep(2.0)  # a host's link ends with it, and its last packets are under way
        counts.write(f"{time.time()} {sent_bytes()}\n")
        if lighthouse is not None:
            lighthouse.kill()
    return trainer.returncode


if __name__ == "__main__":
    sys.exit(main(pathlib.Path(sys.argv[1]), int(sys.argv[2])))
