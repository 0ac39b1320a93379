"""A project gets its first volume in a cluster that has no backups."""
from apps import support as a

expected = 'the first deployment with a volume prints the command that turns backups on, and the next one does not'
PROJECT = """
services:
  db: {image: "box:1", restart: always, stop_grace_period: 1s, volumes: ["data:/data"]}
volumes: {data: {x-orlop: {size: 16Mi}}}
"""


def check(t):
    a.image(t)
    a.project(t, PROJECT)
    first = a.deployed(t)
    t.want('orlop backup enable --repository' in first.text, first.text)
    second = a.deployed(t)
    t.want('backup' not in second.text.replace(t.ns, ''), second.text)
