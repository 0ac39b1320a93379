"""A disk damages one of the two copies of a busy database. A reboot, drain or failover follows.

Each round has a seed and a cluster of its own, so `-n` runs rounds side by side. The test runs
ORLOP_TRIAL_DAMAGE_ROUNDS seeds (40), beginning with ORLOP_TRIAL_DAMAGE_SEED (0). A round that fails
prints its timeline. With `-s`, each round prints what Orlop reported and advised.

PostgreSQL's checksums, the known content of its tables and e2fsck decide whether data is intact.
Only blocks that the replica already has are damaged: until then, a block has no second copy.
"""

import contextlib
import hashlib
import os
import random
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import damage, faults, sandbox
from lab.api import Object
from lab.commands import CommandError, Result, run
from lab.hosts import Host, Lab
from lab.installation import install, wait_until_lost, wait_until_ready
from lab.waiting import eventually, poll, wait_until
from trials.replicas.claims import REPLICATED
from trials.replicas.damage_plan import Plan
from trials.replicas.files import needs_e2fsprogs, volume_directory
from trials.replicas.postgres import (
    Commit,
    Postgres,
    Writer,
    inspect_stopped_database,
    load_postgres_image,
    needs_postgres,
)
from trials.replicas.workloads import cordon, uncordon

pytestmark = [needs_e2fsprogs, needs_postgres]

FIRST_SEED = int(os.environ.get("ORLOP_TRIAL_DAMAGE_SEED", "0"))
ROUNDS = int(os.environ.get("ORLOP_TRIAL_DAMAGE_ROUNDS", "40"))
PLANS = [Plan.of(seed) for seed in range(FIRST_SEED, FIRST_SEED + ROUNDS)]

ARCHIVE_ROWS = 5000
# Longer than the interval between two copies.
DELAY_SECONDS = 4

# Findings about damage that Orlop cannot repair.
UNREPAIRED = {"ReplicaDamaged", "ReplicaResyncStopped", "VolumeUnusable", "VolumeFileMissing"}
# Findings whose advice a user follows without looking at the application.
URGENT = UNREPAIRED | {"VolumeUnavailable", "TakeoverStuck"}
# Findings and events that tell a user about damage.
REPORTS = UNREPAIRED | {"ReplicaRepaired", "ReplicaMismatch", "VolumeDamaged", "VolumeRepaired"}


@pytest.mark.parametrize("plan", PLANS, ids=str)
def test_random_damage(lab: Lab, plan: Plan) -> None:
    """One check reports the damage. One advised command recovers a state within the shown lag."""
    trial = Round(lab, plan)
    with trial.diagnosis():
        trial.damage_under_load()

        check = trial.orlop("volume", "check", "data")
        reports = trial.reports()
        if plan.must_be_reported:
            assert reports or (plan.damage == "errors" and not check.ok), "nothing is reported"

        advice = None
        if defect := trial.find_defect():
            trial.note(f"the database needs help: {defect}")
            assert not plan.must_be_repaired, defect
            assert reports or not check.ok, f"nothing is reported, but {defect}"
            advice = trial.follow_advice()
            trial.assert_database_intact()

        trial.repair_disk()
        trial.assert_replica_intact()
        if advice or not check.ok:
            assert trial.orlop("volume", "check", "data").ok
        assert trial.urgent_findings() == []

    # The workers of `-n` pass on only their standard error.
    outcome = f"reported {sorted(reports)}; advised {advice}; {trial.elapsed():.0f} s"
    print(f"{plan!r}: {outcome}", file=sys.stderr)


def provide_image(hosts: list[Host]) -> None:
    """Gives nodes the image. Copying the image store of an earlier round is much quicker."""
    for host in hosts:
        store = host.path(host.agent_dir / "images")
        saved = sandbox.directory() / f"postgres-images-of-{host.name}"
        if saved.exists():
            run("cp", "--archive", "--update", "--no-target-directory", saved, store)
            run("sync", "--file-system", store)
        else:
            load_postgres_image([host])
            run("cp", "--archive", store, saved)


