"""The team's project at one commit, and its files in the two formats that `orlop deploy` reads."""

import json
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path

from provider import SITE

NAME = "shop"
PASSWORD = "correct-horse"
APPLICATION = Path(__file__).resolve().parent / "application/app.py"
DATABASE_DIRECTORY = "/var/lib/postgresql/data"
# What a run of the scheduled service prints.
REPORT = "the report is written"
# The clients whose requests need each service, and the clients whose data it has. Finished jobs are
# in `db`.
NEEDED_BY = {
    "proxy": {"rows", "jobs", "files"},
    "web": {"rows", "jobs", "files"},
    "db": {"rows"},
    "cache": {"jobs"},
}
HAS_DATA_OF = {"web": {"files"}, "db": {"rows", "jobs"}, "cache": {"jobs"}}

# Each version of the application can read the files of later versions.
OWN_CODE = {"rollback": "always"}

SCHEMA = (
    "CREATE TABLE IF NOT EXISTS rows (number int PRIMARY KEY)",
    "CREATE TABLE IF NOT EXISTS jobs (number int PRIMARY KEY)",
)
# About 250 MB, which stay in the memory of the database.
LARGE_TABLE = (
    "CREATE UNLOGGED TABLE IF NOT EXISTS catalog (text text)",
    "ALTER TABLE catalog ALTER text SET STORAGE PLAIN",
    "INSERT INTO catalog SELECT repeat('x', 7000) FROM generate_series(1, 31000)",
)


