"""The base image debian:bookworm of the examples. `e2e/clients/prepare-apps` builds it.

The image is Debian's minbase. Its only apt source is a directory in the image with the packages
that the examples install, so `apt-get install` works in a build that has no network.
"""

import tempfile
from pathlib import Path

from lab import needs
from lab.commands import run
from lab.images import Image

# A hook of mmdebstrap: $1 is the root directory of the image.
CUSTOMIZE = r"""
set -e
cd "$1"
mkdir -p opt/debs/partial
APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install --yes --download-only --no-install-recommends \
    -o Dir::Cache::Archives="$1/opt/debs" \
    busybox libcap2-bin nginx-light postgresql python3 python3-psycopg2 python3-redis redis-server
(cd opt/debs && dpkg-scanpackages . >Packages)
echo 'deb [trusted=yes] file:/opt/debs ./' >etc/apt/sources.list

printf '#!/bin/sh\nexit 101\n' >usr/sbin/policy-rc.d
chmod 755 usr/sbin/policy-rc.d
: >etc/resolv.conf
echo debian >etc/hostname
rm -rf var/lib/apt/lists/* var/cache/apt/*.bin usr/share/doc/* usr/share/locale/*
"""
CONFIG = {
    "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
    "Cmd": ["bash"],
}


def archive() -> Path:
    return needs.clients_directory() / "apps/base.tar"


def build() -> None:
    """Writes the archive. Needs root, mmdebstrap, dpkg-dev and an uplink."""
    archive().parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=archive().parent) as folder:
        layer = Path(folder, "layer.tar")
        skipped = ["output/dev", "cleanup/apt/lists", "chroot/policy-rc.d"]
        options = ["--mode=root", "--variant=minbase", *(f"--skip={step}" for step in skipped)]
        hook = f"--customize-hook={CUSTOMIZE}"
        run("unshare", "--mount", "mmdebstrap", *options, hook, "bookworm", layer, timeout=3600)

        image = Image("debian:bookworm", [layer.read_bytes()], CONFIG)
        image.write(Path(folder, "image.tar")).rename(archive())


if __name__ == "__main__":
    if not archive().exists():
        build()
    print(archive())
