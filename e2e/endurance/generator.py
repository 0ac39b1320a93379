"""Makes the lines of a script from a seed: first the hosts and the project, then one step after
the other.
"""

import itertools
import random as randomness

import catalog
from cluster import OTHER_SOFTWARE
from replicas import MIN_SERVERS
from script import Line

# A third of the steps begin while another one runs, if half of those that could are followed by
# one.
OVERLAP_PROBABILITY = 0.55
# Number of drawn steps among which the one with the most new combinations is taken.
CANDIDATES = 5
# Factor for a step that is likely to touch the same things as one that is under way.
RELATED_FACTOR = 3
ATTEMPTS = 200


class Coverage:
    """The circumstances in which each step, and each of its arguments, has run.

    The seeds of a run share the file.
    """

    def __init__(self, path):
        self.path = path
        path.touch()

    def combinations(self):
        """Returns all pairs of a circumstance and a variant so far."""
        return {tuple(row.split("\t")) for row in self.path.read_text().splitlines()}

    def pairs(self):
        """Returns the pairs of steps that have run in that order."""
        return {
            (first.split()[1], second)
            for first, second in self.combinations()
            if first.startswith(("after ", "beside ")) and second in catalog.STEPS
        }

    def add(self, circumstances, line):
        """Records that a line runs."""
        with open(self.path, "a") as file:
            file.writelines(
                f"{first}\t{second}\n" for first in circumstances for second in variants(line)
            )


def variants(line):
    """Returns the name of a step, and that name with each of its arguments that is no number."""
    values = {key: line.aliases.get(key, [value]) for key, value in line.arguments.items()}
    # The letter of a host says nothing about it, and a host that has not joined has no role.
    words = [
        f"{key}={value}"
        for key in values
        for value in filter(None, values[key])
        if len(value) > 1 and not value.isdigit()
    ]
    return [line.name, *(f"{line.name} {word}" for word in words)]


def novelty(line, circumstances, covered):
    """Returns in how many of the circumstances the least covered variant of a line has never
    run.
    """
    return max(
        sum((first, second) not in covered for first in circumstances) for second in variants(line)
    )


