"""PostgreSQL in a pod, from the files of Debian's package postgresql (15 or later)."""

import contextlib
import functools
import itertools
import re
import shutil
import tempfile
import threading
import time
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, Self

import pytest

from lab import images, manifests
from lab.api import Object
from lab.cluster import Namespace
from lab.commands import Process, Program, run
from lab.hosts import Host
from lab.needs import program
from lab.waiting import scaled, wait_until
from trials.replicas.files import assert_file_system_consistent, recovered_copy
from trials.replicas.postgres_client import Connection
from trials.replicas.workloads import deployment_with_claims, start_on

needs_postgres = pytest.mark.needs(
    "initdb", "pgbench", "pg_basebackup", "pg_checksums", "ldd", "setpriv"
)

IMAGE = "postgres:1"
NODE_PORT = 30432
SERVER_SCRIPT = r"""
set -e
if [ ! -d $PGDATA ]; then
    rm -rf $PGDATA.new
    cp -a /empty-database $PGDATA.new
    sync -f $PGDATA.new
    mv $PGDATA.new $PGDATA
fi
exec postgres -h '*' -k /tmp -c cluster_name=$NODE -c jit=off -c recovery_init_sync_method=syncfs \
    -c shared_buffers=32MB -c min_wal_size=16MB -c max_wal_size=96MB
"""
# The templates are two thirds of an empty database.
DROP_TEMPLATES = """
update pg_database set datistemplate = false
drop database template0
drop database template1
"""
# Each transaction of pgbench adds the same amount to all four sums.
BALANCES = """
select (select sum(abalance) from pgbench_accounts),
       (select sum(tbalance) from pgbench_tellers),
       (select sum(bbalance) from pgbench_branches),
       (select coalesce(sum(delta), 0) from pgbench_history)
"""

_commit_numbers = itertools.count(1)


class Commit(NamedTuple):
    """An acknowledged transaction."""

    number: int
    # When the client got the acknowledgement. It is Unix time, for comparisons with events.
    time: float
    # The node on which the database ran.
    node: str


def load_postgres_image(hosts: Sequence[Host]) -> None:
    """Makes an image of the installed server and its libraries, and loads it on these hosts."""
    home = program("initdb").resolve().parents[1]
    names = ("bin/postgres", "lib/plpgsql.so")
    binaries = [home / name for name in names]
    libraries = map(Path, re.findall(r"(/\S+) \(0x", run("ldd", *binaries).stdout))

    files = {*binaries, *libraries, Path("/usr/share/zoneinfo/UTC")}
    files.add(Path("/usr/share/postgresql", home.name, "timezonesets/Default"))

    directories = {parent for path in files for parent in path.parents} - {Path("/")}
    layer = images.layer(
        *(images.directory(str(path).lstrip("/")) for path in sorted(directories)),
        *(images.file(str(path).lstrip("/"), path.read_bytes(), 0o755) for path in sorted(files)),
    )
    variables = [f"PATH=/bin:{home}/bin", "TZ=UTC"]
    image = images.busybox(
        IMAGE, layer, _empty_database(home), Env=variables, User="1000", StopSignal="SIGINT"
    )
    for host in hosts:
        host.load_image(image)


@functools.cache
def _empty_database(home: Path) -> bytes:
    """Returns a layer with /empty-database. In a pod on a busy machine, initdb takes minutes."""
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        data = root / "empty-database"
        shutil.chown(root, "nobody")
        as_nobody = run.bind("setpriv", "--reuid=nobody", env={"TZ": "UTC"}, cwd=root)
        flags = ["--data-checksums", "--no-locale", "--no-sync", "--wal-segsize=4"]
        as_nobody(home / "bin/initdb", "-D", data, "-U", "postgres", *flags)
        as_nobody(
            home / "bin/postgres", "--single", "-F", "-D", data, "postgres", stdin=DROP_TEMPLATES
        )
        (data / "pg_hba.conf").write_text("host all,replication all all trust\n")

        run("chown", "-R", "1000:1000", data)
        paths = [path.relative_to(root) for path in root.rglob("*")]
        return images.layer_from_disk(root, paths, preserve=True)


def inspect_stopped_database(image: Path) -> dict[Path, int]:
    """Asserts that a volume's file system and pages are intact. Returns a checksum of each file."""
    with recovered_copy(image) as copy:
        assert_file_system_consistent(copy)
        run("debugfs", "-R", f"rdump /data/pg {copy.parent}", copy)

        data = copy.parent / "pg"
        pages = run("pg_checksums", "--check", data, check=False)
        assert pages.ok, pages
        files = [path for path in data.rglob("*") if path.is_file()]
        return {path.relative_to(data): zlib.crc32(path.read_bytes()) for path in files}


