"""Runs the steps of one seed or script on real hosts, and checks the promises after each."""

import threading
import traceback

import catalog
import operations
import replicas
from checkers import access, advice, alarm, data, growth, result, uptime
from cluster import Unavailable
from history import Ended, History
from lab.waiting import poll
from script import Script
from team import RECOVERY_SECONDS, Team

# `result` comes before the checkers that need the laptop, because it gives that a server again.
CHECKERS = (uptime, data, result, access, alarm, advice, growth)


class Execution:
    """One run.

    Afterwards `script` has the lines that have run, and `error` the fault of the test itself, if
    any.
    """

    def __init__(self, source, folder, tools, on_event):
        self.source = source
        self.folder = folder
        self.tools = tools
        self.history = History(on_event)
        self.script = Script(source.setup())
        self.team = None
        self.error = None
        self.has_ended = False
        # Number of lines of the script that had begun when each failure was found.
        self.lines_before = {}

    def run(self):
        """Runs until the source has no more steps, or a failure leaves no working cluster."""
        self.guard(self.run_steps)
        self.note_failures()
        if self.team:
            self.team.clients.stop()
            self.save_logs()

    def guard(self, action):
        """Calls a function, and records if it ends the run."""
        try:
            action()
        except Ended:
            self.has_ended = True
        except Unavailable as error:
            self.history.fail("Result", f"no server answers, although they have a quorum:\n{error}")
            self.has_ended = True
        except Exception:
            self.error = traceback.format_exc()
            self.has_ended = True

    def run_steps(self):
        """Sets up the cluster, and runs one or two steps at a time."""
        self.history.log("setup\n" + str(self.script))
        team = self.team = Team(self.script, self.history, self.folder, self.tools)
        operations.found_cluster(team, self.script.setup("host"))
        team.clients.start()
        data.watch_writers(team)
        replicas.watch_queue(team)
        self.recover_and_check()

        while line := self.source.next_step(team):
            team.is_disturbed = False
            threads = [self.begin(line)]
            if (delay := self.source.overlap()) is not None:
                threads[0].join(delay)
                if threads[0].is_alive() and (second := self.source.overlapping_step(team, line)):
                    team.is_disturbed = True
                    threads.append(self.begin(second))

            for thread in threads:
                thread.join()
            if team.is_disturbed:
                self.history.lift_limits()
            if self.has_ended:
                return uptime.check(team)
            team.is_disturbed = False
            self.recover_and_check()
        alarm.check_at_end(team)

    def begin(self, line):
        """Starts a step in a thread of its own, and returns when it counts as running."""
        self.script.lines.append(line)
        self.history.steps = str(line) if line.delay is None else f"{self.history.steps} {line}"
        arguments = catalog.resolve(self.team, line)
        self.history.log(
            f"STEP {line}" + (f" (that is {arguments['host']})" if "host" in arguments else "")
        )
        has_begun = threading.Event()

        def run():
            with self.team.step():
                has_begun.set()
                self.guard(lambda: catalog.STEPS[line.name].run(self.team, **arguments))

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        has_begun.wait()
        return thread

    def recover_and_check(self):
        """Waits until the hosts and the site work, and then runs all checkers."""
        team = self.team
        cluster = team.cluster

        def is_ready():
            for check in list(team.invariants.values()):
                check()
            return not cluster.has_quorum() or not cluster.unready()

        if not poll(is_ready, RECOVERY_SECONDS, interval=1):
            reasons = "\n".join(cluster.unready())
            self.history.end(
                "Uptime",
                f"nodes are not ready {RECOVERY_SECONDS} s after {self.history.steps}:\n" + reasons,
            )

        if failing := team.wait_for_clients():
            data.check_images(team)
            errors = {
                write.error
                for client in failing
                for write in team.clients.writes[client][-5:]
                if write.error
            }
            self.history.end(
                "Uptime",
                f"requests for {', '.join(sorted(failing))} still fail {RECOVERY_SECONDS} s "
                f"after {self.history.steps}:\n" + "\n".join(sorted(errors)),
            )

        self.history.close_periods()
        if cluster.has_quorum():
            cluster.read_placement(team.project)
            self.history.log(
                "recovered: "
                + ", ".join(
                    f"{service} on {'+'.join(sorted(nodes))}"
                    for service, nodes in cluster.placement.items()
                )
            )
        replicas.settle(team)
        for checker in CHECKERS:
            checker.check(team)
        self.note_failures()

    def note_failures(self):
        """Remembers which part of the script has led to each new failure."""
        for failure in self.history.failures:
            self.lines_before.setdefault(failure, len(self.script.lines))

    def save_logs(self):
        """After a failure, keeps the journals of the hosts and the objects, because the lab is
        about to be removed.
        """
        if not (self.history.failures or self.error):
            return

        network = self.team.network
        for host in self.team.cluster.hosts:
            if journal := network.run(host, "journalctl").stdout:
                (self.folder / f"{host}.log").write_text(journal)
        for server in self.team.cluster.running("server")[:1]:
            commands = ("status", "why", "get pods,pvc -A -o wide", "events -A", "get pv -o yaml")
            script = "; ".join(f"orlop {command} --request-timeout 5s 2>&1" for command in commands)
            (self.folder / "cluster.log").write_text(network.run(server, script).stdout)
