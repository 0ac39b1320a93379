"""Where the tests find programs, and what a test can declare with `@pytest.mark.needs`.

A need is the name of a program, such as "dnsmasq", or a key of `PROBES`.
"""

import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

E2E = Path(__file__).resolve().parents[1]
REPOSITORY = E2E.parent

# What every test may use without declaring it.
COMMON = ("root", "busybox-static", "curl", "ip", "kubectl", "nft", "openssl", "pgrep", "unshare")


def orlop_binary() -> Path:
    """Returns the binary under test: ORLOP_TEST_BINARY, or the result of `cargo build`."""
    target = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
    return Path(os.environ.get("ORLOP_TEST_BINARY", target / "debug/orlop")).resolve()


def clients_directory() -> Path:
    """Returns the directory into which the scripts in e2e/clients install programs."""
    return Path(os.environ.get("ORLOP_TEST_CLIENTS", REPOSITORY / "target/clients"))


def search_path() -> str:
    """Returns PATH, with the programs of administrators and the downloaded programs."""
    downloaded = [
        clients_directory() / name for name in ("bin", "trials/bin", "minio/bin", "pebble")
    ]
    postgresql = sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    directories = [*os.get_exec_path(), "/usr/sbin", "/sbin", *downloaded, *postgresql]
    return os.pathsep.join(dict.fromkeys(map(str, directories)))


def program(name: str) -> Path:
    """Returns the path of an installed program."""
    path = shutil.which(name, path=search_path())
    if path is None:
        raise FileNotFoundError(f"{name} is not installed; see e2e/README.md")
    return Path(path)


def faketime_libraries() -> list[Path]:
    """Returns the installed copies of libfaketime, which shifts the clock of one command."""
    return sorted(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))


def _is_installed(name: str) -> bool:
    return shutil.which(name, path=search_path()) is not None


def _has_static_busybox() -> bool:
    return _is_installed("busybox") and b"/ld-linux" not in program("busybox").read_bytes()[:4096]


# Needs that are not programs.
PROBES: dict[str, Callable[[], bool]] = {
    "root": lambda: os.geteuid() == 0,
    "busybox-static": _has_static_busybox,
    "libfaketime": lambda: bool(faketime_libraries()),
    # The results of scripts in e2e/clients.
    "clients/prepare-earlier-orlop": lambda: (clients_directory() / "earlier-orlop/orlop").exists(),
    "clients/prepare-apps": lambda: (clients_directory() / "apps/base.tar").exists(),
    "clients/prepare-docker": lambda: (clients_directory() / "docker").exists(),
    "clients/prepare-guest": lambda: any(clients_directory().glob("guest/*/root.img")),
    "clients/prepare-stacks": lambda: (clients_directory() / "stacks/layers").exists(),
    # Paths of test programs that run in the guest; see vm/README.md.
    "ORLOP_TEST_VOLUME_TESTS": lambda: "ORLOP_TEST_VOLUME_TESTS" in os.environ,
    "ORLOP_TEST_RUNTIME_TESTS": lambda: "ORLOP_TEST_RUNTIME_TESTS" in os.environ,
}


def missing(needs: Iterable[str]) -> list[str]:
    """Returns the needs that this host does not meet."""

    def is_met(need: str) -> bool:
        return PROBES[need]() if need in PROBES else _is_installed(need)

    return [need for need in needs if not is_met(need)]
