"""Pods with a second interface on the LAN of their host. The kernel needs macvlan.

The folder is a package, so that pytest stops its shared cluster after its last test.
"""