class Round:
    """A database with a current replica, and what the test knows about its content."""

    def __init__(self, lab: Lab, plan: Plan) -> None:
        self.lab = lab
        self.plan = plan
        self.random = random.Random(str(plan))
        self.started = time.monotonic()
        self.timeline = [repr(plan)]

        self.commits: list[Commit] = []
        # Unix time until which the replica had all commits, according to `orlop status`.
        self.copied_until = 0.0
        # Whether the user has run a command that gives up the commits after `copied_until`.
        self.is_loss_accepted = False
        self.is_disk_failing = False
        # The files of the database, once it was stopped and found intact.
        self.digests: dict[Path, int] = {}

        # The server's host has no copy at first, so that the cluster outlives each fault.
        server, self.primary, self.replica = lab.hosts
        self.victim = self.primary if plan.copy == "primary" else self.replica
        nodes = lab.hosts if plan.has_third_node else [self.primary, self.replica]
        self.cluster = install([server], nodes)
        self.note("the cluster runs")
        provide_image(nodes)
        self.note("the nodes have the image")
        if plan.has_third_node:
            cordon(self.cluster, server.name)

        self.namespace = self.cluster.create_namespace()
        self.database = Postgres(self.namespace, self.primary, REPLICATED)
        self.claim = self.database.claim
        rows = f"select n, md5(n::text) from generate_series(1, {ARCHIVE_ROWS}) n"
        for sql in (f"create table archive as {rows}", "vacuum freeze archive", "checkpoint"):
            self.database.query(self.primary, sql)

        self.claim.wait_until_protected(replica=self.replica.name)
        if plan.has_third_node:
            uncordon(self.cluster, server.name)
        self.note("the database has a replica")

    # === Faults ===

    def damage_under_load(self) -> None:
        """Causes the damage and the event. Afterwards, all hosts run, and none is cordoned."""
        with Writer(self.database, self.primary) as writer, self.database.start_load(self.primary):
            self.commits = writer.commits
            wait_until(lambda: len(self.commits) >= 10, "the database commits rows", interval=0.1)
            offset = self.random.choice(self._find_target())
            written = time.time()
            wait_until(lambda: self._read_lag() > written, "the target is copied", interval=1)

            self._damage(offset)
            if self.plan.is_delayed:
                time.sleep(DELAY_SECONDS)
                self._read_lag()

            match self.plan.event:
                # A host whose disk fails cannot shut down in an orderly way.
                case "reboot" if not self.is_disk_failing:
                    self.victim.shut_down()
                case "reboot" | "crash":
                    self.victim.power_off()
                case "drain":
                    # Orlop may refuse a drain or a failover, but the command must end.
                    self.orlop("drain", self.primary.name, "--ignore-daemonsets")
                    uncordon(self.cluster, self.primary.name)
                case "failover":
                    self.primary.power_off()
                    wait_until_lost(self.cluster, self.primary)
                    self.orlop("volume", "failover", self.primary.name)
                    self.is_loss_accepted = self._holder() is not self.primary

        for host in self.lab.hosts:
            if not host.is_on:
                self._boot(host)

    def repair_disk(self) -> None:
        """Ends the I/O errors, if the event has not ended them."""
        if self.is_disk_failing:
            self.victim.power_off()
            self._boot(self.victim)

    def _find_target(self) -> range:
        """Returns the bytes of the volume's file that the plan aims at."""
        table = "pgbench_accounts" if self.plan.target == "accounts" else "archive"
        [[table_file, wal_file, wal_offset]] = self.database.query(
            self.primary,
            f"select pg_relation_filepath('{table}'), * "
            # Recovery needs this position, and PostgreSQL has finished writing its page.
            "from pg_walfile_name_offset(pg_current_wal_flush_lsn() - 16384)",
        )
        image = self._image(self.primary, "primary")
        path = "/data/pg/" + (f"pg_wal/{wal_file}" if self.plan.target == "wal" else table_file)
        blocks = wait_until(lambda: damage.blocks_of(image, path), f"{path} is on the disk")

        match self.plan.target:
            case "superblock":
                return damage.SUPERBLOCK
            case "descriptor":
                return damage.FIRST_GROUP_DESCRIPTOR
            case "inode":
                return damage.inode_of(image, path)
            case "wal":
                return blocks[int(wal_offset) // damage.BLOCK_BYTES]
            case _:
                return self.random.choice(blocks)

    def _damage(self, offset: int) -> None:
        image = self._image(self.victim, self.plan.copy)
        match self.plan.damage:
            case "bit":
                damage.flip_bit(image, offset, self.random.randrange(8))
            case "zeros":
                damage.zero_block(image, offset)
            case "truncation":
                damage.truncate(image, offset)
            case "deletion":
                damage.delete(image)
            case "errors":
                faults.fail_disk(self.victim)
                self.is_disk_failing = True
        self.note(f"damaged {self.victim.name}; the target is at offset {offset}")

    def _boot(self, host: Host) -> None:
        self.note(f"{host.name} boots")
        host.power_on()
        host.start_again()
        if host is self.victim:
            self.is_disk_failing = False

        # After a quick reboot, the Node is still ready from the previous boot.
        def reported_boot_id() -> str:
            node = self.cluster.api.get(f"/api/v1/nodes/{host.name}")
            return node["status"]["nodeInfo"]["bootID"]

        boot_id = host.path("/run/boot_id").read_text().strip()
        wait_until(lambda: reported_boot_id() == boot_id, f"{host.name} reports its boot")
        wait_until_ready(self.cluster, host)

    # === What Orlop says ===

    def orlop(self, *arguments: str) -> Result:
        """Runs a command that may fail, and notes its output."""
        result = self.namespace.orlop(*arguments, check=False, timeout=180)
        self.note(f"orlop {shlex.join(arguments)}: exit {result.status}\n{result.output[-1500:]}")
        return result

    def findings(self) -> list[Object]:
        """Returns the findings about the claim, the worst first, and then their causes."""
        found = self.namespace.orlop("why", "pvc/data", "-o", "json", check=False).json()[
            "findings"
        ]
        for finding in found:
            found.extend(finding.get("causes", []))
        return found

    def urgent_findings(self) -> list[str]:
        return [finding["message"] for finding in self.findings() if finding["reason"] in URGENT]

    def reports(self) -> set[str]:
        """Returns the reasons of the findings and events that tell of damage."""
        events = self.namespace.api.items(self.namespace.path("events"))
        return REPORTS & {report["reason"] for report in [*self.findings(), *events]}

    def follow_advice(self) -> str:
        """Runs the first volume command that `orlop why` advises, as printed, and returns it."""
        fixes = [fix for finding in self.findings() for fix in finding.get("fixes", [])]
        commands = [fix["command"] for fix in fixes if fix["command"].startswith("orlop volume ")]
        assert commands, "no command is advised"

        _, *arguments = shlex.split(commands[0])
        assert self.orlop(*arguments).ok
        self.is_loss_accepted = True
        return commands[0]

    def _read_lag(self) -> float:
        """Updates `copied_until`, and returns it."""
        asked = time.time()
        lag = self.claim.status().get("lagSeconds")
        if lag is not None:
            # The lag is rounded down.
            self.copied_until = max(self.copied_until, asked - lag - 1)
        return self.copied_until

    # === What is true ===

    def find_defect(self) -> str | None:
        """Returns why the user must act. Otherwise, the database is intact, and was stopped."""
        poll(lambda: self._answers() or self._crashes() or self.urgent_findings(), 90, interval=1)
        if urgent := self.urgent_findings():
            return urgent[0]
        if not self._answers():
            return "PostgreSQL does not answer"

        try:
            self.assert_database_intact()
        except (AssertionError, CommandError, OSError) as error:
            self._scale(1)
            return str(error)
        return None

    def assert_database_intact(self) -> None:
        """Checks the content of the database, stops the database, and checks the primary's file."""
        wait_until(self._answers, "PostgreSQL answers", 120)
        host = self._holder()
        self.database.assert_intact(host)

        # A page of zeros has no checksum, so only its missing rows give it away.
        archive = self.database.query(host, "select md5 from archive order by n")
        expected = [[hashlib.md5(b"%d" % n).hexdigest()] for n in range(1, ARCHIVE_ROWS + 1)]
        assert archive == expected
        assert self.database.query(host, "select count(filler) from pgbench_accounts") == [
            ["100000"]
        ]

        if missing := self.database.missing(host, self.commits):
            self.note(f"{len(missing)} of {len(self.commits)} commits are lost")
            assert self.is_loss_accepted
            assert missing[0].time > self.copied_until
            assert missing == self.commits[-len(missing) :]

        self._scale(0)
        pods = self.namespace.path(f"pods?fieldSelector=spec.nodeName%3D{host.name}")
        wait_until(lambda: not self.namespace.api.items(pods), "PostgreSQL has stopped")
        self.digests = inspect_stopped_database(self._image(host, "primary"))
        self.note(f"the database on {host.name} is intact")

    def assert_replica_intact(self) -> None:
        """Asserts that the replica gets the same files as the primary, without a further check."""
        stopped = time.time()
        host = self.lab[self.claim.wait_until_protected().replica]
        wait_until(lambda: self._read_lag() > stopped, "the last writes are copied", interval=1)

        # The writes of the unmount can arrive while the replica is read.
        for attempt in eventually(10, interval=3):
            with attempt:
                assert inspect_stopped_database(self._image(host, "replica")) == self.digests
        self.note(f"the replica on {host.name} is intact")

    def _holder(self) -> Host:
        """Returns the host that is the primary now."""
        return self.lab[self.claim.replication().record["primary"]]

    def _image(self, host: Host, copy: str) -> Path:
        folder = volume_directory(host) / ("replicas" if copy == "replica" else "")
        return folder / f"{self.claim.volume_name()}.ext4"

    def _answers(self) -> bool:
        return self.database.answers(self._holder())

    def _crashes(self) -> bool:
        """Returns whether PostgreSQL has restarted more often than the event explains."""
        return any(
            container["restartCount"] > 2
            for pod in self.namespace.pods()
            for container in pod["status"].get("containerStatuses", [])
        )

    def _scale(self, replicas: int) -> None:
        deployment = self.namespace.path("deployments/data", "apps/v1")
        self.namespace.api.patch(deployment, {"spec": {"replicas": replicas}})

    # === Diagnosis ===

    def elapsed(self) -> float:
        return time.monotonic() - self.started

    def note(self, text: str) -> None:
        self.timeline.append(f"{time.strftime('%T')} ({self.elapsed():.0f} s) {text}")

    @contextlib.contextmanager
    def diagnosis(self) -> Iterator[None]:
        """Adds the timeline and the state to a failure. Reports shorten what a test prints."""
        try:
            yield
        except Exception as error:
            self.note(f"FAILED: {self.claim.describe()}")
            self.orlop("why", "pvc/data")
            self.orlop("get", "pods", "-o", "wide")
            self.orlop("get", "events", "--field-selector=type=Warning")
            self.orlop("logs", "deployment/data", "--tail=5")
            for host in self.lab.hosts:
                if host.is_on:
                    find = host.run.bind("find", host.agent_dir, "-maxdepth", 5, "-name", "pvc-*")
                    self.note(find("-printf", r"%P %s\n", check=False).output)
            error.add_note("\n".join(self.timeline))
            raise
