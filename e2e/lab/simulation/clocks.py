"""Wall clocks of hosts. Each host preloads programs/clock.c, which maps a file with the offset."""

import shutil
from pathlib import Path

from lab.commands import run
from lab.simulation import PROGRAMS, LabError, shared_number

# Directory with the library and the offset: below /var on a host, and below the host's folder.
DIRECTORY = "lib/lab-clock"


def install(folder: Path) -> None:
    """Installs the library in the folder of a host that has not booted yet. The offset is 0."""
    library = folder.parent / "clock.so"
    if not library.exists():
        flags = ["-O2", "-shared", "-fPIC", f'-DOFFSET_FILE="/var/{DIRECTORY}/offset"']
        run("cc", *flags, "-o", library, PROGRAMS / "clock.c", "-ldl")

    directory = folder / DIRECTORY
    directory.mkdir()
    shutil.copy(library, directory)
    shared_number.create(directory / "offset")
    preload = folder / "etc/ld.so.preload"
    preload.write_text(f"/var/{DIRECTORY}/clock.so\n")

    # Processes of all users read these files.
    run("chmod", "-R", "a+rX", directory, preload)


def set_offset(folder: Path, seconds: int) -> None:
    """Sets the offset of a host's wall clock from the real clock."""
    path = folder / DIRECTORY / "offset"
    if not path.exists():
        raise LabError(f"{folder.name} has no clock of its own; create the lab with clocks")
    shared_number.write(path, seconds)
