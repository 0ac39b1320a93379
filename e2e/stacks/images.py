"""Stand-ins for official images: real programs, with the same users, volumes, ports and signals.

An image has the entrypoint entrypoints/NAME.sh, if that file exists. Every tag exists, and is in
the variable IMAGE_TAG. Only the tags of Gitea and Synapse select different programs.
"""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lab import images
from stacks import programs
from stacks.programs import Layer

ENTRYPOINTS = Path(__file__).with_name("entrypoints")
PATH = (
    "/opt/python/bin:/opt/mongodb/bin:/usr/lib/rabbitmq/bin:/usr/lib/postgresql/15/bin"
    ":/usr/local/bin:/usr/sbin:/usr/bin"
)
SECOND = 10**9


@dataclasses.dataclass(frozen=True)
class Account:
    name: str
    uid: int
    home: str = "/"


ROOT = Account("root", 0, "/root")
NOBODY = Account("nobody", 65534)


@dataclasses.dataclass(frozen=True)
class Recipe:
    """An image. Its `volumes` and `directories` belong to `account`."""

    layers: Sequence[Layer]
    command: Sequence[str] = ()
    account: Account = ROOT
    volumes: Sequence[str] = ()
    directories: Sequence[str] = ()
    ports: Sequence[int | str] = ()
    variables: Sequence[str] = ()
    files: Mapping[str, str] = dataclasses.field(default_factory=dict)
    versions: Mapping[str, Layer] = dataclasses.field(default_factory=dict)
    # Further keys of the OCI image specification.
    config: Mapping[str, Any] = dataclasses.field(default_factory=dict)


NGINX_SETTINGS = """
user nginx;
error_log stderr;
events {}
http {
    include mime.types;
    access_log /dev/stdout;
    include conf.d/*.conf;
}
"""
PHP_EXTENSIONS = ("mysqlnd", "mysqli", "xml", "dom", "ctype", "fileinfo", "iconv")
FPM_SETTINGS = """
[global]
error_log = /proc/self/fd/2
[www]
user = www-data
listen = 9000
pm = static
pm.max_children = 3
clear_env = no
"""

RECIPES = {
    "busybox": Recipe([], config={"Entrypoint": ["busybox"]}),
    "caddy": Recipe(
        [programs.CADDY],
        ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"],
        directories=["/config/caddy", "/data/caddy", "/srv"],
        ports=[80, 443, "443/udp", 2019],
        variables=["XDG_CONFIG_HOME=/config", "XDG_DATA_HOME=/data"],
        config={"WorkingDir": "/srv"},
    ),
    "eclipse-mosquitto": Recipe(
        [programs.MOSQUITTO],
        ["mosquitto", "-c", "/mosquitto/config/mosquitto.conf"],
        Account("mosquitto", 1883),
        volumes=["/mosquitto/data", "/mosquitto/log"],
        ports=[1883],
    ),
    "etcd": Recipe([programs.ETCD], ["etcd"], ports=[2379, 2380]),
    "gitea": Recipe(
        [programs.GIT],
        ["gitea", "web"],
        Account("git", 1000, "/data/git"),
        ports=[22, 3000],
        variables=["USER=git", "GITEA_CUSTOM=/data/gitea", "GITEA_WORK_DIR=/data/gitea"],
        versions={"1.25.4": programs.GITEA, "1.25.5": programs.NEXT_GITEA},
        config={"Volumes": {"/data": {}}},
    ),
    "isso": Recipe(
        [programs.PYTHON, programs.LIBRARIES],
        ["gunicorn", "-b", "0.0.0.0:8080", "--preload", "--worker-tmp-dir=/dev/shm", "isso.run"],
        volumes=["/config", "/db"],
        ports=[8080],
        variables=["ISSO_SETTINGS=/config/isso.cfg"],
    ),
    "mariadb": Recipe(
        [programs.MARIADB],
        ["mariadbd"],
        Account("mysql", 999),
        volumes=["/var/lib/mysql"],
        directories=["/run/mysqld"],
        ports=[3306],
        files={"/etc/mysql/my.cnf": "[mariadb]\nskip-name-resolve\ninnodb_log_file_size=8M\n"},
    ),
    "mongo": Recipe(
        [programs.MONGODB],
        ["mongod"],
        Account("mongodb", 999, "/data/db"),
        volumes=["/data/configdb", "/data/db"],
        ports=[27017],
    ),
    "nginx": Recipe(
        [programs.NGINX],
        ["nginx", "-g", "daemon off;"],
        Account("nginx", 101),
        ports=[80],
        files={"/etc/nginx/nginx.conf": NGINX_SETTINGS},
        config={"StopSignal": "SIGQUIT"},
    ),
    "node-exporter": Recipe(
        [programs.NODE_EXPORTER],
        ports=[9100],
        config={"User": "nobody", "Entrypoint": ["prometheus-node-exporter"]},
    ),
    "node-red": Recipe(
        [programs.NODE_RED],
        ["node", "/opt/node-red/node_modules/node-red/red.js", "--userDir", "/data", "flows.json"],
        Account("node-red", 1000),
        directories=["/data"],
        ports=[1880],
        config={
            "User": "node-red",
            "Healthcheck": {"Test": ["CMD-SHELL", "curl -fsS localhost:1880/settings"]},
        },
    ),
    "openldap": Recipe(
        [programs.OPENLDAP],
        ["slapd"],
        Account("ldap", 1001),
        directories=["/var/lib/ldap"],
        ports=[1389, 1636],
        config={"User": "1001"},
    ),
    "postgres": Recipe(
        [programs.POSTGRES],
        ["postgres"],
        Account("postgres", 999),
        volumes=["/var/lib/postgresql/data"],
        directories=["/run/postgresql"],
        ports=[5432],
        variables=["PGDATA=/var/lib/postgresql/data"],
        config={"StopSignal": "SIGINT"},
    ),
    "prometheus": Recipe(
        [programs.PROMETHEUS],
        ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"],
        NOBODY,
        volumes=["/prometheus"],
        ports=[9090],
        config={"User": "nobody", "WorkingDir": "/prometheus", "Entrypoint": ["prometheus"]},
    ),
    "python": Recipe([programs.PYTHON, programs.LIBRARIES], ["python3"]),
    "rabbitmq": Recipe(
        [programs.RABBITMQ],
        ["rabbitmq-server"],
        Account("rabbitmq", 999, "/var/lib/rabbitmq"),
        volumes=["/var/lib/rabbitmq"],
        directories=["/etc/rabbitmq", "/var/log/rabbitmq"],
        ports=[4369, 5671, 5672, 15691, 15692, 25672],
        # One scheduler that does not wait busily.
        variables=["ERL_FLAGS=+S 1 +sbwt none +sbwtdcpu none +sbwtdio none +Q 4096"],
        files={"/etc/rabbitmq/rabbitmq.conf": "loopback_users = none\nlog.console = true\n"},
    ),
    "redis": Recipe(
        [programs.REDIS],
        ["redis-server"],
        Account("redis", 999),
        volumes=["/data"],
        ports=[6379],
        config={"WorkingDir": "/data"},
    ),
    "synapse": Recipe(
        [programs.PYTHON],
        ports=[8008, 8009, 8448],
        versions={"v1.98.0": programs.SYNAPSE, "v1.163.0": programs.NEXT_SYNAPSE},
        config={
            "Healthcheck": {
                "Test": ["CMD-SHELL", "curl -fsS localhost:8008/health"],
                "StartPeriod": 5 * SECOND,
                "Interval": 15 * SECOND,
                "Timeout": 5 * SECOND,
            }
        },
    ),
    "wordpress": Recipe(
        [programs.PHP, programs.WORDPRESS],
        ["php-fpm8.2", "--nodaemonize", "-d", "zend_extension=opcache"],
        Account("www-data", 33),
        volumes=["/var/www/html"],
        ports=[9000],
        files={
            "/etc/php/8.2/fpm/php-fpm.conf": FPM_SETTINGS,
            "/etc/php/8.2/fpm/php.ini": "display_errors=off\n"
            + "".join(f"extension={name}\n" for name in PHP_EXTENSIONS),
        },
        config={"WorkingDir": "/var/www/html", "StopSignal": "SIGQUIT"},
    ),
}


