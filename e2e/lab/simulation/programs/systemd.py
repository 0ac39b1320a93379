"""`systemctl` and `journalctl` of the hosts. They run the services in /etc/systemd/system.

The lab itself uses `boot` and `shutdown`. Each active service has a supervisor process.
Commands and flags that are not implemented fail.
"""

import argparse
import contextlib
import glob
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from typing import Any, NoReturn

UNITS = "/etc/systemd/system"
RUN = "/run/systemd/lab"
JOURNAL = "/var/log/units"
WANTS = f"{UNITS}/multi-user.target.wants"
RC_LOCAL = "/etc/rc.local"
# Optional words to put before the main command of each unit, one in each line.
WRAPPER = "/etc/systemd/wrapper"
# Exists while the host shuts down.
STOPPING = f"{RUN}/stopping"
# Seconds between SIGTERM and SIGKILL for the processes that are left after all units have stopped.
FINAL_TIMEOUT = 10
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
INACTIVE = {
    "ActiveState": "inactive",
    "SubState": "dead",
    "MainPID": 0,
    "NRestarts": 0,
    "ExecMainStatus": 0,
}
VERBS = """daemon-reload default disable enable is-active is-enabled is-system-running reboot
    reset-failed restart show start stop"""
# Signals after which systemd counts an exit as clean.
CLEAN_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGPIPE)


def fail(message: str, status: int = 1) -> NoReturn:
    print(message, file=sys.stderr)
    sys.exit(status)


def full_name(unit: str) -> str:
    return unit if "." in unit else f"{unit}.service"


def assignments(path: str) -> list[list[str]]:
    with open(path) as file:
        lines = [line.strip() for line in file.read().replace("\\\n", " ").splitlines()]
    return [
        [word.strip() for word in line.split("=", 1)]
        for line in lines
        if "=" in line and line[0] not in "#;"
    ]


def load(path: str) -> Any:
    try:
        with open(path) as file:
            return json.load(file)
    except FileNotFoundError:
        return None


def save(path: str, value: object) -> None:
    with open(f"{path}.{os.getpid()}", "w") as file:
        json.dump(value, file)
    os.rename(file.name, path)


def settings(unit: str, reload: bool = False) -> dict[str, list[str]]:
    """Returns the values of each key, or none without a unit file. Changes need `daemon-reload`."""
    cache = f"{RUN}/{unit}.settings"
    if not reload and (cached := load(cache)):
        return cached
    if not os.path.exists(f"{UNITS}/{unit}"):
        return {}

    values: dict[str, list[str]] = {}
    for path in [f"{UNITS}/{unit}", *sorted(glob.glob(f"{UNITS}/{unit}.d/*.conf"))]:
        for key, value in assignments(path):
            values[key] = [*values.get(key, []), value] if value else []
    save(cache, values)
    return values


def state(unit: str) -> dict[str, Any]:
    return load(f"{RUN}/{unit}.state") or INACTIVE


# === Supervisor ===


def expand(line: str, environment: dict[str, str]) -> list[str]:
    """Returns the words of a command line. `$NAME` is split into words, `${NAME}` is not."""

    def value(reference: re.Match[str]) -> str:
        return environment.get(reference[1], "") if reference[1] else "$"

    words = []
    for word in shlex.split(line):
        if re.fullmatch(r"\$\w+", word):
            words += shlex.split(environment.get(word[1:], ""))
        else:
            words.append(re.sub(r"\$\$|\$\{(\w+)\}", value, word))
    return words


