"""CI deploys a change of the web service from a fresh checkout, after the build cache was pruned.

The database is built from the project's root. In docker/compose#13636, each build got a new image
ID although no file had changed, so each deployment recreated all containers.
"""

from lab.app import App
from trials.apps.programs import SERVER_TEMPLATE, server_image
from trials.apps.services import assert_prints, pod_uids

DOCKERFILE = """
FROM server:1
COPY db.conf /db.conf
RUN head -c 16 /dev/urandom >/packages
"""
PROJECT = """
services:
  db:
    build: .
    restart: always
    healthcheck: {test: "wget -qO- 127.0.0.1:8000", interval: 1s}
    volumes: [data:/data]
  web:
    <<: *server
    environment: {RELEASE: "%(release)d"}
volumes: {data: {}}
"""


def deploy_release(checkout: App, release: int) -> None:
    checkout.write_compose(SERVER_TEMPLATE + PROJECT % {"release": release})
    checkout.write("Dockerfile", DOCKERFILE)
    checkout.write("db.conf", "port 8000\n")
    checkout.write("CHANGELOG.md", f"Release {release}\n")
    checkout.deploy()


def test_built_database_unchanged(app: App) -> None:
    """A built service is not replaced if no file that its Dockerfile reads has changed."""
    app.load_image(server_image())
    deploy_release(app, 1)
    database_pods = pod_uids(app, "db")
    app.orlop("image", "prune", "--all", "--force", "-n", app.name)

    deploy_release(app.other_checkout("ci"), 2)
    assert_prints(app, "web", "echo $RELEASE", "2")
    assert pod_uids(app, "db") == database_pods
