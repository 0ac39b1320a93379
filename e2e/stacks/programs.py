"""The real programs of the stacks, as image layers. `e2e/clients/prepare-stacks` makes the layers.

Every image begins with the layer `base`. The other layers hold only what `base` lacks. Layers are
not compressed, so that a pull costs little.
"""

import dataclasses
import hashlib
import sys
import tempfile
from pathlib import Path

from lab import needs
from lab.commands import run
from lab.debian import Suite

# The beginnings of the names of large dependencies that no stack uses.
UNUSED = (
    *("apache2", "debconf", "dpkg", "fonts-", "galera", "git-man", "libapache2", "libjs-"),
    *("libllvm", "libperl", "libz3", "locales", "perl", "promtool", "systemd"),
)
# Functions for the scripts. Python's packages are compiled once, and not at each start.
FUNCTIONS = r"""
conda() {
    "$(type -P micromamba || type -P conda || echo micromamba)" create --yes --quiet \
        --prefix "$SCRATCH/conda" --override-channels --channel conda-forge "$@"
}
pypi() {
    SOURCE_DATE_EPOCH=0 "$PYTHON" -m pip install --quiet --target opt/python "$@"
    sed -i '1s|^#!.*python.*|#!/usr/bin/python3|' opt/python/bin/*
    find opt/python -type d \( -name test -o -name tests \) -prune -exec rm -r {} +
}
"""


@dataclasses.dataclass(frozen=True)
class Layer:
    """Packages of Debian 12, and a script that then runs in the root directory of the layer."""

    name: str
    packages: str = ""
    script: str = ""

    @property
    def folder(self) -> Path:
        """Holds the archive, whose name is its digest. Another recipe has another folder."""
        recipe = hashlib.sha256(f"{BASE.packages} {self}".encode()).hexdigest()
        return needs.clients_directory() / f"stacks/layers/{self.name}-{recipe[:12]}"

    @property
    def archive(self) -> Path:
        if not self.folder.exists():
            raise FileNotFoundError(f"{self.folder} is missing; run e2e/clients/prepare-stacks")
        return next(self.folder.iterdir())

    def build(self, debian: Suite) -> None:
        self.folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=self.folder.parent) as scratch:
            root, result = Path(scratch, "root"), Path(scratch, "result")
            root.mkdir()
            result.mkdir()

            if self.packages:
                packages = debian.with_dependencies(self.packages.split())
                if self is not BASE:
                    packages -= debian.with_dependencies(BASE.packages.split())
                debian.unpack((name for name in packages if not name.startswith(UNUSED)), root)
            variables = {"SCRATCH": scratch, "PYTHON": sys.executable}
            run("bash", "-ec", FUNCTIONS + self.script, cwd=root, env=variables, timeout=3600)

            archive = result / "layer.tar"
            run("tar", "--numeric-owner", "-cf", archive, "-C", root, ".")
            with archive.open("rb") as content:
                digest = hashlib.file_digest(content, "sha256").hexdigest()
            archive.rename(result / f"sha256:{digest}")
            result.rename(self.folder)


