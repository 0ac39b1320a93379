"""Extracts packages of Debian and conda-forge into one directory tree, and selects the files of
a layer from it.
"""

import fnmatch
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

APT_SOURCE = (
    "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] "
    "http://deb.debian.org/debian bookworm main\n"
)
# Replaces the state, the sources and the hooks of the host. Its other settings, such as a proxy,
# apply.
APT_CONFIG = """
Dir::State "{0}"; Dir::State::status "/dev/null";
Dir::Cache "{0}"; Dir::Cache::pkgcache "pkgcache.bin";
Dir::Etc::sourcelist "{0}/sources.list"; Dir::Etc::sourceparts "/dev/null";
Dir::Etc::preferencesparts "/dev/null";
Acquire::Languages "none"; Acquire::GzipIndexes "false"; Acquire::Retries "3";
APT::Sandbox::User "root";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear Acquire::IndexTargets::deb::DEP-11;
"""
LIBRARY_PACKAGE = re.compile(r"(?!libllvm|libz3|.*perl|libpython)(lib|zlib)")


def output(*command, **options):
    """Runs a command that must succeed, and returns its standard output."""
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def extract_debian(root, state, packages):
    """Extracts packages and the libraries that they depend on, without configuring them.

    `state` is for apt.

    Returns the paths of each package's files, relative to `root`.
    """
    (state / "lists/partial").mkdir(parents=True)
    (state / "archives/partial").mkdir(parents=True)
    (state / "sources.list").write_text(APT_SOURCE)
    (state / "apt.conf").write_text(APT_CONFIG.format(state))
    apt = ("apt-get", "--quiet", "--config-file", state / "apt.conf")
    output(*apt, "update", "--error-on=any")

    plan = output(*apt, "install", "--simulate", "--no-install-recommends", *packages)
    libraries = filter(LIBRARY_PACKAGE.match, re.findall(r"(?m)^Inst (\S+)", plan))
    output(*apt, "download", *{*packages, *libraries}, cwd=state)

    for name in ("bin", "sbin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")

    script = 'dpkg-deb --fsys-tarfile "$0" | tar -xv --keep-directory-symlink -C "$1"'
    files = {}
    for archive in state.glob("*.deb"):
        listing = output("bash", "-o", "pipefail", "-c", script, archive, root).splitlines()
        files[archive.name.partition("_")[0]] = [
            Path(line) for line in listing if not line.endswith("/")
        ]
    return files


def extract_conda(root, prefix, package):
    """Installs a package of conda-forge, so that it works at /`prefix` of `root`."""
    conda = (
        shutil.which("micromamba")
        or shutil.which("conda")
        or sys.exit("neither micromamba nor conda is on PATH")
    )
    directory = root / prefix
    output(
        conda,
        "create",
        "--quiet",
        "--yes",
        "--prefix",
        directory,
        "--override-channels",
        "--channel",
        "conda-forge",
        package,
    )

    # Programs contain the directory in which they were installed. Padding keeps the offsets in the
    # file.
    def relocate(string):
        return string[0].replace(bytes(root), b"").ljust(len(string[0]), b"\0")

    for program in filter(_is_elf, list((directory / "bin").iterdir())):
        content = re.sub(re.escape(bytes(directory)) + rb"[^\0]*", relocate, program.read_bytes())
        # The file may be a hard link into conda's cache.
        program.unlink()
        program.write_bytes(content)
        program.chmod(0o755)

    # Nine tenths of this library are debug information.
    for link in directory.glob("lib/libstdc++.so.6"):
        output("strip", "-o", directory / "stripped", link)
        (directory / "stripped").replace(link.resolve())


def select(root, patterns, excluded=()):
    """Returns the paths that match glob patterns, with their link targets, shared libraries and
    parent directories.

    All paths are relative to `root`. In the patterns of `excluded`, `*` also matches `/`.
    """
    selected = set()
    for pattern in patterns:
        matches = (
            [path.relative_to(root) for path in root.glob(str(pattern))]
            if "*" in str(pattern)
            else [pattern]
        )
        if not matches:
            sys.exit(f"no package has {pattern}")
        for path in matches:
            if not any(fnmatch.fnmatch(str(path), exclusion) for exclusion in excluded):
                selected.update(_with_targets(root, path))

    libraries = {
        library for path in selected if _is_elf(root / path) for library in _libraries(root, path)
    }
    for library in libraries:
        selected.update(_with_targets(root, library))
    return with_parents(selected)


def with_parents(paths):
    """Returns relative paths and the directories that contain them."""
    return {*paths, *(parent for path in paths for parent in path.parents)} - {Path(".")}


def _with_targets(root, path):
    path = root / path
    path = path.parent.resolve() / path.name
    if not os.path.lexists(path):
        sys.exit(f"no package has {path.relative_to(root)}")
    yield path.relative_to(root)

    if path.is_symlink():
        target = os.readlink(path)
        # Links to devices lead out of the image.
        if not target.startswith("/dev/"):
            yield from _with_targets(
                root, target[1:] if target.startswith("/") else path.parent / target
            )


def _is_elf(path):
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def _libraries(root, path):
    # Fails if a library is missing.
    listing = output("chroot", root, "/usr/bin/ld.so", "--list", f"/{path}")
    return re.findall(r"/(\S+) \(0x", listing)
