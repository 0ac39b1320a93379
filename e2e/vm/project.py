"""A Compose project in the guest. `build: .` makes an image of busybox with a page in /www."""

from lab.commands import Result
from lab.guest import Guest
from lab.guest_image import ADDRESS

NAMESPACE = "shop"
FOLDER = f"/root/{NAMESPACE}"
# The root directory of the image.
FILES = f"{FOLDER}/files"

WEB_SITE = """
services:
  web:
    build: .
    command: [busybox, httpd, -f, -h, /www]
    ports: ["8000:80"]
    restart: always
    init: true
"""


def deploy(guest: Guest, compose: str, build_steps: str = "") -> None:
    guest.write(f"{FOLDER}/compose.yaml", compose + "x-orlop: {rollout: {observation: 1s}}\n")
    guest.write(f"{FOLDER}/Dockerfile", "FROM scratch\nCOPY files /\n" + build_steps)
    guest.write(f"{FILES}/www/index.html", "hello\n")
    guest.shell(f"install -D /usr/bin/busybox {FILES}/bin/busybox; ln -s busybox {FILES}/bin/sh")

    guest.shell(f"cd {FOLDER}; orlop deploy --yes")


def fetch(guest: Guest, path: str = "/", *, seconds: int, check: bool = True) -> Result:
    """Requests a path from the published port 8000, until it answers or the time is over."""
    return guest.retry(f"timeout 5 busybox wget -qO- http://{ADDRESS}:8000{path}", seconds, check)
