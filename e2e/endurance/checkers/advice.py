"""Advice: a command in a message works as printed.

Steps that follow advice also check that it helps.
"""

import re

# A command in backquotes, or at the end of a line that has nothing else but a label.
# `Cluster: orlop (URL)` names a context.
COMMAND = re.compile(r"`((?:sudo )?orlop [^`]+)`|^\s*(?:\w+: )?((?:sudo )?orlop [^(].*)$", re.M)
# Words that the reader has to replace, such as NODE or <name>.
PLACEHOLDER = re.compile(r'(?<![\w"/.-])[A-Z]{2,}(?![\w"])|<\w+>|…|\.\.\.')
# These commands change nothing, so they are run whenever a message advises them.
READERS = re.compile(
    r"orlop (why|status|get|describe|logs|rollout (status|history)"
    r"|compose (ps|logs)|\w+ (ls|list))\b"
)
# Errors of a correct command that is run some time after its message, or that reports a failure as
# it should.
STATE_ERRORS = re.compile(r"not found|has failed|is not ready")
USAGE_ERROR = 2
# With these functions, the shell only lets each `orlop` of a command line parse its arguments.
ONLY_PARSE = 'sudo() { "$@"; }; orlop() { command orlop "$@" --help; }; '


def commands(text):
    """Returns the commands that a text advises, except those that are incomplete."""
    found = [quoted or alone for quoted, alone in COMMAND.findall(text)]
    return list(dict.fromkeys(command for command in found if not PLACEHOLDER.search(command)))


def is_reader(command):
    """Returns whether a command changes nothing."""
    return bool(READERS.match(command)) and " --fix" not in command


def follow(team, text):
    """Runs the first command of a text that changes something, which must succeed.

    Returns it, or None.
    """
    command = next((command for command in commands(text) if not is_reader(command)), None)
    if command:
        # There is no terminal at which the question of --fix could be answered.
        command = re.sub(r" --fix$", " --fix --yes", command)
        result = team.attempt(command)
        if result.status != 0 and team.is_disturbed:
            team.wait_until_alone()
            result = team.attempt(command)
        if result.status != 0:
            team.history.fail("Advice", f"{result}\nIt was advised by: {text}")
    return command


def is_refused(result):
    """Returns whether a command has failed because of how it is written."""
    has_error = result.status != 0 and re.search(r"^error", result.stderr, re.I | re.M)
    return result.status == USAGE_ERROR or bool(
        has_error and not STATE_ERRORS.search(result.stderr)
    )


def check(team):
    """Tries the commands in all messages since the last check.

    Those that change something only have to parse.
    """
    if not team.cluster.has_quorum():
        return

    tried = team.notes.setdefault("tried advice", set())
    messages = [(result.stderr, result.folder) for result in team.results]
    messages += [(alert["text"], "/") for alert in team.provider.alerts]
    for text, folder in messages:
        for command in sorted(set(commands(text)) - tried):
            tried.add(command)
            # With `--`, `--help` would be an argument of another program.
            if " -- " in command:
                continue
            is_harmless = is_reader(command) and not re.search(
                r" (--watch|--follow|-f|-w)\b|[|;&]", command
            )
            result = team.attempt(
                command if is_harmless else ONLY_PARSE + command, 20, folder=folder
            )
            if is_refused(result):
                line = next(line for line in text.splitlines() if command in line)
                team.history.fail("Advice", f"{result}\nIt was advised by: {line.strip()}")
    team.results = []