class Store:
    """Makes manifests. `blobs` has everything that they refer to, and themselves, by digest."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes | Path] = {}

    def resolve(self, repository: str, tag: str) -> str:
        """Returns the digest of an image's manifest. The owner of the repository is ignored."""
        name = repository.rpartition("/")[2]
        recipe = RECIPES[name]
        prepared = [programs.BASE, *recipe.layers]
        if recipe.versions:
            prepared.append(recipe.versions[tag])
        layers = [self._add(images.LAYER_TYPE, layer.archive) for layer in prepared]

        entries = _entries(recipe)
        config = _config(recipe, tag)
        entrypoint = ENTRYPOINTS / f"{name}.sh"
        if entrypoint.exists():
            entries.append(images.file("entrypoint.sh", entrypoint.read_bytes(), 0o755))
            config["Entrypoint"] = ["/entrypoint.sh"]
        layers.append(self._add(images.LAYER_TYPE, images.layer(*entries)))

        document = {
            "architecture": images.ARCHITECTURE,
            "os": "linux",
            "config": config,
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": images.MANIFEST_TYPE,
            "config": self._add(images.CONFIG_TYPE, json.dumps(document).encode()),
            "layers": layers,
        }
        return self._add(images.MANIFEST_TYPE, json.dumps(manifest).encode())["digest"]

    def _add(self, media_type: str, blob: bytes | Path) -> dict[str, Any]:
        if isinstance(blob, Path):
            digest, size = blob.name, blob.stat().st_size
        else:
            digest, size = images.digest(blob), len(blob)
        self.blobs[digest] = blob
        return {"mediaType": media_type, "digest": digest, "size": size}


def _entries(recipe: Recipe) -> list[images.Entry]:
    accounts = dict.fromkeys([ROOT, NOBODY, Account("sshd", 22), recipe.account])
    users = (f"{user.name}:*:{user.uid}:{user.uid}::{user.home}:/bin/bash\n" for user in accounts)
    groups = (f"{user.name}:x:{user.uid}:\n" for user in accounts)
    files = {"/etc/passwd": "".join(users), "/etc/group": "".join(groups), **recipe.files}

    uid = recipe.account.uid
    owned = [*recipe.volumes, *recipe.directories]
    return [
        *(images.directory(path.lstrip("/"), uid=uid, gid=uid) for path in owned),
        *(images.file(path.lstrip("/"), text) for path, text in files.items()),
    ]


def _config(recipe: Recipe, tag: str) -> dict[str, Any]:
    common = [f"PATH={PATH}", "LANG=C.UTF-8", "PYTHONPATH=/opt/python", f"IMAGE_TAG={tag}"]
    ports = [f"{port}/tcp" if isinstance(port, int) else port for port in recipe.ports]
    return {
        "Cmd": recipe.command,
        "Env": [*common, *recipe.variables],
        "ExposedPorts": {port: {} for port in ports},
        "Volumes": {path: {} for path in recipe.volumes},
        **recipe.config,
    }
