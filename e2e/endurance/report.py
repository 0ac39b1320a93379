"""The report of a run, which reads like a bug report."""

import textwrap

from script import Script

# Number of events before a failure that its report has. The file `timeline.log` has all.
TIMELINE_EVENTS = 40


def script_of(execution, failure):
    """Returns the script up to the steps after which a failure was found."""
    return Script(
        execution.script.lines[: execution.lines_before[failure]], {"promise": [failure.promise]}
    )


def describe(execution, failure, origin, path):
    """Returns the report of a failure whose script is in the file `path`."""
    events = execution.history.events
    end = next(
        index
        for index, event in enumerate(events)
        if f"BROKEN {failure.promise}: " in event and failure.text.splitlines()[0] in event
    )
    timeline = "\n".join(events[max(0, end - TIMELINE_EVENTS) : end])

    return "\n".join(
        [
            f"The promise {failure.promise} is broken ({origin}):",
            textwrap.indent(failure.text, "    "),
            "\nTimeline, in seconds:",
            timeline,
            "\nScript:",
            textwrap.indent(str(script_of(execution, failure)), "    "),
            f"Repeat it:   cargo xtask endurance --script {path}",
            f"Shorten it:  cargo xtask endurance --shorten {path}\n",
        ]
    )