class Postgres:
    """A running database with the tables of pgbench. It starts on `host`.

    Clients connect to the node port of a host, which the methods call `entry`.
    """

    def __init__(
        self,
        namespace: Namespace,
        host: Host,
        annotations: Object,
        name: str = "data",
        port: int = NODE_PORT,
    ) -> None:
        variables = [
            {"name": "PGDATA", "value": f"/{name}/pg"},
            {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        ]
        container = {"image": IMAGE, "env": variables}
        server = deployment_with_claims(
            name, [name], SERVER_SCRIPT, container, terminationGracePeriodSeconds=30
        )
        claim = manifests.claim(name, annotations=annotations)
        service = manifests.service(name, type="NodePort", ports=[{"port": 5432, "nodePort": port}])

        self.port = port
        self.workload = start_on(namespace, host.name, name, claim, server, service)
        self.claim = self.workload.claim

        wait_until(lambda: self.answers(host), "PostgreSQL answers", 120, details=self.log)
        self.query(host, "create table commits (number bigint primary key)")
        self.client(host, "pgbench")("--initialize", "--quiet")

    def log(self) -> str:
        return self.workload.namespace.logs(f"deployment/{self.workload.name}", "--tail", 10)

    def query(self, entry: Host, sql: str) -> list[list[str]]:
        with contextlib.closing(Connection(entry.address, self.port, scaled(20))) as connection:
            return connection.query(sql)

    def client(self, entry: Host, name: str) -> Program:
        """Returns a client program of PostgreSQL that connects to this database."""
        database = {"PGUSER": "postgres", "PGDATABASE": "postgres"}
        return run.bind(name, "-h", entry.address, "-p", self.port, env=database)

    def start_load(self, entry: Host) -> Process:
        """Starts pgbench with 30 transactions a second. It ends when it loses its connection."""
        pgbench = self.client(entry, "pgbench")
        return pgbench.start("--no-vacuum", "--client=2", "--rate=30", "--time=600")

    def missing(self, entry: Host, commits: Sequence[Commit]) -> list[Commit]:
        """Returns the commits that the database has lost."""
        present = {int(number) for (number,) in self.query(entry, "select number from commits")}
        return [commit for commit in commits if commit.number not in present]

    def assert_intact(self, entry: Host) -> None:
        """Asserts that no page is damaged, and that no transaction of pgbench is partial."""
        # A base backup verifies the checksum of each page.
        base_backup = self.client(entry, "pg_basebackup")
        base_backup("--target=blackhole", "--wal-method=none", "--checkpoint=fast", "--no-manifest")

        (balances,) = self.query(entry, BALANCES)
        assert len(set(balances)) == 1

    def answers(self, entry: Host) -> bool:
        try:
            Connection(entry.address, self.port, scaled(3)).close()
        except OSError:
            return False
        return True


class Writer:
    """Commits ten numbered rows a second through a host's node port, while a `with` block runs."""

    def __init__(self, database: Postgres, entry: Host) -> None:
        self.commits: list[Commit] = []
        self.last_error: OSError | None = None
        self._database = database
        self._address = entry.address
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def commits_on(self, host: Host, since: float = 0) -> list[Commit]:
        """Returns the commits that the database on `host` has acknowledged after `since`."""
        return [
            commit for commit in self.commits if commit.node == host.name and commit.time > since
        ]

    def wait_for_commit(self, host: Host, since: float = 0, timeout: float = 60) -> Commit:
        """Returns the first of `commits_on`, as soon as it exists."""
        commits = wait_until(
            lambda: self.commits_on(host, since),
            f"the database on {host.name} commits a row",
            timeout,
            interval=0.1,
            details=lambda: f"{self.last_error}; {self._database.claim.describe()}",
        )
        return commits[0]

    def longest_gap(self, since: float) -> float:
        """Returns the longest time without a commit from `since` until now, in seconds."""
        times = [commit.time for commit in self.commits if commit.time > since]
        return max(end - start for start, end in itertools.pairwise([since, *times, time.time()]))

    def _run(self) -> None:
        while not self._stopped.wait(0.1):
            try:
                self._connect_and_write()
            except OSError as error:
                self.last_error = error

    def _connect_and_write(self) -> None:
        # Longer timeouts would add to the outages that the tests measure.
        connection = Connection(self._address, self._database.port, timeout=1)
        with contextlib.closing(connection):
            connection.socket.settimeout(3)
            while not self._stopped.wait(0.1):
                number = next(_commit_numbers)
                [[node]] = connection.query(
                    f"insert into commits values ({number}) "
                    "returning current_setting('cluster_name')"
                )
                self.commits.append(Commit(number, time.time(), node))