class Generator:
    """A source of lines that completes none of the patterns in `avoided`."""

    def __init__(self, seed, count, avoided, coverage):
        self.random = randomness.Random(seed)
        self.remaining = count
        self.avoided = avoided
        self.coverage = coverage
        self.lines = []
        self.delay = None

    def is_avoided(self, lines):
        """Returns whether the last of the lines completes a pattern."""
        return any(pattern.matches_end(lines) for pattern in self.avoided)

    def setup(self):
        """Returns the lines that describe the hosts, the project and the backups."""
        while True:
            hosts = self.hosts()
            lines = [*hosts, self.project(hosts), self.backups()]
            if not any(self.is_avoided(lines[: end + 1]) for end in range(len(lines))):
                self.lines = lines
                return list(lines)

    def hosts(self):
        """Returns one, three or four hosts. The first is a server that the internet can reach."""
        choice = self.random.choice
        count = choice([1, 3, 3, 4])
        servers = choice([1, 3]) if count > 1 else 1
        networks = [
            choice(["public", "cloud"]),
            choice(["public", "cloud", "a"]),
            choice(["public", "home", "symmetric"]),
            choice(["home", "symmetric"]),
        ]
        if self.random.random() < 0.25:
            networks = ["public", "a", "a", "a"]
        # The large database needs up to 500 MiB with its page cache, the other pods 150, and 100
        # stay free.
        memory = choice(["800", "800", "1024"])

        def host(index):
            software = choice(list(OTHER_SOFTWARE)) if self.random.random() < 0.2 else "none"
            return Line(
                "host",
                {
                    "name": "abcd"[index],
                    "network": networks[index],
                    "software": software,
                    "role": "server" if index < servers else "node",
                    "memory": memory,
                    "disk": choice(["fast", "fast", "slow"]),
                },
            )

        return [host(index) for index in range(count)]

    def project(self, hosts):
        """Returns the shape of the project.

        Manifests say explicitly what is not kept, so theirs have only claims.
        """
        choice = self.random.choice
        # Each release of manifests is observed for a minute.
        shape = {
            "format": "manifests" if self.random.random() < 0.15 else "compose",
            "order": choice(["start-first", "default"]),
            "size": choice(["small", "large"]),
        }
        if shape["format"] == "compose":
            shape |= {
                "database": choice(["volume", "path"]),
                "cache": choice(["volume", "anonymous"]),
            }

        servers = sum(host.arguments["role"] == "server" for host in hosts)
        shape["replicas"] = choice(
            ["off", "manual", "manual", *["automatic"] * (3 if servers >= MIN_SERVERS else 0)]
        )
        return Line("project", shape)

    def backups(self):
        """Returns whether there is a backup each minute, and whether `enable` or flags have the
        settings.
        """
        choice = self.random.choice
        return Line(
            "backups",
            {"schedule": choice(["yes", "no"]), "settings": choice(["enable", "enable", "flags"])},
        )

    def next_step(self, team):
        """Returns the next step that begins alone, or None at the end."""
        return self.choose(team, None) if self.remaining > 0 else None

    def overlap(self):
        """Returns the seconds after which another step begins beside the present one, or None."""
        has_overlap = self.remaining > 0 and self.random.random() < OVERLAP_PROBABILITY
        self.delay = self.random.choice([0, 1, 2, 4, 8]) if has_overlap else None
        return self.delay

    def overlapping_step(self, team, running):
        """Returns a step that can begin beside a running one, or None."""
        # No arguments can be chosen during such a step: the cluster may have no hosts.
        if "everything" in catalog.STEPS[running.name].excludes:
            return None
        return self.choose(team, running)

    def choose(self, team, running):
        """Returns the step with the most new combinations among some that were drawn, or None."""
        candidates = list(itertools.islice(self.candidates(team, running), CANDIDATES))
        if not candidates:
            return None

        circumstances = self.circumstances(team, running)
        covered = self.coverage.combinations()
        line = max(candidates, key=lambda candidate: novelty(candidate, circumstances, covered))

        self.coverage.add(circumstances, line)
        self.lines.append(line)
        self.remaining -= 1
        return line

    def candidates(self, team, running):
        """Yields drawn steps that can begin, and are not avoided."""

        def weight(step):
            is_related = running and step.who == catalog.STEPS[running.name].who
            # What an earlier step has left running has met no fault yet.
            is_related = is_related or (team.invariants and "hosts" in step.excludes)
            return step.weight * (RELATED_FACTOR if is_related else 1)

        steps = list(catalog.STEPS.values())
        for step in self.random.choices(steps, list(map(weight, steps)), k=ATTEMPTS):
            line = Line(step.name, step.choose(team, self.random), self.delay if running else None)
            line.aliases["name"] = [f"@{step.who}"]
            # Another run may place the pods elsewhere, so the script names a host by what it has.
            if host := line.arguments.get("host"):
                line.aliases["host"] = team.cluster.describe(host)
                line.arguments["host"] = line.aliases["host"][0]
            if catalog.can_begin(team, line, running) and not self.is_avoided([*self.lines, line]):
                yield line

    def circumstances(self, team, running):
        """Returns what a step can be combined with: the project, the hosts, what runs on, and
        the previous step.
        """
        setup = [
            variant
            for line in self.lines
            if line.name in ("project", "backups")
            for variant in variants(line)
        ]
        hosts = [f"{len(team.cluster.members(role))} {role}s" for role in ("server", "node")]
        previous = [line.name for line in self.lines[-1:] if line.name in catalog.STEPS]
        return [
            *setup,
            *hosts,
            *team.invariants,
            *(f"{'beside' if running else 'after'} {name}" for name in previous),
        ]


class Replay:
    """A source of the lines of a script. It leaves out steps that cannot begin."""

    def __init__(self, script):
        self.script = script
        self.steps = script.steps()
        self.skipped = []

    def setup(self):
        """Returns the lines before the steps."""
        return [line for line in self.script.lines if line not in self.steps]

    def next_step(self, team):
        """Returns the next step, or None at the end."""
        while self.steps:
            line = self.steps.pop(0)
            if catalog.can_begin(team, line):
                return Line(line.name, line.arguments)
            self.skip(team, line)
        return None

    def overlap(self):
        """Returns the delay of the next step, if it has one."""
        return self.steps[0].delay if self.steps else None

    def overlapping_step(self, team, running):
        """Returns the next step if it can begin beside a running one. Otherwise it begins later."""
        return self.steps.pop(0) if catalog.can_begin(team, self.steps[0], running) else None

    def skip(self, team, line):
        """Records a step that is left out."""
        team.history.log(f"left out, because it cannot begin: {line}")
        self.skipped.append(line)
