"""Unpacks Debian's packages into a folder, without installing them or running their scripts."""

import functools
import tempfile
from collections.abc import Iterable
from pathlib import Path

from lab.commands import Program, run

KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
UNPACK = """
set -o pipefail
dpkg-deb --fsys-tarfile "$0" |
    tar -x -C "$1" --keep-directory-symlink --exclude=./usr/share/{doc,info,locale,man}
"""


class Suite:
    """A release of Debian, such as bookworm. Its index is kept in `folder`. Needs an uplink."""

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.folder = folder

    def with_dependencies(self, packages: Iterable[str]) -> set[str]:
        """Returns the packages that apt would install on an empty system."""
        plan = self._apt("install", "--simulate", "--no-install-recommends", *packages).stdout
        return {line.split()[1] for line in plan.splitlines() if line.startswith("Inst ")}

    def unpack(self, packages: Iterable[str], root: Path) -> None:
        """Unpacks exactly these packages. As in Debian, /bin and /lib are links into /usr."""
        for name in ("bin", "sbin", "lib", "lib64"):
            (root / "usr" / name).mkdir(parents=True)
            (root / name).symlink_to(f"usr/{name}")

        with tempfile.TemporaryDirectory() as downloads:
            self._apt("download", *packages, cwd=Path(downloads), timeout=1800)
            for package in sorted(Path(downloads).iterdir()):
                run("bash", "-ec", UNPACK, package, root)

    @functools.cached_property
    def _apt(self) -> Program:
        (self.folder / "lists/partial").mkdir(parents=True, exist_ok=True)
        sources = self.folder / "sources.list"
        sources.write_text(
            f"deb [signed-by={KEYRING}] http://deb.debian.org/debian {self.name} main\n"
        )
        options = {
            "Acquire::Languages": "none",
            "Dir::Cache": self.folder,
            "Dir::Cache::pkgcache": "packages.bin",
            "Dir::Etc::SourceList": sources,
            "Dir::Etc::SourceParts": "-",
            "Dir::State": self.folder,
            "Dir::State::status": "/dev/null",
        }
        apt = run.bind("apt-get", *(f"-o{name}={value}" for name, value in options.items()))
        apt("update", "--error-on=any")
        return apt
