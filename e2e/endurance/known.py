"""The checked-in scripts: known failures, deliberate bugs, and scripts that must pass.

A script that must fail has these headers:

    promise: the promise that it breaks
    expect:  a regular expression that the text of this failure matches
    cause:   why it fails; can be repeated
    avoid:   a pattern (see `script.Pattern`) that the generator does not produce; can be repeated
"""

import re
from pathlib import Path

from script import Pattern, Script

HERE = Path(__file__).resolve().parent
FAILURES = sorted((HERE / "known-failures").glob("*.txt"))
BUGS = sorted((HERE / "bugs").glob("*.txt"))
PASSING = sorted((HERE / "scripts").glob("*.txt"))


def avoided():
    """Returns the patterns of all known failures."""
    return [
        Pattern(text) for path in FAILURES for text in Script.read(path).headers.get("avoid", [])
    ]


def is_expected(script, failure):
    """Returns whether a failure is the one that the headers of a script describe."""
    (promise,) = script.headers.get("promise", [None])
    return failure.promise == promise and all(
        re.search(text, failure.text) for text in script.headers["expect"]
    )
