"""A virtual machine with its own kernel, systemd and cgroup v2, which starts from a snapshot.

The guest has no uplink. Without KVM, it has one emulated processor whose clock counts instructions,
so that neither emulation nor the load of this host causes timeouts in it. A busy second then lasts
about eight real seconds. Therefore run clients in the guest, and wait with `Guest.retry`.
"""

import contextlib
import fcntl
import hashlib
import os
import re
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Self

from lab import guest_image, needs
from lab.commands import Argument, Process, Program, Result, run
from lab.waiting import scaled, wait_until

QEMU = "qemu-system-x86_64"
MEMORY_MIB = 2048
# Real seconds for a boot, a shutdown, or a copy of files.
TIMEOUT = 1800

ORLOP = "/usr/local/bin/orlop"
KUBECONFIG = "/var/lib/orlop/kubeconfig"
# An empty disk for the test.
SPARE_DISK = "/dev/vdb"
# Holds the archive of `put`, which would take much longer through SSH.
TRANSFER_DISK = "/dev/vdc"
# The files of a snapshot. The first also holds the memory.
DISKS = ("root.qcow2", "spare.qcow2")

# The options from `mitigations` on only make emulation faster.
KERNEL_OPTIONS = (
    "root=/dev/vda rw console=ttyS0 quiet net.ifnames=0 mitigations=off cryptomgr.notests "
    "init_on_alloc=0 norandmaps nokaslr tsc=reliable no_timer_check"
)
SSH_CONFIG = """
HostName 127.0.0.1
Port {port}
User root
IdentityFile "{image}/id_ed25519"
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel error
ConnectTimeout 120
ControlMaster auto
ControlPath "{folder}/ssh"
ControlPersist yes
"""
SERVICE_OPTIONS = """
    --quiet --same-dir --setenv=HOME=/root --setenv=TMPDIR=/var/tmp --setenv=ORLOP_TIMEOUT_FACTOR=10
    --property=Delegate=yes --property=TasksMax=infinity --property=LimitNOFILE=1048576
"""
RETRY = 'until sh -ec "$1"; do [ $SECONDS -lt "$0" ] || exit 1; sleep 2; done'


