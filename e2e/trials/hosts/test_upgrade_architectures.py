"""An upgrade with binaries for several architectures."""

from pathlib import Path

import pytest

from lab import needs
from lab.hosts import Labs
from lab.installation import next_release
from trials.hosts.laptop import has_binary, timeout_flag

pytestmark = pytest.mark.needs("sshd")

# Offset of `e_machine` in an ELF file, and two of its values.
MACHINE_OFFSET = 18
X86_64 = 62
AARCH64 = 183


def test_upgrade_architectures(labs: Labs, work: Path) -> None:
    """Each host gets the binary for its architecture, also behind NAT, unless it is skipped."""
    lab = labs.internet("a=cloud b=public c=public laptop=home")
    lab.add_nodes("a", "b", "c")
    native = next_release(work)
    upgrade = lab.laptop.orlop.bind("upgrade", "--binary", for_other_architecture(native))

    result = upgrade(check=False)
    assert not result.ok
    assert "nothing was changed" in result.output

    upgrade("--binary", native, "--skip-node=c", timeout_flag(75))
    assert has_binary(lab["a"], native)
    assert has_binary(lab["b"], native)
    assert has_binary(lab["c"], needs.orlop_binary())


def for_other_architecture(binary: Path) -> Path:
    """Returns a file that passes for the same release on another architecture."""
    content = bytearray(binary.read_bytes())
    content[MACHINE_OFFSET] = AARCH64 if content[MACHINE_OFFSET] == X86_64 else X86_64

    path = binary.with_suffix(".foreign")
    path.write_bytes(content)
    return path
