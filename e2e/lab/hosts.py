"""Simulated hosts, on one LAN or on an internet with routers and NAT. README.md describes them.

    def test_agent_returns(labs: Labs) -> None:
        server, *agents = labs.lan().hosts
        cluster = install([server], agents)
        agents[0].power_off()

`lab.installation` makes clusters of hosts, and `lab.faults` disturbs them.
"""

import contextlib
import fcntl
import itertools
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from lab import cgroups, needs
from lab.cluster import Cluster
from lab.commands import Argument, run, shell
from lab.images import Image
from lab.simulation import LabError, disks, host_files, python_program, sites, ssh
from lab.simulation import clocks as wall_clocks
from lab.simulation.machines import Machine, write_atomically
from lab.simulation.sites import Site
from lab.waiting import scaled, ticks, wait_until

API_PORT = 6443
WIREGUARD_PORT = 51843
INSTALLED_ORLOP = "/usr/local/bin/orlop"
# Runs a command in the network of the pod that has the variable LAB_POD=1.
IN_POD = (
    "sh",
    "-c",
    "pid=$(grep -lszx LAB_POD=1 /proc/[0-9]*/environ | cut -d/ -f3 | head -n 1); "
    'exec nsenter --target="${pid:?this host has no pod with LAB_POD=1}" --net "$@"',
    "in-pod",
)

# The links of a closed lab take a moment to disappear, so the next lab gets other names.
_lan_numbers = itertools.cycle(range(1, 250))


