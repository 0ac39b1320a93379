"""Scripts: the text that describes a run, and the patterns that select some of its lines."""

from dataclasses import dataclass, field
from pathlib import Path

# Lines that describe what exists before the first step.
SETUP = ("host", "project", "backups", "bug")


@dataclass
class Line:
    """`NAME KEY=VALUE...`.

    With `& 3s` before it, the step begins 3 seconds after the previous one has begun.
    """

    name: str
    arguments: dict = field(default_factory=dict)
    delay: int | None = None
    # Further words by which a pattern can name the step or its host, such as `@developer` and
    # `@db`.
    aliases: dict = field(default_factory=dict, compare=False)

    @classmethod
    def parse(cls, text):
        """Raises ValueError if the text has another form."""
        words = text.split()
        delay = None
        if words[0] == "&":
            delay = int(words[1].removesuffix("s"))
            words = words[2:]

        if not words or not all("=" in word for word in words[1:]):
            raise ValueError(f"expected NAME KEY=VALUE..., but got `{text}`")
        return cls(words[0], dict(word.split("=", 1) for word in words[1:]), delay)

    def __str__(self):
        prefix = [] if self.delay is None else ["&", f"{self.delay}s"]
        return " ".join(
            [*prefix, self.name, *(f"{key}={value}" for key, value in self.arguments.items())]
        )

    def matches(self, pattern):
        """Returns whether this line has the name and the values of `pattern`, in which `|`
        separates alternatives.
        """

        def has(key, values):
            own = {self.arguments.get(key), *self.aliases.get(key, ())}
            return not own.isdisjoint(values.split("|"))

        names = {"*", self.name, *self.aliases.get("name", ())}
        has_name = not names.isdisjoint(pattern.name.split("|"))
        return has_name and all(has(key, values) for key, values in pattern.arguments.items())


@dataclass
class Script:
    """Lines, and headers of the form `KEY: TEXT`.

    A key can be repeated. Comments begin with `#`.
    """

    lines: list = field(default_factory=list)
    headers: dict = field(default_factory=dict)

    @classmethod
    def parse(cls, text):
        """Raises ValueError for a line that has no known form."""
        script = cls()
        for row in map(str.strip, text.splitlines()):
            if not row or row.startswith("#"):
                continue
            first, _, rest = row.partition(" ")
            if first.endswith(":"):
                script.headers.setdefault(first[:-1], []).append(rest.strip())
            else:
                script.lines.append(Line.parse(row))
        return script

    @classmethod
    def read(cls, path):
        """Parses a file."""
        return cls.parse(Path(path).read_text())

    def __str__(self):
        headers = [f"{key}: {text}" for key, texts in self.headers.items() for text in texts]
        return "\n".join([*headers, *map(str, self.lines)]) + "\n"

    def setup(self, name):
        """Returns the arguments of each line with this name."""
        return [line.arguments for line in self.lines if line.name == name]

    def steps(self):
        """Returns the lines that are not part of the setup."""
        return [line for line in self.lines if line.name not in SETUP]


class Pattern:
    """`A -> B`: the line B, at any time after A.

    `A & B`: both at once, in either order. Only the end can have `&`.
    """

    def __init__(self, text):
        *earlier, last = text.split(" -> ")
        self.earlier = [Line.parse(part) for part in earlier]
        self.last = [Line.parse(part) for part in last.split(" & ")]

    def lines(self):
        """Returns all lines of the pattern."""
        return self.earlier + self.last

    def matches_end(self, lines):
        """Returns whether the last of `lines` completes the pattern."""
        count = len(self.last)
        end = lines[-count:]
        if len(end) < count or (count > 1 and end[-1].delay is None):
            return False
        if not any(all(map(Line.matches, end, order)) for order in (self.last, self.last[::-1])):
            return False

        # Each search continues where the previous one has ended.
        before = iter(lines[:-count])
        return all(any(line.matches(pattern) for line in before) for pattern in self.earlier)
