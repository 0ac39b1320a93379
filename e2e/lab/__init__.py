"""The test lab: hosts, networks, faults, images, commands and waiting.

README.md has a map of the modules. Only `plugin`, `fixtures` and the tests import pytest. The other
modules need only the standard library, so Rust tests can run them with the system's Python.
"""
