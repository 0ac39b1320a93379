"""Selects patterns of a linker script that match the sections which ran, and few others."""

import collections
import itertools
import os
import re

# Bytes of unused code that are accepted to save one character of the script.
BYTES_PER_CHARACTER = 10

Section = collections.namedtuple("Section", "address size crate name")


def read_map(path):
    """Returns the sections with code from libraries in a link map of lld.

    Their names lack the symbols' hashes.
    """
    row = re.compile(r" *(\w+) +\w+ +(\w+) +\d+ +\S*/lib(\w+)-\w+\.rlib\(.*\):\((\.text\S*)\)$")
    with open(path) as file:
        return [
            Section(
                int(found[1], 16),
                int(found[2], 16),
                found[3],
                re.sub(r"(?<=17h)\w{16}E.*", "", found[4]),
            )
            for found in map(row.match, file)
            if found
        ]


def select(sizes):
    """Returns the cheapest prefixes of all used names, and their cost in bytes.

    `sizes` is a sorted list of name, bytes that ran, and bytes that did not.
    """
    if not any(used for _, used, _ in sizes):
        return [], 0
    common = os.path.commonprefix([sizes[0][0], sizes[-1][0]])
    whole = [common], sum(unused for _, _, unused in sizes) + BYTES_PER_CHARACTER * len(common)
    if sizes[0][0] == common:
        return whole

    parts = [
        select(list(part))
        for _, part in itertools.groupby(sizes, lambda size: size[0][len(common)])
    ]
    split = [prefix for prefixes, _ in parts for prefix in prefixes], sum(cost for _, cost in parts)
    return min(whole, split, key=lambda choice: choice[1])


def place(sections, used):
    """Returns the statements that place the sections `used`, and those of `sections` that they
    leave out.
    """
    crates = collections.defaultdict(list)
    for section in sections:
        crates[section.crate].append(section)

    statements = []
    rest = []
    for crate, members in sorted(crates.items()):
        sizes = collections.defaultdict(lambda: [0, 0])
        for section in members:
            sizes[section.name][section not in used] += section.size
        prefixes, _ = select(sorted((name, *pair) for name, pair in sizes.items()))

        if prefixes:
            statements += [f"*/lib{crate}-*.rlib:*(", *(f" {prefix}*" for prefix in prefixes), ")"]
        prefixes = tuple(prefixes)
        rest += [section for section in members if not section.name.startswith(prefixes)]
    return statements, rest
