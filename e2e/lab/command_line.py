"""Simulates hosts and their networks with namespaces. e2e/lab/README.md describes the hosts.

Usage: e2e/hosts COMMAND

    list                            prints the named topologies, kinds of sites, and options
    up [FLAG...] SITE...            SITE is a named topology, or HOST[,HOST]=KIND[+OPTION]...
        --orlop PATH                links /usr/local/bin/orlop of each host to PATH
        --owner PID                 runs `down` when that process exits
        --disk SIZE                 gives each host a disk for its data directories, such as 3G
        --clocks                    gives each host a wall clock of its own
    down                            ends all processes, and removes all data
    hosts                           prints the addresses of the hosts

    run HOST COMMAND...             runs a command; HOST can also be `internet` or HOST-router
    start HOST NAME COMMAND...      runs a command as the daemon NAME
    supervise HOST NAME COMMAND...  also restarts the daemon a second after each exit
    stop HOST NAME                  ends a daemon with SIGTERM
    log HOST NAME                   prints the output of a daemon
    install HOST PATH               gives the host its own copy of PATH, as /usr/local/bin/orlop
    sshd HOST                       starts OpenSSH's server; every host can then log in as root

    renumber HOST|HOST-router       gives a host, or a NAT router, another address
    link HOST up|down               connects or disconnects the host, without telling it
    power HOST on|off|shutdown      boots the host, cuts its power, or shuts it down
    reboot HOST                     runs `power off`, then `power on`
    clock HOST SECONDS              sets the offset of the host's wall clock; needs --clocks
    disk HOST freeze|thaw           makes writes to the disk wait, or continue; needs --disk
    sync-wrapper HOST               prints the words that make a command subject to `sync-delay`
    sync-delay HOST MILLISECONDS    delays each sync of those commands
    delayed-syncs HOST              prints the number of syncs that were delayed

    check SERVER                    starts a pod on each node, and tests each pair of pods
    pod HOST COMMAND...             runs a command in the network of that pod

LAB_DIR (default /var/tmp/orlop-lab) holds the state of one lab.
Needs root, iproute2, nftables and util-linux; e2fsprogs for --disk; cc for --clocks and syncs.
"""

import argparse
import contextlib
import inspect
import os
import re
import select
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NoReturn, TypeVar

from lab import connectivity, faults, needs
from lab.commands import CommandError, Program
from lab.hosts import Host, Lab
from lab.simulation import LabError, sites
from lab.simulation.machines import Machine
from lab.waiting import WaitTimeout

T = TypeVar("T")

DEFAULT_DIRECTORY = "/var/tmp/orlop-lab"


