"""Stand-ins for the programs of an application: a web server and a database."""

from typing import Any

from lab import images
from lab.images import Image

SERVER = """#!/bin/sh
[ "$RELEASE" != broken ] || { echo typo; exit 1; }
mkdir -p /data /tmp/www
trap 'sleep 1; echo stop >>/data/journal; exit 0' TERM
echo start >>/data/journal
echo "$RELEASE" >/tmp/www/index.html
httpd -f -p 8000 -h /tmp/www &
while :; do sleep 0.2; done
"""

# The start of a Compose file. A service with `<<: *server` runs `server_image`.
SERVER_TEMPLATE = """
x-server: &server
  image: server:1
  restart: always
  healthcheck: {test: "wget -qO- 127.0.0.1:8000", interval: 1s}
"""

DATABASE = """#!/bin/sh
if [ "$(cat /data/format 2>/dev/null || echo 0)" -gt $VERSION ]; then
  echo "cannot downgrade to $VERSION" | tee -a /data/downgrades
  exit 1
fi
echo $VERSION >/data/format
exec httpd -f -p 5432 -h /data
"""

# A Compose file whose service `db` only sleeps.
IDLE_DATABASE = 'services: {db: {image: "box:1", restart: always, stop_grace_period: 1s}}'


def program_layer(name: str, script: str) -> bytes:
    """Returns a layer with the script as /bin/NAME."""
    return images.layer(images.file(f"bin/{name}", script, 0o755))


def cgi_layer(name: str, script: str) -> bytes:
    """Returns a layer with a script that `httpd -h /www` runs for the path /cgi-bin/NAME."""
    return images.layer(
        images.directory("www"),
        images.directory("www/cgi-bin"),
        images.file(f"www/cgi-bin/{name}", script, 0o755),
    )


def server_image(*layers: bytes, **config: Any) -> Image:
    """Returns the image server:1, which serves $RELEASE on port 8000.

    The server crashes if $RELEASE is "broken". It takes a second to stop, and notes each start and
    stop in /data/journal, so two starts in a row mean that two servers wrote to one volume.
    """
    program = program_layer("server", SERVER)
    return images.busybox("server:1", program, *layers, Cmd=["server"], **config)


def database_image(version: int) -> Image:
    """Returns the image db:VERSION, which converts /data to its version when it starts.

    The database serves that version at :5432/format. It refuses the files of a newer version, and
    notes each refusal in /data/downgrades.
    """
    variables = ["PATH=/bin", f"VERSION={version}"]
    return images.busybox(f"db:{version}", program_layer("db", DATABASE), Env=variables, Cmd=["db"])