class Guest:
    """A guest that runs during a `with` block. Without a snapshot, it boots the image.

    `run`, `shell` and `orlop` run as root in /root. Their options `env` and `cwd` do not reach the
    guest; use the program `env` instead.
    """

    _qemu: Process

    def __init__(self, snapshot: Path | None = None, memory_mib: int = MEMORY_MIB) -> None:
        if not guest_image.is_built():
            raise FileNotFoundError("the guest has no current image; run e2e/clients/prepare-guest")

        self._snapshot = snapshot
        self._memory_mib = memory_mib
        self._folder = Path(tempfile.mkdtemp(prefix="guest-"))
        self._ssh_config = self._folder / "ssh_config"

        # ssh passes one string to the guest's shell, so each word must be quoted.
        ssh = Program(("bash", "-c", 'exec ssh -F "$0" guest "${*@Q}"', self._ssh_config))
        self.run = ssh.bind("env", f"KUBECONFIG={KUBECONFIG}")
        self.shell = self.run.bind("sh", "-ec")
        self.orlop = self.run.bind(ORLOP)
        # Starts a program as a service that may manage cgroups. `--pipe` waits for its result.
        self.systemd_run = self.run.bind("systemd-run", *SERVICE_OPTIONS.split())

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(shutil.rmtree, self._folder)
            self._create_disks()
            self._qemu = cleanup.enter_context(self._start_qemu())
            self._wait_for_ssh()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def put(self, source: Path, folder: str = "/root") -> None:
        """Copies a file or a directory into a folder of the guest."""
        archive = self._folder / "transfer.img"
        # QEMU has the file open, so it must keep its size.
        run("sh", "-c", 'tar -c -C "$1" "$2" 1<>"$0"', archive, source.parent, source.name)
        self.shell(
            f"blockdev --flushbufs {TRANSFER_DISK}; tar -xom -b2048 -f {TRANSFER_DISK} -C {folder}",
            timeout=TIMEOUT,
        )

    def get(self, folder: str, destination: Path) -> None:
        """Copies the content of a folder of the guest into a directory of this host."""
        destination.mkdir(parents=True, exist_ok=True)
        pack = self.run.argv("tar", "-c", "-C", folder, ".")
        run("sh", "-c", '"$@" | tar -xo -C "$0"', destination, *pack, timeout=TIMEOUT)

    def install(self, program: Path, name: str) -> None:
        """Copies a program to /usr/local/bin, without its symbols."""
        run("strip", "-o", self._folder / name, program)
        self.put(self._folder / name, "/usr/local/bin")

    def write(self, path: str, content: str) -> None:
        self.shell('mkdir -p "$(dirname "$0")"; cat >"$0"', path, stdin=content)

    def retry(self, script: str, seconds: int = 300, check: bool = True) -> Result:
        """Repeats a script until it succeeds, for some seconds of the guest's clock."""
        return self.run("bash", "-c", RETRY, seconds, script, check=check, timeout=20 * seconds)

    def reboot(self) -> None:
        """Shuts the guest down cleanly, and waits until SSH answers again."""

        def restarts() -> int:
            return self._console().count("reboot: Restarting system")

        before = restarts()
        # The delay lets the command return before its connection closes.
        self.shell("(sleep 1; systemctl reboot) >/dev/null 2>&1 &")
        self._log_out()
        wait_until(lambda: restarts() > before, "the guest restarts", TIMEOUT, 2, self._console)
        self._wait_for_ssh()

    def save(self, snapshot: Path) -> None:
        """Ends the guest, and moves its memory and its disks to the new directory `snapshot`."""
        self._log_out()
        with socket.socket(socket.AF_UNIX) as monitor:
            monitor.settimeout(scaled(TIMEOUT))
            monitor.connect(str(self._folder / "monitor"))
            monitor.sendall(b"stop\nsavevm saved\nquit\n")
            replies = monitor.makefile().read()
        if "Error" in replies:
            raise RuntimeError(f"cannot save the guest: {replies}")
        self._qemu.wait()

        partial = snapshot.with_suffix(".partial")
        partial.mkdir()
        for disk in DISKS:
            shutil.move(self._folder / disk, partial)
        partial.rename(snapshot)

    def failure_logs(self) -> dict[str, str]:
        logs = {"console of the guest": self._console() + self._qemu.output}
        # A guest that hangs must not hold up the report.
        limited = run.bind("timeout", 120, *self.shell.prefix)
        for script in ("journalctl -n 40 -u 'orlop*'", "orlop get events,pods -A"):
            logs[script] = limited(script, check=False).output
        return logs

    def _create_disks(self) -> None:
        here = run.bind(cwd=self._folder)
        here("truncate", "--size=8G", "transfer.img")
        if self._snapshot:
            here("cp", "--reflink=auto", *(self._snapshot / disk for disk in DISKS), ".")
        else:
            create = here.bind("qemu-img", "create", "-f", "qcow2")
            create("-F", "raw", "-b", guest_image.directory() / "root.img", "root.qcow2")
            create("spare.qcow2", "16G")

    def _start_qemu(self) -> Process:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        config = SSH_CONFIG.format(port=port, image=guest_image.directory(), folder=self._folder)
        self._ssh_config.write_text(config)
        (self._folder / "console").touch()

        restore = ["-loadvm", "saved"] if self._snapshot else []
        return run.start(QEMU, *_hardware(self._memory_mib, port), *restore, cwd=self._folder)

    def _wait_for_ssh(self) -> None:
        def answers() -> bool:
            if not self._qemu.is_running:
                raise RuntimeError(f"QEMU has ended: {self._qemu.output}")
            return self.run("true", check=False, timeout=TIMEOUT).ok

        wait_until(answers, "the guest answers over SSH", TIMEOUT, 2, self._console)

    def _log_out(self) -> None:
        # This fails if the guest has already closed the connection.
        run("ssh", "-F", self._ssh_config, "-O", "exit", "guest", check=False)

    def _console(self) -> str:
        return (self._folder / "console").read_text(errors="replace")