class Supervisor:
    """Runs one service until SIGTERM. Unless KillMode is `process`, it kills its process group."""

    def __init__(self, unit: str) -> None:
        self.unit = unit
        self.settings = settings(unit)
        self.child: subprocess.Popen[bytes] | None = None
        self.stopping = False
        self.state: dict[str, Any] = {**INACTIVE, "Supervisor": os.getpid()}

    def setting(self, key: str, default: str) -> str:
        return (self.settings.get(key) or [default])[-1]

    def report(self, active: str, sub: str, **fields: int) -> None:
        self.state.update(ActiveState=active, SubState=sub, **fields)
        save(f"{RUN}/{self.unit}.state", self.state)

    def environment(self) -> dict[str, str]:
        values = {"PATH": PATH, "INVOCATION_ID": os.urandom(16).hex()}
        for line in self.settings.get("Environment", []):
            for word in shlex.split(line):
                name, value = word.split("=", 1)
                values[name] = value

        for path in self.settings.get("EnvironmentFile", []):
            if path[0] != "-" or os.path.exists(path[1:]):
                values.update(
                    (key, " ".join(shlex.split(value)))
                    for key, value in assignments(path.lstrip("-"))
                )
        return values

    def execute(self, line: str, is_main: bool) -> int:
        """Runs a command line, and returns its status."""
        environment = self.environment()
        words = expand(line.lstrip("-"), environment)
        words[0] = shutil.which(words[0], path=PATH) or words[0]
        if is_main and os.path.exists(WRAPPER):
            with open(WRAPPER) as wrapper:
                words = wrapper.read().splitlines() + words

        self.child = subprocess.Popen(words, env=environment, cwd="/", start_new_session=True)
        if is_main:
            self.report("active", "running", MainPID=self.child.pid)
        if self.stopping:
            self.stop()

        status = self.child.wait()
        if self.setting("KillMode", "control-group") != "process":
            send(-self.child.pid, signal.SIGKILL)
        return 0 if line[0] == "-" else status

    def run_once(self) -> int:
        self.settings = settings(self.unit) or self.settings
        try:
            for line in self.settings.get("ExecStartPre", []):
                if (status := self.execute(line, False)) or self.stopping:
                    return status
            return self.execute(self.setting("ExecStart", ""), True)
        except OSError as error:
            print(f"{self.unit}: Failed to execute: {error}", flush=True)
            return 203

    def stop(self, *_: object) -> None:
        self.stopping = True
        if self.child:
            self.child.terminate()
            timer = threading.Timer(
                float(self.setting("TimeoutStopSec", "90").rstrip("s")), self.child.kill
            )
            timer.daemon = True
            timer.start()

    def run(self) -> None:
        signal.signal(signal.SIGTERM, self.stop)
        while not self.stopping:
            status = self.run_once()
            print(f"{self.unit}: Main process exited, status={status}", flush=True)
            failed = status != 0 and -status not in CLEAN_SIGNALS
            restart = self.setting("Restart", "no")
            if self.stopping or not (restart == "always" or restart == "on-failure" and failed):
                break

            self.report("activating", "auto-restart", MainPID=0, ExecMainStatus=abs(status))
            time.sleep(float(self.setting("RestartSec", "0.1").rstrip("s")))
            self.state["NRestarts"] += 1
        else:
            failed = False
            status = 0

        ended = ("failed", "failed") if failed else ("inactive", "dead")
        self.report(*ended, MainPID=0, Supervisor=0, ExecMainStatus=abs(status))


# === systemctl ===


def start(unit: str) -> None:
    if not settings(unit).get("ExecStart"):
        fail(f"Failed to start {unit}: Unit {unit} not found.", 5)
    if state(unit).get("Supervisor"):
        return
    with open(f"{JOURNAL}/{unit}", "a") as log:
        supervisor = subprocess.Popen(
            [sys.executable, "-IS", __file__, "supervise", unit],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            cwd="/",
            start_new_session=True,
        )
    while state(unit).get("Supervisor") != supervisor.pid and supervisor.poll() is None:
        time.sleep(0.02)
    if supervisor.returncode:
        fail(f'Job for {unit} failed. See "journalctl -u {unit}" for details.')


def stop(unit: str) -> None:
    if pid := state(unit).get("Supervisor"):
        os.kill(pid, signal.SIGTERM)
        while state(unit).get("Supervisor") == pid:
            time.sleep(0.02)
    elif not settings(unit):
        fail(f"Failed to stop {unit}: Unit {unit} not loaded.", 5)


def restart(unit: str) -> None:
    stop(unit)
    start(unit)


def enablement(unit: str) -> str:
    if not os.path.exists(f"{UNITS}/{unit}"):
        return "not-found"
    return "enabled" if os.path.islink(f"{WANTS}/{unit}") else "disabled"


def set_enabled(unit: str, verb: str) -> None:
    if enablement(unit) == "not-found":
        fail(f"Failed to {verb} unit: Unit file {unit} does not exist.")
    os.makedirs(WANTS, exist_ok=True)
    if enablement(unit) == "enabled":
        os.unlink(f"{WANTS}/{unit}")
    if verb == "enable":
        os.symlink(f"{UNITS}/{unit}", f"{WANTS}/{unit}")
    daemon_reload()


def daemon_reload() -> None:
    for cache in glob.glob(f"{RUN}/*.settings"):
        if not settings(os.path.basename(cache).removesuffix(".settings"), reload=True):
            os.unlink(cache)


def show(unit: str, flags: argparse.Namespace) -> None:
    values = {
        **state(unit),
        "Id": unit,
        "LoadState": "loaded" if settings(unit) else "not-found",
        "UnitFileState": enablement(unit).replace("not-found", ""),
    }
    values.pop("Supervisor", None)
    for name in [name for names in flags.property for name in names.split(",")] or values:
        if name not in values:
            fail(f"the systemctl of the lab has no property {name}")
        print(values[name] if flags.value else f"{name}={values[name]}")


