"""A host behind NAT, as at home: its router masquerades what goes out, and drops whatever it has not asked for."""

import shutil
import subprocess
from collections.abc import Sequence

from benchmarks.network import hosts

ROUTER = "10.99.1.1"  # in the private network, to which no other host has a route
PRIVATE = "10.99.1.2"
RULES = """
table ip router {
    chain postrouting {
        type nat hook postrouting priority srcnat;
        oifname "eth0" masquerade
    }
    chain forward {
        type filter hook forward priority filter; policy drop;
        iifname "lan0" accept
        ct state established,related accept
    }
    chain input {
        type filter hook input priority filter; policy drop;
    }
}
"""


def check() -> None:
    """Raise `hosts.Missing`, in one line, if there can be no NAT."""
    if not shutil.which("nft"):
        raise hosts.Missing("NAT needs the program nft (package nftables)")
    done = subprocess.run(["unshare", "--net", "nft", "--file", "-"], input=RULES, capture_output=True, text=True)
    if done.returncode:
        reason = done.stderr.strip().partition("\n")[0]
        raise hosts.Missing(f"NAT needs nftables with masquerade and conntrack of this kernel: {reason}")


def put_behind(router: Sequence[str], pid: int) -> None:
    """Connect the network namespace of a process to a host, which becomes its router. `router` is that one's prefix."""
    hosts.wait_for_namespace(pid)
    inside = ["nsenter", f"--net=/proc/{pid}/ns/net"]
    hosts.ip(f"link add lan0 type veth peer name eth0 netns {pid}", inside=router)
    hosts.ip(f"addr add {ROUTER}/24 dev lan0", "link set lan0 up", inside=router)
    hosts.ip(f"addr add {PRIVATE}/24 dev eth0", "link set lo up", inside=inside)
    hosts.ip(f"link set eth0 gso_max_size {int(hosts.PACKET * hosts.BURST)} up", inside=inside)  # as on other hosts
    hosts.ip(f"route add {hosts.NETWORK} via {ROUTER}", inside=inside)
    subprocess.run([*router, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"], check=True)
    subprocess.run([*router, "nft", "--file", "-"], input=RULES, text=True, check=True)
