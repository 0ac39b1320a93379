"""Reads a situation, and sets it up in a cluster. README.md describes the header."""

import re
import secrets
from pathlib import Path
from typing import Any

import yaml

from lab.commands import Program
from lab.local_cluster import LocalCluster
from lab.waiting import wait_until

STEPS = Path(__file__).with_name("steps.sh")
# The kinds without a namespace that situations can ask about.
CLUSTER_KINDS = ["namespace", "node", "persistentvolume"]
# Seconds between two runs of `shows` or `fixed`.
INTERVAL = 1.5


def parse(text: str) -> tuple[dict[str, Any], str]:
    """Splits the file of a situation into its header and its manifest."""
    comments = re.match(r"(#.*\n)+", text)
    if not comments:
        raise ValueError("a situation must begin with a header of comment lines")

    header = yaml.safe_load(re.sub(r"(?m)^# ?", "", comments.group()))
    return header, text[comments.end() :]


def is_about_cluster(header: dict[str, Any]) -> bool:
    """Returns whether the user asks about the cluster, rather than about a namespaced object."""
    ask = header.get("ask")
    return not ask or ask.split("/")[0] in CLUSTER_KINDS


class Situation:
    """The situation in the file `path`, with namespaces of its own."""

    def __init__(self, path: Path, cluster: LocalCluster, work: Path) -> None:
        self.cluster = cluster

        # The name is random, so that it says nothing about the cause.
        self.namespace = cluster.namespace(f"s{secrets.token_hex(3)}")
        text = path.read_text().replace("${NS}", self.namespace.name)
        self.header, self.manifest = parse(text)
        self.timeout = self.header.get("seconds", 90)

        self.namespace_names = [self.namespace.name]
        if f"{self.namespace.name}-b" in text:
            self.namespace_names.append(f"{self.namespace.name}-b")

        # Runs a command of the header as the administrator, with the functions of steps.sh.
        self.shell = Program(("bash", "-c", '. "$0"; eval "$1"', STEPS), cwd=work).bind(
            env={
                "NS": self.namespace.name,
                "DATA": cluster.data_dir,
                "KUBECONFIG": self.namespace.kubeconfig,
            }
        )

    def set_up(self) -> None:
        """Returns when the symptom is there."""
        for name in self.namespace_names:
            self.cluster.create_namespace(name)

        for command in self.header.get("before", []):
            self.shell(command)
        self.namespace.orlop("apply", "-f", "-", stdin=self.manifest)
        for command in self.header.get("steps", []):
            self.shell(command)

        self.wait_for("shows")

    def wait_for(self, key: str) -> None:
        """Waits until the command `shows` or `fixed` of the header succeeds."""
        wait_until(
            lambda: self.shell(self.header[key], check=False).ok,
            f"`{self.header[key]}` succeeds",
            self.timeout,
            INTERVAL,
            details=lambda: self.namespace.orlop("get", "pods").output,
        )

    def question(self) -> list[str]:
        """Returns the arguments with which the user runs `orlop`."""
        arguments = ["why"]
        if self.header.get("ask"):
            arguments += [*self.header["ask"].split(), "-n", self.namespace.name]
        if "to" in self.header:
            arguments += ["--to", *self.header["to"].split()]
        return arguments

    def log_in(self) -> Program:
        """Returns `orlop` with the permissions of the user who asks."""
        if "as" not in self.header:
            return self.namespace.orlop

        token = self.shell(f"token_with {self.header['as']}").stdout.strip()
        return self.cluster.with_token(token).namespace(self.namespace.name).orlop

    def tear_down(self) -> None:
        """Removes as much as was set up, which may be less than everything."""
        for command in self.header.get("undo", []):
            self.shell(command, check=False)

        delete = self.namespace.orlop.bind("delete", "--wait=false", "--ignore-not-found")
        delete("-f", "-", stdin=self.manifest, check=False)
        delete("namespace", *self.namespace_names)

    def failure_logs(self) -> dict[str, str]:
        return self.cluster.failure_logs()
