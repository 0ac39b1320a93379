"""Unusual instructions that Docker accepts."""

from lab.app import App
from trials.images.builds import build

DOCKERFILE = """
FROM box:1
RUN ln -s bin /programs
COPY --link file /programs/
COPY --link file /tmp/
COPY --link file /etc
WORKDIR /srv
WORKDIR $EMPTY
COPY --chown=missing file .
RUN --mount=type=ssh stat -c '%n %u' /programs/sh /bin/file /etc/file /srv/file && test -k /tmp
"""


def test_accepted_by_docker(app: App) -> None:
    """The Dockerfile builds as it does with Docker.

    `COPY --link` follows a symlink and keeps the mode of /tmp. An empty WORKDIR changes nothing,
    an SSH mount is optional, and an unknown owner is root.
    """
    app.write("file", "text")
    assert "/srv/file 0" in build(app, DOCKERFILE).output