def has_kvm() -> bool:
    # Without hardware virtualization, /dev/kvm runs only paravirtualized kernels.
    has_hardware = re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text())
    return bool(has_hardware) and os.access("/dev/kvm", os.W_OK)


def _hardware(memory_mib: int, ssh_port: int) -> list[Argument]:
    """Returns the options of QEMU. Relative paths are in the guest's folder."""
    if has_kvm():
        processor = "-accel kvm -cpu host -smp 2"
    else:
        processor = "-accel tcg -cpu qemu64 -icount shift=0"

    network = f"restrict=on,ipv6=off,net={guest_image.NETWORK},host={guest_image.GATEWAY}"
    forwarding = f"hostfwd=tcp:127.0.0.1:{ssh_port}-{guest_image.ADDRESS}:22"
    options = f"""
        {processor} -m {memory_mib} -rtc clock=vm -nodefaults -display none -device virtio-rng-pci
        -serial file:console -monitor unix:monitor,server,nowait
        -nic user,model=virtio-net-pci,{network},{forwarding}
        -drive file=root.qcow2,if=virtio,cache=unsafe,discard=unmap
        -drive file=spare.qcow2,if=virtio,cache=unsafe,discard=unmap
        -drive file=transfer.img,if=virtio,format=raw,readonly=on
    """
    image = guest_image.directory()
    kernel: list[Argument] = ["-kernel", image / "vmlinuz", "-initrd", image / "initrd.img"]
    return [*options.split(), *kernel, "-append", KERNEL_OPTIONS]


def booted_snapshot() -> Path:
    """Returns the snapshot of a guest that has booted, and does not have Orlop."""

    def finish_boot(guest: Guest) -> None:
        guest.run("systemctl", "start", "multi-user.target", timeout=TIMEOUT)

    inputs = (run(QEMU, "--version").stdout, _hardware(MEMORY_MIB, ssh_port=0))
    return _cached_snapshot("booted", None, inputs, finish_boot)


def server_snapshot() -> Path:
    """Returns the snapshot of a guest that is the only host of a cluster."""

    def install_server(guest: Guest) -> None:
        guest.install(needs.orlop_binary(), "orlop")
        add_as_server(guest)

    with needs.orlop_binary().open("rb") as binary:
        digest = hashlib.file_digest(binary, "sha256").hexdigest()
    return _cached_snapshot("server", booted_snapshot(), digest, install_server)


def add_as_server(guest: Guest, *flags: Argument, binary: str = ORLOP) -> Program:
    """Runs `orlop node add` in the guest, for the guest. Returns `orlop` with the user's login."""
    orlop = guest.run.bind("KUBECONFIG=/root/kubeconfig", binary)
    add = orlop.bind("node", "add", f"root@{guest_image.ADDRESS}", "--server", "--timeout=15m")
    add("--ssh-option=StrictHostKeyChecking=accept-new", *flags, timeout=TIMEOUT)
    return orlop


def _cached_snapshot(
    name: str, parent: Path | None, inputs: object, prepare: Callable[[Guest], None]
) -> Path:
    """Returns a snapshot, which is made again only when its parent or its inputs change."""
    key = hashlib.sha256(repr((parent, inputs)).encode()).hexdigest()[:12]
    snapshot = guest_image.directory() / f"{name}-{key}"

    with _image_lock():
        if not snapshot.exists():
            for outdated in snapshot.parent.glob(f"{name}-*"):
                shutil.rmtree(outdated)
            with Guest(parent) as guest:
                prepare(guest)
                guest.save(snapshot)
    return snapshot


@contextlib.contextmanager
def _image_lock() -> Iterator[None]:
    lock = needs.clients_directory() / "guest.lock"
    with lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def prepare_image() -> None:
    """Builds the image and boots it, unless both are cached."""
    with _image_lock():
        if not guest_image.is_built():
            guest_image.build()
    booted_snapshot()


if __name__ == "__main__":
    prepare_image()