class Host(Machine):
    """A host of a lab. `Machine` has its commands, files and daemons."""

    def __init__(self, lab: "Lab", name: str) -> None:
        super().__init__(lab.directory / name)
        self.lab = lab
        # Mount point of the disk. Use `path` to read files below it from the test.
        self.data = self.folder / "data"
        # The targets of the links /var/lib/orlop and /var/lib/orlop-agent.
        self.server_dir = self.data / "orlop"
        self.agent_dir = self.data / "orlop-agent"

        self.is_laptop = name.startswith("laptop")
        # The binary under test. On a server, it finds the kubeconfig of the administrator.
        self.orlop = self.run.bind(needs.orlop_binary())
        if self.is_laptop:
            self.orlop = self.orlop.bind(env={"KUBECONFIG": "/var/lib/kubeconfig"})
        self.in_pod = self.run.bind(*IN_POD)

        # The command of each role that was started and not stopped.
        self._commands: dict[str, list[Argument]] = {}

    # === Network ===

    @property
    def site(self) -> Site:
        return self.lab.site_of(self.name)

    @property
    def router(self) -> Machine:
        return self.site.router

    @property
    def port(self) -> str:
        """The other end of the host's eth0, on the bridge of its router."""
        return self.site.port(self.name)

    @property
    def address(self) -> str:
        """The IPv4 address of eth0."""
        return self.site.address(self.name)

    @property
    def public_address(self) -> str:
        """The IPv4 address that other sites and the test see."""
        return self.site.public_address(self.name)

    @property
    def address6(self) -> str:
        return self.site.address6(self.name)

    def set_link(self, up: bool) -> None:
        """Connects or disconnects the host, also from the test. A host always boots connected."""
        if self.is_on:
            self.site.set_link(self.name, up)

    def renumber(self) -> None:
        """Gives the host another address. The next call gives it the first address again."""
        self.lab.renumber(self.name)

    def answers(self, url: str, in_pod: bool = False, seconds: float = 10) -> bool:
        """Returns whether the host, or its pod, gets an HTTP response within the time."""
        place = self.in_pod if in_pod else self.run
        curl = place.bind("curl", "-sk", "--noproxy", "*", "-o", "/dev/null", "--max-time", 3)
        return any(curl(url, check=False).ok for _ in ticks(scaled(seconds), interval=1))

    def firewall(self, *tcp_ports: int | str) -> None:
        """Drops what comes in or is forwarded, as ufw does, except WireGuard and these ports."""
        default = ["policy drop;", "ct state established,related accept"]
        accepted = [
            "iif lo accept",
            "meta l4proto { icmp, icmpv6 } accept",
            *(f"tcp dport {port} accept" for port in tcp_ports),
            f"udp dport {WIREGUARD_PORT} accept",
        ]
        chains = [sites.chain("input", default + accepted), sites.chain("forward", default)]
        self.configure("nft -f -", sites.table("inet filter", *chains))

    def forward_ssh(self) -> None:
        """Lets the host's NAT router pass connections to port 22 on to the host."""
        rules = (
            f"add rule inet router prerouting iifname wan tcp dport 22 dnat ip to {self.address}\n"
            "insert rule inet router forward ct status dnat accept\n"
        )
        self.router.configure("nft -f -", rules)

    def start_sshd(self) -> None:
        """Starts OpenSSH's server, now and at each boot. Every host can then log in as root."""
        with self.lab.lock(self, self.lab.internet):
            ssh.create_key(ssh.client_key(self))
            ssh.create_key(ssh.host_key(self))
            ssh.start_server(self)

    # === Orlop ===

    def install(self, binary: Path) -> None:
        """Gives the host its own copy of a binary, as /usr/local/bin/orlop."""
        script = 'install "$0" "$1.copy"; mv "$1.copy" "$1"'
        self.shell(script, binary.resolve(), INSTALLED_ORLOP)

    def start(self, role: str, *flags: Argument, wrapper: Sequence[Argument] = ()) -> None:
        """Starts the daemon `server` or `agent`, which is restarted a second after each exit.

        A server has a node of its own only with --enable-agent. `wrapper` precedes the command.
        """
        if role == "server" and not {"--enable-agent", "--disable-agent"} & set(flags):
            flags = (*flags, "--disable-agent")

        binary = INSTALLED_ORLOP if self.path(INSTALLED_ORLOP).exists() else needs.orlop_binary()
        data_dir = {"server": self.server_dir, "agent": self.agent_dir}[role]
        self._commands[role] = [*wrapper, binary, role, "--data-dir", data_dir, *flags]
        self.spawn(role, *self._commands[role], restart=True)

    def start_server(self, *flags: Argument, wrapper: Sequence[Argument] = ()) -> None:
        """Starts the server, and waits until it is ready."""
        earlier = len(self.log("server"))
        self.start("server", *flags, wrapper=wrapper)
        wait_until(
            lambda: "is ready at" in self.log("server")[earlier:],
            f"the server of {self.name} is ready",
            timeout=120,
            interval=0.1,
            details=lambda: self.last_line("server"),
        )

    def stop(self, name: str, how: signal.Signals = signal.SIGTERM) -> None:
        self._commands.pop(name, None)
        super().stop(name, how)

    def crash(self, role: str) -> None:
        """Kills the server or the agent, which stays down until `start_again`."""
        super().stop(role, signal.SIGKILL)

    def start_again(self) -> None:
        """Starts the daemons of `start` after a boot or a crash, without --join and --token."""
        for role, command in self._commands.items():
            if not self.is_active(role):
                self.spawn(role, *_without_join_flags(command), restart=True)

    def join_flags(self, *token_flags: Argument) -> list[str]:
        """Returns the flags with which another host joins this host's server."""
        token = self.orlop("token", "create", "--quiet", *token_flags).stdout.strip()
        return ["--join", f"{self.public_address}:{API_PORT}", "--token", token]

    def cluster(self) -> Cluster:
        """Returns the cluster as its administrator sees it through this host's server."""
        text = self.path(self.server_dir / "kubeconfig").read_text()
        kubeconfig = self.folder / "kubeconfig"
        write_atomically(kubeconfig, text.replace("127.0.0.1", self.public_address))
        return Cluster(kubeconfig)

    def load_image(self, image: Image) -> None:
        """Loads an image into the store of this host's node."""
        has_agent = self.path(self.agent_dir / "nodes").exists()
        data_dir = self.agent_dir if has_agent else self.server_dir
        with image.archive() as archive:
            self.orlop("image", "load", "--local", "--data-dir", data_dir, archive)

    def journal(self, unit: str) -> str:
        """Returns the output of a systemd unit, such as `orlop-server`."""
        return self.run("journalctl", "-u", unit).stdout

    # === Power and time ===

    @property
    def is_on(self) -> bool:
        # The file remains if a process was interrupted while it turned the host off or on.
        return self.find_pid() is not None and not (self.folder / "off").exists()

    def power_off(self) -> None:
        """Cuts the power. A disk keeps only what was synced."""
        with self.lab.lock(self):
            self._turn_off()

    def shut_down(self) -> None:
        """Stops the units and the other processes, syncs the disk, and turns the host off."""
        with self.lab.lock(self):
            was_on = self.is_on
            if was_on:
                self.run(*python_program("systemd"), "shutdown")
            self._turn_off(keep_unsynced=was_on)

    def power_on(self) -> None:
        """Boots the host, if it is off. Its systemd units start, but not the daemons of `start`."""
        with self.lab.lock(self):
            if self.is_on:
                return

            self._turn_off()
            self.create_namespaces()
            self.site.connect(self)
            if ssh.host_key(self).exists():
                ssh.start_server(self)
            (self.folder / "off").unlink()

        # Without the lock, so that a host whose /etc/rc.local hangs can be turned off.
        self.run(*python_program("systemd"), "boot")

    def reboot(self) -> None:
        """Cuts the power, and boots the host."""
        self.power_off()
        self.power_on()

    def set_clock(self, seconds: int) -> None:
        """Sets the offset of the wall clock from the real clock, also for running processes."""
        wall_clocks.set_offset(self.folder, seconds)

    def _turn_off(self, keep_unsynced: bool = False) -> None:
        (self.folder / "off").touch()
        # Peers must see neither the errors of the disk nor the end of the connections.
        self.site.disconnect(self.name)
        self.remove_namespaces(keep_unsynced)

    def failure_logs(self) -> dict[str, str]:
        folder = self.path(self.folder) if self.is_on else self.folder
        logs = {}
        # The journals may be on a disk that has failed.
        with contextlib.suppress(OSError):
            for path in itertools.chain(folder.glob("*.log"), folder.glob("log/units/*")):
                if path.stem != "sshd" and path.stat().st_size > 0:
                    logs[f"{path.stem} on {self.name}"] = path.read_text(errors="replace")
        return logs