@dataclass(frozen=True)
class Project:
    """The first six fields are the arguments of the line `project`.

    Services are identified by their first names.
    """

    # `compose` or `manifests`.
    format: str = "compose"
    # Where the database has its files: in a `volume`, or in a `path` of its host.
    database: str = "volume"
    # Whether Redis has a named `volume`, or only the `anonymous` one of its image.
    cache: str = "volume"
    # Whether the web service, which has the volume of the uploads, is updated with `start-first` or
    # by `default`.
    order: str = "start-first"
    # Whether the database is `small` or `large`.
    size: str = "small"
    # Whether volumes have replicas: `off`, `manual`, which is what Orlop does by default, or with
    # `automatic` failover.
    replicas: str = "off"

    version: int = 1
    greeting: str = "hello"
    # `none`, `crash`, `hang` or `errors`.
    defect: str = "none"
    # Seconds that each migration after the first one takes.
    migrations: tuple = ()
    # MiB of memory that the build needs.
    build_memory: int = 0
    postgres: int = 15
    web_replicas: int = 2
    # How often each service was renamed, each service's volume was renamed, and each service's
    # settings were changed.
    service_renames: dict = field(default_factory=dict)
    volume_renames: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    # Whether the worker has a volume.
    has_reports: bool = False
    # The service whose volume the service `exporter` reads, `none`, or None if there is no such
    # service.
    exporter: object = None
    # Whether the service `report` runs each minute.
    is_scheduled: bool = False
    # The tag that the service `tool` follows, or None if there is no such service.
    followed: object = None

    def incremented(self, counters, service):
        """Returns the project with one more change of a service in the field `counters`."""
        counts = getattr(self, counters)
        return replace(self, **{counters: {**counts, service: counts.get(service, 0) + 1}})

    def name(self, service):
        """Returns the present name of a service."""
        count = self.service_renames.get(service)
        return f"{service}{count + 1}" if count else service

    def volumes(self):
        """Returns the name of the named volume of each service that has one."""
        is_named = {
            "db": self.database == "volume",
            "web": True,
            "cache": self.cache == "volume",
            "worker": self.has_reports,
        }
        return {
            service: f"{service}-data{self.volume_renames.get(service, 0) + 1}"
            for service in is_named
            if is_named[service]
        }

    def claims(self):
        """Returns the name of the claim of each service that has one."""
        anonymous = (
            {"cache": f"anonymous-{self.name('cache')}-0"} if self.cache == "anonymous" else {}
        )
        return {**self.volumes(), **anonymous}

    def exec_in(self, service, namespace=NAME):
        """Returns the beginning of a command line that runs a program in a pod of a service."""
        kind = "statefulset" if service == "db" and self.format == "manifests" else "deployment"
        return f"orlop exec -i -n {namespace} {kind}/{self.name(service)} --"

    def write(self, folder):
        """Replaces the content of a folder with the files of the project."""
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)

        files = {
            "app.py": APPLICATION.read_text(),
            "release.json": self.release(),
            "Dockerfile": self.dockerfile(),
        }
        if self.format == "compose":
            files |= {"compose.yaml": self.compose_file(), "site.conf": self.site_conf()}
        else:
            files["shop.yaml"] = {"apiVersion": "v1", "kind": "List", "items": self.manifests()}
        for name, content in files.items():
            (folder / name).write_text(
                content if isinstance(content, str) else json.dumps(content, indent=2)
            )

    def release(self):
        """Returns the content of release.json."""
        first = SCHEMA + (LARGE_TABLE if self.size == "large" else ())
        later = [
            (
                f"ALTER TABLE rows ADD IF NOT EXISTS column{index} int",
                *["SELECT pg_sleep(1)"] * seconds,
            )
            for index, seconds in enumerate(self.migrations)
        ]
        return {"version": self.version, "defect": self.defect, "migrations": [first, *later]}

    def dockerfile(self):
        """Returns the Dockerfile of the application.

        A build that needs memory takes it gradually, as compilers do.
        """
        lines = ["FROM python:3", "COPY app.py release.json /app/"]
        if self.build_memory:
            allocate = f'[(b"x" * 2**20, time.sleep(0.02)) for _ in range({self.build_memory})]'
            lines.append(f"RUN python3 -c 'import time; kept = {allocate}; time.sleep(8)'")
        return "\n".join([*lines, 'ENTRYPOINT ["python3", "/app/app.py"]', ""])

    def site_conf(self):
        """Returns the configuration of nginx."""
        return (
            f"server {{\n  listen 80;\n"
            f"  client_max_body_size {self.settings.get('proxy', 0) + 1}m;\n"
            f"  location / {{ proxy_pass http://{self.name('web')}:8000; }}\n}}\n"
        )

    def arguments(self, service):
        """Returns the arguments of the database or the cache."""
        setting = self.settings.get(service, 0)
        if service == "cache":
            return [
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
                "--maxclients",
                str(500 + setting),
            ]
        buffers = "256MB" if self.size == "large" else "16MB"
        return ["-c", f"shared_buffers={buffers}", "-c", f"max_connections={50 + setting}"]

    def variables(self):
        """Returns the environment of the programs of app.py."""
        return {
            "DATABASE_HOST": self.name("db"),
            "DATABASE_PASSWORD": PASSWORD,
            "CACHE_HOST": self.name("cache"),
        }

    # === Compose ===

    def compose_file(self):
        """Returns the content of compose.yaml."""
        volumes = self.volumes()

        def mount(service, path):
            return [f"{volumes[service]}:{path}"] if service in volumes else []

        def after(**conditions):
            return {
                self.name(service): {"condition": f"service_{state}"}
                for service, state in conditions.items()
            }

        def health(command):
            return {
                "test": command,
                "interval": "10s",
                "start_period": "30s",
                "start_interval": "1s",
            }

        app = {
            "build": ".",
            "environment": self.variables(),
            "depends_on": after(migrate="completed_successfully", cache="started"),
        }
        update = {"update_config": {"order": "start-first"}} if self.order == "start-first" else {}
        settable = {"GREETING": f"${{GREETING:-{self.greeting}}}", "DEFECT": "${DEFECT:-}"}
        services = {
            "proxy": {
                "image": "nginx:1",
                "volumes": ["./site.conf:/etc/nginx/conf.d/default.conf:ro"],
                "deploy": {"replicas": 2},
                "depends_on": after(web="healthy"),
                "x-orlop": {"host": [SITE]},
            },
            "web": {
                **app,
                "command": ["serve"],
                "environment": {**self.variables(), **settable},
                "volumes": mount("web", "/uploads"),
                "deploy": {"replicas": self.web_replicas, **update},
                "healthcheck": health(["CMD", "bash", "-c", ": </dev/tcp/127.0.0.1/8000"]),
                "x-orlop": OWN_CODE,
            },
            "worker": {
                **app,
                "command": ["work"],
                "volumes": mount("worker", "/reports"),
                "x-orlop": OWN_CODE,
            },
            "db": {
                "image": f"postgres:{self.postgres}",
                "command": self.arguments("db"),
                "environment": {"POSTGRES_PASSWORD": PASSWORD},
                "healthcheck": health("pg_isready -q -h 127.0.0.1"),
                "volumes": mount("db", DATABASE_DIRECTORY)
                or [f"/var/lib/{NAME}/db:{DATABASE_DIRECTORY}"],
            },
            "cache": {
                "image": "redis:7",
                "command": self.arguments("cache"),
                "volumes": mount("cache", "/data"),
            },
        }
        if self.exporter:
            services["exporter"] = {
                "image": "python:3",
                "init": True,
                "command": ["sleep", "infinity"],
                "volumes": mount(self.exporter, "/source:ro"),
            }
        if self.followed:
            services["tool"] = {
                "image": self.followed,
                "pull_refresh_after": "5s",
                "x-orlop": {"follow": "deploy"},
            }

        services = {
            self.name(service): {**keys, "restart": "always"} for service, keys in services.items()
        }
        services["migrate"] = {**app, "command": ["migrate"], "depends_on": after(db="healthy")}
        if self.is_scheduled:
            report = f": </dev/tcp/{self.name('db')}/5432 && echo {REPORT}"
            services["report"] = {
                "image": "python:3",
                "command": ["bash", "-c", report],
                "x-orlop": {"schedule": "* * * * *"},
            }
        # Errors are only noticed after enough requests.
        rollout = {
            "observation": "30s" if self.defect == "errors" else "2s",
            "progressDeadline": "30s" if self.defect == "hang" else "2m",
        }
        replication = {
            "off": {"replicate": False},
            "manual": {},
            "automatic": {"failover": "automatic"},
        }[self.replicas]
        return {
            "name": NAME,
            "services": services,
            "volumes": {name: {} for name in volumes.values()},
            "x-orlop": {"rollout": rollout, **replication},
        }

    # === manifests ===

    def manifests(self):
        """Returns the objects of the project."""
        volumes = self.volumes()

        def claim(service, path):
            return (
                ({"persistentVolumeClaim": {"claimName": volumes[service]}}, path)
                if service in volumes
                else None
            )

        def app(command, **variables):
            env = [
                {"name": name, "value": value}
                for name, value in {**self.variables(), **variables}.items()
            ]
            return {"image": NAME, "args": [command], "env": env}

        proxy_conf = f"proxy-{self.settings.get('proxy', 0)}-{self.name('web')}"
        database = {
            "image": f"postgres:{self.postgres}",
            "args": self.arguments("db"),
            "env": [{"name": "POSTGRES_PASSWORD", "value": PASSWORD}],
        }
        # A Job of manifests runs again only with another template, so it names its volume.
        migration = {
            "restartPolicy": "OnFailure",
            "containers": [
                {"name": "migrate", **app("migrate", DATABASE_VOLUME=volumes.get("db", ""))}
            ],
        }
        after_database = {"app.orlop.dev/depends-on": f"{self.name('db')}=healthy"}
        size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        replication = {
            "off": {"annotations": {"orlop.dev/replicate": "false"}},
            "manual": {},
            "automatic": {"annotations": {"orlop.dev/failover": "automatic"}},
        }[self.replicas]
        return [
            *(
                manifest(
                    "v1",
                    "PersistentVolumeClaim",
                    name,
                    metadata={"name": name, **replication},
                    spec=size,
                )
                for name in volumes.values()
            ),
            manifest("v1", "ConfigMap", proxy_conf, data={"default.conf": self.site_conf()}),
            manifest(
                "batch/v1",
                "Job",
                "migrate",
                metadata={"name": "migrate", "annotations": after_database},
                spec={"template": {"spec": migration}},
            ),
            *workload(
                "Deployment",
                self.name("proxy"),
                {"image": "nginx:1"},
                80,
                ({"configMap": {"name": proxy_conf}}, "/etc/nginx/conf.d"),
                replicas=2,
            ),
            *workload(
                "Deployment",
                self.name("web"),
                app("serve", GREETING=self.greeting),
                8000,
                claim("web", "/uploads"),
                replicas=self.web_replicas,
                strategy={"type": "RollingUpdate" if self.order == "start-first" else "Recreate"},
            ),
            *workload(
                "Deployment",
                self.name("worker"),
                app("work"),
                None,
                claim("worker", "/reports"),
                strategy={"type": "Recreate"},
            ),
            *workload(
                "StatefulSet",
                self.name("db"),
                database,
                5432,
                claim("db", DATABASE_DIRECTORY),
                serviceName=self.name("db"),
            ),
            *workload(
                "Deployment",
                self.name("cache"),
                {"image": "redis:7", "args": self.arguments("cache")},
                6379,
                claim("cache", "/data"),
                strategy={"type": "Recreate"},
            ),
        ]


