"""Network links between islands that can be cut, slowed and made lossy: Linux network namespaces, which need root."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator, Sequence

from benchmarks.network import hosts
from crossover_jax.trainer.launch.supervisor import ProcessGroup

PORT = 7000
OBSERVER = "10.99.0.254"  # the address, on the bridge, from which the islands are observed
NOBODY = "02:00:00:00:00:01"  # no network card has this address
HOLD = ["unshare", "--net", "--uts", "sleep", "infinity"]
# For kernels without netem, in BPF: ld random; jge share; ret TC_ACT_OK; ret TC_ACT_SHOT.
DROP = "4,32 0 0 4294963256,53 0 1 {share},6 0 0 0,6 0 0 2"


class Links:
    """A network namespace for each island, on a bridge. Its link has the bandwidth `rate` in both directions.

    Use it after `hosts.enter`. Only network traffic is affected: a roster directory stays reachable.
    """

    def __init__(self, names: Sequence[str], rate: str, processes: Sequence[subprocess.Popen]):
        self.rate, self._bits = rate, hosts.bits_per_second(rate)
        self._at = {name: i for i, name in enumerate(names)}
        self._pids = {name: process.pid for name, process in zip(names, processes, strict=True)}
        self._parted: list[tuple[str, str]] = []

    @property
    def holders(self) -> list[int]:
        """The ids of the processes that keep the namespaces."""
        return list(self._pids.values())

    def inside(self, name: str) -> list[str]:
        """The prefix for an island's command."""
        return [shutil.which("nsenter") or "nsenter", f"--net=/proc/{self._pids[name]}/ns/net"]

    def address(self, name: str) -> str:
        """The address to which an island binds."""
        return f"{hosts.address(self._at[name])}:{PORT}"

    def down(self, name: str) -> None:
        """Cut an island's link, as if its cable were pulled."""
        hosts.ip(f"link set port{self._at[name]} down")

    def halve(self, name: str) -> None:
        """Halve the bandwidth of an island's link, in both directions."""
        self._limit(name, self._bits / 2)

    def lose(self, name: str, share: float) -> None:
        """Drop a share of the packets on an island's link, in both directions."""
        program = DROP.format(share=int(share * 2**32))
        for where, device in self._ends(name):
            self._tc(where, f"qdisc add dev {device} clsact")
            self._tc(where, f"filter add dev {device} ingress bpf direct-action bytecode", program)

    def repair(self, name: str) -> None:
        """Restore an island's link."""
        hosts.ip(f"link set port{self._at[name]} up")
        self._limit(name, self._bits)
        for where, device in self._ends(name):
            with contextlib.suppress(subprocess.CalledProcessError):  # there was no packet loss to remove
                self._tc(where, f"qdisc del dev {device} clsact")

    def part(self, half: Sequence[str]) -> None:
        """Block traffic between these islands and the others, by sending it to an address that nobody has."""
        others = [name for name in self._at if name not in half]
        self._parted = [(a, b) for one in half for other in others for a, b in ((one, other), (other, one))]
        for name, other in self._parted:
            self._neighbour("replace", name, other, f"lladdr {NOBODY} nud permanent")

    def heal(self) -> None:
        """Reconnect all islands."""
        for name, other in self._parted:
            self._neighbour("del", name, other)
        self._parted = []

    def _neighbour(self, do: str, name: str, other: str, how: str = "") -> None:
        hosts.ip(f"neigh {do} {hosts.address(self._at[other])} {how} dev eth0", inside=self.inside(name))

    def _limit(self, name: str, bits: float) -> None:
        limit = hosts.LIMIT.format(rate=f"{bits:.0f}bit", burst=hosts.BURST)
        for where, device in self._ends(name):
            self._tc(where, f"qdisc change dev {device} {limit}")

    def _ends(self, name: str) -> list[tuple[list[str], str]]:
        return [([], f"port{self._at[name]}"), (self.inside(name), "eth0")]

    def _tc(self, where: Sequence[str], command: str, *more: str) -> None:
        subprocess.run([*where, "tc", *command.split(), *more], check=True, capture_output=True)


@contextlib.contextmanager
def linked(names: Sequence[str], rate: str) -> Iterator[Links]:
    """Create a link for each island, and remove them at the end. Needs `hosts.enter`."""
    hosts.ip("link add bridge0 type bridge", f"addr add {OBSERVER}/24 dev bridge0", "link set bridge0 up")
    try:
        with ProcessGroup() as holders:
            for i in range(len(names)):
                hosts.plug(i, holders.start(HOLD).pid, rate, hosts.BURST)
            yield Links(names, rate, holders.processes)
    finally:
        hosts.ip("link del bridge0")


def why_not() -> str:
    """The reason why this machine cannot have such links; empty if it can, or already has them."""
    if hosts.INSIDE in os.environ:
        return ""
    try:
        hosts.check()
    except hosts.Missing as error:
        return str(error)
    return ""