class Lab:
    """The hosts and networks whose state is in a directory. Several processes can use one lab."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory.resolve()
        self.internet = Machine(self.directory / "internet")
        # A folder for files and data directories that belong to no single host.
        self.shared = self.directory / "shared"
        self.sites = self._load_sites()
        self.hosts = [Host(self, name) for site in self.sites for name in site.hosts]

        # Address at which the hosts of `Labs` reach servers of the test.
        self.test_address = self.sites[0].test_address
        # The bridge of a LAN, and the first three numbers of its addresses.
        self.bridge = self.sites[0].bridge
        self.prefix = self.sites[0].gateway.rpartition(".")[0]
        self._is_test_connected = False

    @classmethod
    def define(cls, directory: Path, topology: str, first_site_number: int = 1) -> "Lab":
        """Returns a lab that has not booted yet. The directory must be empty or missing."""
        parsed = sites.parse_topology(directory, topology, first_site_number)
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise LabError(f"{directory} is not empty; remove its lab, or choose another directory")

        _save_sites(directory, parsed)
        return cls(directory)

    def boot(
        self,
        orlop: Path | None = None,
        disk_mib: int = 0,
        clocks: bool = False,
        on_internet: Callable[[], None] | None = None,
    ) -> None:
        """Creates all machines. `on_internet` is called as soon as the first machine runs."""
        is_lan = self.sites[0].kind == "lan"
        with _locked(self.directory):
            self.shared.mkdir()
            if is_lan:
                self.internet.create_namespaces(own_network=False)
            else:
                sites.create_internet(self.internet)
            if on_internet:
                on_internet()

            for site in self.sites:
                site.create()

            for host in self.hosts:
                host_files.create(host.folder, orlop, host.site.name_server, logs_on_disk=is_lan)
                ssh.configure_client(host)
                if disk_mib:
                    disks.create(host.disk_image, disk_mib, host.data)
                if clocks:
                    wall_clocks.install(host.folder)

                host.create_namespaces()
                host.site.connect(host)

    def connect_test(self) -> None:
        """Gives the caller a link to the internet, with routes to all public IPv4 addresses."""
        run("ip", "link", "add", "lab-internet", "up", "type", "veth", "peer", "name", "lab-test")
        self._is_test_connected = True
        shell(f"""
            ip link set lab-test netns {self.internet.pid}
            ip addr add {self.test_address}/28 dev lab-internet
            for network in 198.51.100.0/24 203.0.113.0/24 198.18.0.0/15; do
                ip route add $network via 198.51.100.1
            done
        """)
        self.internet.configure("ip addr add 198.51.100.1/28 dev lab-test; ip link set lab-test up")

    def close(self) -> None:
        """Ends all processes, and removes the networks and cgroups. The files stay."""
        # The stack runs the steps in reverse order, and also after one of them has failed.
        with _locked(self.directory), contextlib.ExitStack() as steps:
            roots = cgroups.roots_named_in(self.shared.glob("*/nodes/*/agent.json"))
            steps.callback(cgroups.remove, roots)
            steps.callback(self.internet.remove_namespaces)
            for site in self.sites:
                steps.callback(site.remove)
            for host in self.hosts:
                steps.callback(host.remove_namespaces)

            if self._is_test_connected:
                self._is_test_connected = False
                run("ip", "link", "del", "lab-internet")

    def remove(self) -> None:
        """Closes the lab, and deletes its files."""
        self.close()
        shutil.rmtree(self.directory)

    def remove_after_exit(self, owner: int) -> None:
        """Starts a watcher that removes the lab when a process exits. The internet must run."""
        # In a session of its own, the watcher outlives a signal to the owner's process group.
        detached = run.bind("setsid", "--fork", sys.executable, needs.E2E / "hosts")
        detached("watch", owner, self.internet.pid, env={"LAB_DIR": self.directory})

    def __getitem__(self, name: str) -> Host:
        for host in self.hosts:
            if host.name == name:
                return host
        raise LabError(f"{name} is not a host; the hosts are {self.hosts}")

    @property
    def laptop(self) -> Host:
        return self["laptop"]

    def others(self, *hosts: Host) -> list[Host]:
        """Returns all hosts but these."""
        return [host for host in self.hosts if host not in hosts]

    def machine(self, name: str) -> Machine:
        """Returns a host, the router `HOST-router`, or the `internet`."""
        if name == self.internet.name:
            return self.internet
        site = self.site_of(name)
        return self[name] if name in site.hosts else site.router

    def site_of(self, machine: str) -> Site:
        for site in self.sites:
            if machine in site.hosts or machine == site.router.name:
                return site
        raise LabError(f"{machine} does not exist; the hosts are {self.hosts}")

    def add_nodes(self, *names: str, flags: Sequence[Argument] = ()) -> None:
        """Runs `orlop node add` on the laptop, for one host after the other."""
        for name in names:
            destination = f"root@{self[name].public_address}"
            self.laptop.orlop("node", "add", destination, *flags, timeout=400)

    def renumber(self, name: str) -> None:
        """Gives a host another address, or a NAT router another public address."""
        machine = self.machine(name)
        if not isinstance(machine, Host) and not self.site_of(name).masquerades:
            raise LabError(f"{name} does not masquerade; renumber its host")

        with self.lock(machine, self.internet):
            site = self.site_of(name)
            site.moved ^= {name}
            _save_sites(self.directory, self.sites)

            if not isinstance(machine, Host):
                site.configure_router()
                return

            if site.kind == "cloud":
                site.configure_router()
            if machine.is_on:
                site.configure_host(machine)
            else:
                site.disconnect(name)

    @contextlib.contextmanager
    def lock(self, *machines: Machine) -> Iterator[None]:
        """Excludes `close`, and changes of these machines by other threads and processes.

        The lock of the internet also protects the files of the whole lab, and must come last.
        """
        with _locked(self.directory, fcntl.LOCK_SH), contextlib.ExitStack() as stack:
            for machine in machines:
                stack.enter_context(_locked(machine.folder))
            self.sites = self._load_sites()
            yield

    def failure_logs(self) -> dict[str, str]:
        return dict(log for host in self.hosts for log in host.failure_logs().items())

    def _load_sites(self) -> list[Site]:
        path = self.directory / "sites.json"
        if not path.exists():
            raise LabError(f"there is no lab in {self.directory}")
        return [sites.parse_site(self.directory, *site) for site in json.loads(path.read_text())]


class Labs:
    """Boots the labs of one test, and closes them at its end.

    With `disk_mib`, each host has a disk of that size, which needs mkfs.ext4. With `clocks`, each
    host has its own wall clock, which needs cc.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.started: list[Lab] = []

    def lan(self, count: int = 3, disk_mib: int = 0, clocks: bool = False) -> Lab:
        """Boots `host-1`, `host-2` and so on, on a bridge in the network namespace of the test."""
        names = ",".join(f"host-{number}" for number in range(1, count + 1))
        lab = self._define(f"{names}=lan", next(_lan_numbers))
        lab.boot(needs.orlop_binary(), disk_mib, clocks)
        return lab

    def internet(
        self,
        topology: str,
        ssh: bool = True,
        with_orlop: bool = False,
        disk_mib: int = 0,
        clocks: bool = False,
    ) -> Lab:
        """Boots sites such as `a=cloud b=public laptop=home`. Only one internet can run at a time.

        With `ssh`, which needs sshd, all hosts but those named `laptop…` have an SSH server.
        """
        lab = self._define(topology, 1)
        lab.boot(needs.orlop_binary() if with_orlop else None, disk_mib, clocks)
        lab.connect_test()

        for host in lab.hosts:
            if ssh and not host.is_laptop:
                host.start_sshd()
        return lab

    def close(self) -> None:
        with contextlib.ExitStack() as steps:
            for lab in self.started:
                steps.callback(lab.close)

    def failure_logs(self) -> dict[str, str]:
        return dict(log for lab in self.started for log in lab.failure_logs().items())

    def _define(self, topology: str, first_site_number: int) -> Lab:
        directory = Path(tempfile.mkdtemp(prefix="", dir=self.folder))
        # The SSH server reads the authorized key as the user who logs in.
        directory.chmod(0o755)

        lab = Lab.define(directory, topology, first_site_number)
        self.started.append(lab)
        return lab


def _save_sites(directory: Path, all_sites: list[Site]) -> None:
    fields = [[site.number, site.text, sorted(site.moved)] for site in all_sites]
    write_atomically(directory / "sites.json", json.dumps(fields))


@contextlib.contextmanager
def _locked(directory: Path, mode: int = fcntl.LOCK_EX) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        fcntl.flock(disks.open_directory(stack, directory), mode)
        yield


def _without_join_flags(command: Sequence[Argument]) -> Iterator[Argument]:
    words = iter(command)
    for word in words:
        if word in ("--join", "--token"):
            next(words)
        else:
            yield word
