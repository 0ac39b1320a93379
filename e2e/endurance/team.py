"""The team: all that a step can use, and the way in which people run commands."""

import contextlib
import json
import math
import os
import threading
from pathlib import Path

from clients import CLIENTS, Clients
from cluster import BACKUP_KEY, LAPTOPS, UNUSED_HOSTS, Cluster, Host, sites
from history import now
from lab.waiting import poll
from network import Network, ShellCommand
from project import HAS_DATA_OF, NEEDED_BY, Project
from provider import SPARE, Provider

KUBECONFIG = "/var/lib/kubeconfig"
# No command of this test has a reason to take longer.
COMMAND_SECONDS = 240
# Time for a cluster whose hosts are back to serve all clients, and to take pods.
RECOVERY_SECONDS = 120
BUGS = Path(__file__).resolve().parent / "bugs"


class Team:
    """The hosts, the laptop and the project of one run."""

    def __init__(self, script, history, folder, tools):
        """Boots the machines. No host has Orlop yet."""
        self.history = history
        self.folder = folder
        self.orlop = tools.orlop
        self.bugs = [bug["name"] for bug in script.setup("bug")]
        (backups,) = script.setup("backups") or [{}]
        self.has_schedule = backups.get("schedule") == "yes"
        self.begins_with_enable = backups.get("settings") == "enable"
        self.has_backup_flags = self.has_schedule and not self.begins_with_enable

        hosts = [Host(**{**arguments, "role": None}) for arguments in script.setup("host")]
        hosts += [
            Host(SPARE, hosts[0].name),
            *(Host(name, network) for name, network in UNUSED_HOSTS.items()),
        ]
        self.network = Network(folder / "lab", sites(hosts))
        self.lab = self.network.lab
        # Large files are in the directory of the lab, which is removed also if the test is killed.
        self.scratch = folder / "lab/team"
        self.provider = Provider(self.network, history, folder, tools)
        self.cluster = Cluster(self.network, self.provider, hosts)
        self.clients = Clients(self.provider, history)

        self.laptop = LAPTOPS[0]
        self.backup_key = os.urandom(32).hex()
        for laptop in LAPTOPS:
            self.network.write(laptop, BACKUP_KEY, self.backup_key, "600")
        self.install_client(tools.orlop)

        # The last commit, and the releases that have succeeded one after the other, as far as they
        # are known.
        self.project = Project(**script.setup("project")[0])
        self.releases = []
        self.project_lock = threading.Lock()
        self.backups = []
        # The text of the recovery file, once `orlop backup enable` has run.
        self.recovery_file = None
        # The files that the last restore in place has replaced.
        self.kept = None
        # Whether volumes can have replicas. A claim that has left the project keeps its own.
        self.has_had_replicas = self.project.replicas != "off"
        # By claim: its replica in the last `orlop status`, the time until which that has all
        # writes, and the former primary that has yet to report its kept file.
        self.replicas = {}
        self.copied = {}
        self.diverged = {}
        # The `replicas.Fault` of each host that has failed since the last check, or is still down.
        self.faults = {}
        # Readings of the queue: their times, and since when it had jobs.
        self.queued = []
        # What steps remember for later steps, and checkers for their next check.
        self.notes = {}
        # Results of all commands, and identities whose access has been revoked, for the checkers.
        self.results = []
        self.revoked = []
        # Further checks that hold until a later step removes them, by name.
        self.invariants = {}

        # The threads of the steps that run now, and whether there have been several since the last
        # recovery.
        self.active = set()
        self.is_disturbed = False
        self.activity = threading.Condition()

    def install_client(self, orlop):
        """Makes a binary the `orlop` of the laptops. A deliberate bug is a script in its place."""
        self.orlop = orlop
        for laptop in LAPTOPS:
            self.network.must(
                laptop, f"ln -sf {BUGS / self.bugs[0] if self.bugs else orlop} /usr/local/bin/orlop"
            )

    # === commands ===

    def start(self, command, folder="/var/lib", stdin=""):
        """Starts a shell command on the laptop."""
        self.history.log(f"$ {command}")
        variables = [
            f"KUBECONFIG={KUBECONFIG}",
            f"SSL_CERT_FILE={self.provider.trusted}",
            f"REAL_ORLOP={self.orlop}",
        ]
        return ShellCommand(self.lab[self.laptop], command, folder, stdin, variables)

    def finish(self, process, seconds=COMMAND_SECONDS):
        """Waits for a command, and returns its result."""
        result = process.finish(seconds)
        self.results.append(result)
        if result.status != 0 or now() - process.started > 5:
            self.history.log(
                str(result) if result.status != 0 else f"`{result.command}` exits with 0"
            )
        with open(self.folder / "commands.log", "a") as log:
            log.write(
                f"=== {process.started:.1f} to {now():.1f}: "
                f"{result.command}: {result.status}\n{result.output}\n"
            )
        return result

    def attempt(self, command, seconds=COMMAND_SECONDS, **options):
        """Runs a command on the laptop, and returns its result."""
        return self.finish(self.start(command, **options), seconds)

    def insist(self, action, is_fatal=True):
        """Returns the result of `action`, which runs commands that must succeed.

        If another step has disturbed it, it may fail once, and is repeated when the cluster has
        recovered.
        """
        result = action()
        if result.status != 0 and self.is_disturbed:
            self.wait_until_alone()
            result = action()
        if result.status != 0:
            (self.history.end if is_fatal else self.history.fail)(
                "Result", f"nothing is in its way, but {result}"
            )
        return result

    def run(self, command, is_fatal=True, **options):
        """Runs a command on the laptop that must succeed, and returns its result."""
        return self.insist(lambda: self.attempt(command, **options), is_fatal)

    def ssh(self, host):
        """Returns the command that logs in to a host."""
        return f"ssh -o ConnectTimeout=10 root@{self.network.public[host]}"

    # === plans ===

    def read_plan(self, command, *projects, times=None, longest=math.inf, **options):
        """Reads the plan of a command, and accepts the harm that it announces.

        Returns the result of the dry run.

        `projects` have the names that the plan may use. With the `times` of a backup, only later
        writes are meant. No interruption may last for more than `longest` seconds.
        """
        result = self.attempt(f"{command} --dry-run -o json", **options)
        if result.status != 0:
            return result

        plan = json.loads(result.stdout)
        for entry in plan["interruptions"]:
            clients = self.clients_of(entry, NEEDED_BY, projects)
            self.history.allow_outage(
                clients, f"the plan says of {entry['name']}: {entry['reason']}", longest=longest
            )
        for entry in plan["dataLoss"]:
            reason = f"the plan says of {entry['name']}: {entry['reason']}"
            self.history.allow_loss(self.clients_of(entry, HAS_DATA_OF, projects), reason, times)
        return result

    def clients_of(self, entry, table, projects):
        """Returns the clients that `table` has for the workload or the claim in an entry of a
        plan.
        """

        def is_meant(service):
            names = [
                name
                for it in (*projects, self.project)
                for name in (it.name(service), it.claims().get(service))
            ]
            return entry["name"] in names

        return {client for service in filter(is_meant, table) for client in table[service]}

    def run_with_plan(self, command, **options):
        """Reads the plan of a command and runs it. Both must succeed."""

        def action():
            plan = self.read_plan(command, **options)
            return self.attempt(command) if plan.status == 0 else plan

        return self.insist(action)

    # === overlapping steps ===

    @contextlib.contextmanager
    def step(self):
        """Marks the calling thread as a step that runs."""
        with self.activity:
            self.active.add(threading.current_thread())
        try:
            yield
        finally:
            with self.activity:
                self.active.discard(threading.current_thread())
                self.activity.notify_all()

    def wait_until_alone(self):
        """Waits until the other steps have ended or wait here too, and the cluster has recovered
        from them.
        """
        with self.activity:
            self.active.discard(threading.current_thread())
            self.activity.notify_all()
            self.activity.wait_for(lambda: not self.active)
            self.active.add(threading.current_thread())
        poll(lambda: not self.cluster.unready(), RECOVERY_SECONDS, interval=2)
        self.wait_for_clients()

    def wait_for_clients(self, seconds=RECOVERY_SECONDS):
        """Waits until the site works, as far as it can. Returns the clients that still fail."""
        since = now()

        def failing():
            return self.clients.failing(since) - self.history.lasting_outages()

        poll(lambda: not failing(), seconds, interval=0.2)
        return failing()

    # === preconditions ===

    def can_work(self):
        """Returns whether the servers have a quorum, and releases do not have to wait for a host
        that is down.
        """
        cluster = self.cluster
        # The worker of the manifests is stopped before it is replaced, and a new image needs two
        # nodes.
        waits = any(
            cluster.services_with_data(name, self.project)
            or name in cluster.placement["worker"]
            or len(cluster.running()) < 2
            for name in cluster.down()
        )
        return cluster.has_quorum() and not waits and not self.history.lasting_outages()

    def is_complete(self):
        """Returns whether all members run."""
        return not self.cluster.down()

    def allow_downtime(self, reason):
        """Lets all requests fail, because the team takes the site down on purpose."""
        return self.history.allow_outage(CLIENTS, reason)