def systemctl(words: list[str]) -> None:
    parser = argparse.ArgumentParser("systemctl")
    for names in (["--now"], ["-q", "--quiet"], ["--value"], ["--no-pager"], ["--no-block"]):
        parser.add_argument(*names, action="store_true")
    parser.add_argument("-p", "--property", action="append", default=[])
    parser.add_argument("verb", choices=VERBS.split())
    parser.add_argument("units", nargs="*", type=full_name)
    flags = parser.parse_intermixed_args(words)
    verb = flags.verb
    units = flags.units

    if verb == "daemon-reload":
        daemon_reload()
    elif verb == "reboot":
        # Only the lab can switch a host off and on.
        with open("/run/reboot-requests", "a") as requests:
            requests.write("reboot\n")
    elif verb == "is-system-running":
        is_stopping = os.path.exists(STOPPING)
        print("stopping" if is_stopping else "running")
        sys.exit(int(is_stopping))
    elif verb == "default":
        verb = "start"
        units = sorted(os.path.basename(path) for path in glob.glob(f"{WANTS}/*"))
    elif verb in ("is-active", "is-enabled"):
        answers = [
            enablement(unit) if verb == "is-enabled" else state(unit)["ActiveState"]
            for unit in units
        ]
        if not flags.quiet:
            print(*answers, sep="\n")
        failure = 3 if verb == "is-active" else 1
        sys.exit(0 if verb.removeprefix("is-") in answers else failure)

    for unit in units:
        if verb == "show":
            show(unit, flags)
        elif verb in ("enable", "disable"):
            set_enabled(unit, verb)
            if flags.now:
                (start if verb == "enable" else stop)(unit)
        elif verb == "reset-failed":
            if state(unit)["ActiveState"] == "failed":
                save(f"{RUN}/{unit}.state", INACTIVE)
        else:
            {"start": start, "stop": stop, "restart": restart}[verb](unit)


def journalctl(words: list[str]) -> None:
    parser = argparse.ArgumentParser("journalctl")
    parser.add_argument("-u", "--unit", action="append", type=full_name)
    parser.add_argument("-n", "--lines", type=int, default=sys.maxsize)
    parser.add_argument("-o", "--output", choices=["cat"])
    for names in (["-q", "--quiet"], ["--no-pager"]):
        parser.add_argument(*names, action="store_true")
    flags = parser.parse_args(words)

    lines: list[str] = []
    for unit in sorted(os.listdir(JOURNAL)):
        if not flags.unit or unit in flags.unit:
            with open(f"{JOURNAL}/{unit}", errors="replace") as file:
                lines += file
    sys.stdout.writelines(lines[max(0, len(lines) - flags.lines) :])


# === Boot and shutdown ===


def boot() -> None:
    """Runs /etc/rc.local, and starts the enabled units, also if the script fails."""
    if os.access(RC_LOCAL, os.X_OK):
        with open(f"{JOURNAL}/rc-local.service", "a") as log:
            script = subprocess.run(
                ["sh", "-c", RC_LOCAL],
                env={"PATH": PATH},
                cwd="/",
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        if script.returncode:
            print(f'{RC_LOCAL} failed. See "journalctl -u rc-local" for details.', file=sys.stderr)

    systemctl(["default"])


def send(pid: int, number: int) -> bool:
    """Sends a signal, and returns whether a process has received it."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
        return True
    return False


def stop_all() -> None:
    """Stops all units at once, except that a unit stops before the units in its `After`."""
    signalled: set[int] = set()
    while True:
        units = [
            os.path.basename(path).removesuffix(".state") for path in glob.glob(f"{RUN}/*.state")
        ]
        supervisors = {unit: state(unit).get("Supervisor", 0) for unit in units}
        active = {unit for unit, pid in supervisors.items() if pid and send(pid, 0)}
        if not active:
            return

        needed = {
            name
            for unit in active
            for line in settings(unit).get("After", [])
            for name in line.split()
        }
        # If all are needed, their order has a cycle.
        for pid in {supervisors[unit] for unit in active - needed or active} - signalled:
            send(pid, signal.SIGTERM)
            signalled.add(pid)
        time.sleep(0.05)


def shutdown() -> None:
    """Stops all units, and then asks all other processes of the host to exit."""
    # Outside of a host, the signal to -1 would reach all processes of the real machine.
    if not os.path.exists("/run/boot_id"):
        fail("this is not a host of a lab")

    save(STOPPING, True)
    stop_all()

    send(-1, signal.SIGTERM)
    send(-1, signal.SIGCONT)
    deadline = time.monotonic() + FINAL_TIMEOUT
    while send(-1, 0) and time.monotonic() < deadline:
        time.sleep(0.05)


def main(program: str, *words: str) -> None:
    for directory in (RUN, JOURNAL):
        os.makedirs(directory, exist_ok=True)

    match program:
        case "systemctl":
            systemctl(list(words))
        case "journalctl":
            journalctl(list(words))
        case "supervise":
            Supervisor(*words).run()
        case "boot":
            boot()
        case "shutdown":
            shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