def manifest(version, kind, name, **fields):
    """Returns an object."""
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def workload(kind, name, container, port, mount, **spec):
    """Returns a workload, and its Service if it has a port.

    `mount` is None, or the source of a volume and its path.
    """
    labels = {"app.orlop.dev/service": name}
    container = {"name": name, **container}
    pod = {"containers": [container], "enableServiceLinks": False}
    if mount:
        source, path = mount
        pod["volumes"] = [{"name": "data", **source}]
        container["volumeMounts"] = [{"name": "data", "mountPath": path}]

    template = {"metadata": {"labels": labels}, "spec": pod}
    spec |= {"selector": {"matchLabels": labels}, "template": template}
    metadata = {"name": name}
    if container["image"] == NAME:
        metadata["annotations"] = {"app.orlop.dev/rollback": OWN_CODE["rollback"]}
    objects = [manifest("apps/v1", kind, name, metadata=metadata, spec=spec)]
    if port:
        container["readinessProbe"] = {"tcpSocket": {"port": port}, "periodSeconds": 2}
        # As for a Compose service, requests that are on their way get time to arrive.
        container["lifecycle"] = {"preStop": {"sleep": {"seconds": 2}}}
        objects.append(
            manifest("v1", "Service", name, spec={"selector": labels, "ports": [{"port": port}]})
        )
    return objects