BASE = Layer(
    "base",
    "base-passwd bash busybox coreutils curl dash gosu libc-bin libstdc++6 netbase sed tar",
    """
    mkdir -p dev home proc root run sys usr/local/bin var/log
    install -d -m 1777 tmp var/tmp
    rm -rf var/run
    ln -s /run var/run
    cp usr/share/base-passwd/passwd.master etc/passwd
    cp usr/share/base-passwd/group.master etc/group
    cp usr/share/libc-bin/nsswitch.conf etc
    for name in $(chroot . busybox --list); do [ -e "bin/$name" ] || ln -s busybox "bin/$name"; done
    rm -r usr/lib/*/gconv
    """,
)
PYTHON = Layer(
    "python",
    "python3 tzdata",
    """
    ln -s python3 usr/bin/python
    "$PYTHON" -m compileall -q -x sitecustomize usr/lib/python3.11
    """,
)
CADDY = Layer("caddy", "caddy")
ETCD = Layer("etcd", "etcd-server")
GIT = Layer("git", "git openssh-server")
MARIADB = Layer("mariadb", "mariadb-server-core mariadb-client-core")
MOSQUITTO = Layer("mosquitto", "mosquitto")
NGINX = Layer("nginx", "nginx")
NODE_EXPORTER = Layer("node-exporter", "prometheus-node-exporter")
OPENLDAP = Layer("openldap", "slapd ldap-utils")
PHP = Layer("php", "php8.2-fpm php8.2-mysql php8.2-xml")
POSTGRES = Layer("postgres", "postgresql-15", "rm -r usr/lib/postgresql/15/lib/{bitcode,llvmjit*}")
PROMETHEUS = Layer("prometheus", "prometheus")
RABBITMQ = Layer("rabbitmq", "rabbitmq-server", "rm -r usr/lib/python3* usr/bin/python3*")
REDIS = Layer("redis", "redis-server")
WORDPRESS = Layer(
    "wordpress",
    "wordpress",
    """
    mv ./* "$SCRATCH"
    mkdir -p usr/src
    mv "$SCRATCH/usr/share/wordpress" usr/src
    find usr/src -type l -delete
    rm -r usr/src/wordpress/{wp-config.php,wp-admin/{css,images,js},wp-includes/js/tinymce}
    """,
)

GITEA, NEXT_GITEA = (
    Layer(
        f"gitea-{version}",
        script=f"""
        conda --no-deps gitea={version}
        install -D "$SCRATCH/conda/bin/gitea" usr/local/bin/gitea
        """,
    )
    for version in ("1.25.4", "1.25.5")
)
MONGODB = Layer(
    "mongodb",
    script="""
    conda mongodb=4.2
    install -D -t opt/mongodb/bin "$SCRATCH"/conda/bin/mongo{,d}
    ldd "$SCRATCH"/conda/bin/mongo{,d} | grep -o "$SCRATCH/[^ ]*\\.so[^ ]*" |
        xargs -n 1 install -D -t opt/mongodb/lib
    """,
)
NODE_RED = Layer(
    "node-red",
    "nodejs",
    """
    npm install --silent --no-audit --ignore-scripts --omit=optional \\
        --prefix opt/node-red node-red@4.0
    find opt \\( -name '*.map' -o -name '*.ts' -o -name '*.md' -o -name monaco \\) \\
        -prune -exec rm -r {} +
    """,
)
LIBRARIES = Layer(
    "libraries",
    script="""
    pypi async-timeout celery==5.7.0 flask==3.1.3 gunicorn==27.0.1 isso==0.14.0 \\
        psycopg2-binary==2.9.13 pymongo==4.6.3 rq==3.1.0 'setuptools<80'
    """,
)
SYNAPSE = Layer(
    "synapse-1.98",
    script="""
    pypi matrix-synapse==1.98.0 prometheus-client==0.19.0 setuptools==69.0.3 twisted==23.10.0 \\
        pyopenssl==23.3.0 service-identity==23.1.0 pydantic==1.10.13
    """,
)
NEXT_SYNAPSE = Layer("synapse-1.163", script="pypi matrix-synapse==1.163.0")


def main() -> None:
    """Builds the layers that are missing. Needs root, an uplink, micromamba and npm."""
    if sys.version_info[:2] != (3, 11):
        sys.exit("the images have Python 3.11, so their packages must be installed with it")

    with tempfile.TemporaryDirectory() as folder:
        debian = Suite("bookworm", Path(folder))
        for layer in list(globals().values()):
            if isinstance(layer, Layer) and not layer.folder.exists():
                print(f"building the layer {layer.name}", file=sys.stderr)
                layer.build(debian)


if __name__ == "__main__":
    main()
