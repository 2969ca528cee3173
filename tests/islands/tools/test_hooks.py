"""Where an island under a storm is hit, and what it records: real islands in this process, over TCP on loopback."""

import asyncio
import contextlib
import os
import signal
import types
from concurrent.futures import ThreadPoolExecutor

import jax.numpy as jnp
import pytest

from benchmarks.faults import control as windows
from benchmarks.faults import transports
from benchmarks.faults.control import Control
from benchmarks.faults.saves import SaveWatcher
from crossover_jax import islands, whole
from crossover_jax.islands.network.transport import Tcp
from crossover_jax.trainer import checkpoints
from tests.trainer.stand_in import wait_until


class Recorded(Control):
    """A control that records its hits, and how many exchanges came before each, instead of sending signals."""

    def __init__(self, folder):
        folder.mkdir(exist_ok=True)
        super().__init__(folder)
        self.seen = []

    def hit(self, window):
        if self.is_aimed(window):
            (self.folder / "aim").unlink()
            self.seen.append((window, self.exchanged))


def aim(control, window):
    (control.folder / "aim").write_text(f"{window} 9")


@pytest.fixture
def control(tmp_path):
    with contextlib.closing(Recorded(tmp_path)) as found:
        yield found


def test_half_of_a_segment_is_sent_when_the_signal_comes_and_all_if_it_goes_on(control):
    sent = control.seen
    writer = transports.HalfWriter(types.SimpleNamespace(write=lambda data: sent.append(bytes(data))), control, size=12)
    aim(control, windows.SENDING)
    for chunk in (b"abcd", memoryview(b"efgh"), b"ijkl"):
        writer.write(chunk)
    assert sent == [b"abcd", b"ef", (windows.SENDING, 0), b"gh", b"ijkl"]


def test_half_of_a_segment_has_come_when_the_signal_comes(control):
    async def read():
        stream = asyncio.StreamReader()
        reader = transports.HalfReader(stream, control, size=12)
        stream.feed_data(b"abcde")
        first = await reader.readexactly(4)
        rest = asyncio.ensure_future(reader.readexactly(8))
        await asyncio.sleep(0)
        assert not control.seen
        stream.feed_data(b"f")
        await asyncio.sleep(0)
        assert control.seen == [(windows.RECEIVING, 0)]
        stream.feed_data(b"ghijkl")
        return first, await rest

    aim(control, windows.RECEIVING)
    assert asyncio.run(read()) == (b"abcd", b"efghijkl")


def test_a_signal_comes_once_and_only_in_its_window(tmp_path, monkeypatch):
    sent = []
    monkeypatch.setattr(os, "kill", lambda pid, number: sent.append(number))
    with contextlib.closing(Control(tmp_path)) as control:
        aim(control, windows.IDLE)
        control.hit(windows.SENDING)
        assert not sent
        control.hit(windows.IDLE)
        control.hit(windows.IDLE)
    assert sent == [signal.SIGKILL]
    assert float((tmp_path / "hit").read_text()) > 0


def test_there_is_no_pace_until_one_is_given(control):
    assert control.pace() == 0
    (control.folder / "pace").write_text("500")
    assert control.pace() == 0.5


def test_a_save_is_seen_while_it_lasts_but_not_one_that_an_earlier_life_left(tmp_path):
    folder = tmp_path / checkpoints.FOLDER
    (folder / "40.orbax-checkpoint-tmp").mkdir(parents=True)
    saves = SaveWatcher(tmp_path)
    assert saves.saving() is None
    (folder / "20.orbax-checkpoint-tmp").mkdir()
    assert saves.saving() == 20
    (folder / "20.orbax-checkpoint-tmp").rename(folder / "20")
    assert saves.saving() is None


class Pair:
    """Two islands on watched transports; b has joined with the state of a."""

    def __init__(self, stack, folder):
        self.controls, self.islands, self.params = {}, {}, {}
        for name in "ab":
            self.controls[name] = stack.enter_context(contextlib.closing(Recorded(folder / name)))
            transport = transports.Watched(Tcp("127.0.0.1:0", tls=None), self.controls[name])
            roster = islands.directory(str(folder / "roster"))
            self.islands[name] = islands.Island(
                roster, name, like=jnp.ones(1000), cut=whole(), tls=None, transport=transport
            )
            stack.callback(self.islands[name].leave)
        aim(self.controls["b"], windows.FIRST)
        self.params["a"] = self.islands["a"].join(jnp.ones(1000))
        with ThreadPoolExecutor(1) as pool:
            joined = pool.submit(self.islands["b"].join, jnp.zeros(1000))
            self.step_until(joined.done)
        self.params["b"] = joined.result()

    def step_until(self, condition):
        def step():
            for name, params in self.params.items():
                self.params[name] = self.islands[name].exchange(params, params)
            return condition()

        wait_until(step)

    def recorded(self, name):
        return [line.split()[1] for line in (self.controls[name].folder / "exchanges").read_text().splitlines()]


def test_every_window_of_a_conversation_is_hit_and_the_record_has_the_islands_own_exchanges(tmp_path):
    with contextlib.ExitStack() as stack:
        pair = Pair(stack, tmp_path)
        control = pair.controls["b"]
        pair.step_until(lambda: control.exchanged)
        assert control.seen == [(windows.FIRST, 0)]
        for window in (windows.SENDING, windows.RECEIVING, windows.BETWEEN):
            aim(control, window)
            pair.step_until(lambda: control.seen[-1][0] == window)
            pair.step_until(lambda: control.exchanged > control.seen[-1][1])  # a hit that it survives breaks nothing
        aim(control, windows.IDLE)
        islands.look(islands.directory(str(tmp_path / "roster")), tls=None)
        wait_until(lambda: control.seen[-1][0] == windows.IDLE)
        for name, island in pair.islands.items():
            assert not island.status()["errors"]
            wait_until(lambda: len(pair.recorded(name)) == island.status()["exchanged"])
        wait_until(lambda: sorted(pair.recorded("a")) == sorted(pair.recorded("b")))