class Commands:
    """The commands for an existing lab. The parameters of a method are its arguments."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab

    def down(self) -> None:
        self.lab.remove()

    def watch(self, owner: str, internet: str) -> None:
        """Implements --owner. Also returns when another command has removed the lab."""
        with contextlib.suppress(ProcessLookupError):
            select.select([os.pidfd_open(int(pid)) for pid in (owner, internet)], [], [])
        if self.lab.internet.find_pid() == int(internet):
            self.down()

    def hosts(self) -> None:
        row = "{:<10} {:<24} {:<15} {:<15} {:<16} {}".format
        print(row("HOST", "SITE", "ADDRESS", "PUBLIC", "IPV6", "ROUTER"))
        for host in self.lab.hosts:
            ipv4 = (host.address, host.public_address) if host.site.has_ipv4 else ("-", "-")
            ipv6 = host.address6 if host.site.has_ipv6 else "-"
            print(row(host.name, host.site.description, *ipv4, ipv6, host.router.name))

    def run(self, name: str, *command: str) -> None:
        machine = self.lab.machine(name)
        _execute(machine, machine.run.bind(*command))

    def start(self, machine: str, name: str, *command: str) -> None:
        self.lab.machine(machine).spawn(name, *command)

    def supervise(self, machine: str, name: str, *command: str) -> None:
        self.lab.machine(machine).spawn(name, *command, restart=True)

    def stop(self, machine: str, name: str) -> None:
        self.lab.machine(machine).stop(name)

    def log(self, machine: str, name: str) -> None:
        print(self.lab.machine(machine).log(name), end="")

    def install(self, host: str, path: str) -> None:
        self.lab[host].install(Path(path))

    def sshd(self, host: str) -> None:
        self.lab[host].start_sshd()

    def renumber(self, machine: str) -> None:
        self.lab.renumber(machine)
        self.hosts()

    def link(self, host: str, state: str) -> None:
        self.lab[host].set_link(_choose(state, {"up": True, "down": False}))

    def power(self, host: str, state: str) -> None:
        actions = {"on": Host.power_on, "off": Host.power_off, "shutdown": Host.shut_down}
        _choose(state, actions)(self.lab[host])

    def reboot(self, host: str) -> None:
        self.lab[host].reboot()

    def clock(self, host: str, seconds: str) -> None:
        self.lab[host].set_clock(_integer(seconds))

    def disk(self, host: str, state: str) -> None:
        faults.set_disk_frozen(self.lab[host], _choose(state, {"freeze": True, "thaw": False}))

    def sync_wrapper(self, host: str) -> None:
        print(*faults.sync_wrapper(self.lab[host]), sep="\n")

    def sync_delay(self, host: str, milliseconds: str) -> None:
        faults.set_sync_delay(self.lab[host], _integer(milliseconds))

    def delayed_syncs(self, host: str) -> None:
        print(faults.delayed_syncs(self.lab[host]))

    def check(self, server: str) -> None:
        results = connectivity.check(self.lab[server])
        rows = [["FROM/TO", *results], *([node, *row] for node, row in results.items())]
        for cells in rows:
            print("".join(f"{cell:<10}" for cell in cells).rstrip())

        if any(result != "ok" for row in results.values() for result in row):
            sys.exit(1)

    def pod(self, host: str, *command: str) -> None:
        _execute(self.lab[host], self.lab[host].in_pod.bind(*command))


def _list() -> None:
    tables = {"Topologies": sites.TOPOLOGIES, "Kinds": sites.KINDS, "Options": sites.OPTIONS}
    for title, table in tables.items():
        print(title, *(f"  {name:<10} {text}" for name, text in table.items()), sep="\n")


def _up(directory: Path, arguments: list[str]) -> None:
    parser = argparse.ArgumentParser("e2e/hosts up")
    parser.add_argument("--orlop", type=Path)
    parser.add_argument("--owner", type=int)
    parser.add_argument("--disk", type=_mebibytes, default=0)
    parser.add_argument("--clocks", action="store_true")
    parser.add_argument("sites", nargs="+")
    flags = parser.parse_args(arguments)
    if flags.orlop and not os.access(flags.orlop, os.X_OK):
        raise LabError(f"{flags.orlop} is not executable")

    lab = Lab.define(directory, " ".join(flags.sites))

    def watch_owner() -> None:
        lab.remove_after_exit(flags.owner)

    lab.boot(flags.orlop, flags.disk, flags.clocks, watch_owner if flags.owner else None)
    Commands(lab).hosts()


def _execute(machine: Machine, program: Program) -> NoReturn:
    """Replaces this process with a program on a machine."""
    if machine.find_pid() is None:
        raise LabError(f"{machine.name} is off")
    os.environ.update({name: str(value) for name, value in program.env.items()})
    os.execvp(program.argv()[0], program.argv())


def _choose(word: str, choices: Mapping[str, T]) -> T:
    if word not in choices:
        raise LabError(f"expected {' or '.join(choices)}, but got {word}")
    return choices[word]


def _integer(text: str) -> int:
    if not re.fullmatch(r"[+-]?\d+", text):
        raise LabError(f"expected a whole number, but got {text}")
    return int(text)


def _mebibytes(size: str) -> int:
    if not re.fullmatch(r"[1-9]\d*[MGT]", size):
        raise LabError(f"expected a size such as 500M or 3G, but got {size}")
    return int(size[:-1]) * 1024 ** "MGT".index(size[-1])


def _method(name: str, arguments: list[str]) -> Callable[..., None]:
    """Returns the method of `Commands` that takes these arguments, or exits with the usage."""
    try:
        method = getattr(Commands, name.replace("-", "_"))
        inspect.signature(method).bind(None, *arguments)
    except (AttributeError, TypeError):
        sys.exit(__doc__)
    return method


def main() -> None:
    name, *arguments = sys.argv[1:] or ["--help"]
    directory = Path(os.environ.get("LAB_DIR", DEFAULT_DIRECTORY))
    os.environ["PATH"] = needs.search_path()
    os.environ.pop("KUBECONFIG", None)

    try:
        if name in ("-h", "--help"):
            print(__doc__)
        elif name == "list":
            _list()
        elif os.geteuid() != 0:
            raise LabError("must run as root")
        elif name == "up":
            _up(directory, arguments)
        else:
            _method(name, arguments)(Commands(Lab(directory)), *arguments)
    except (LabError, CommandError, WaitTimeout, OSError) as error:
        sys.exit(f"e2e/hosts: {error}")
