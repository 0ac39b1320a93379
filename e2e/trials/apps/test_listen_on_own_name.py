"""MongoDB (`--bind_ip mongo`) and Kafka (`PLAINTEXT://kafka:9092`) bind their service's name."""

import re

from lab.app import App
from lab.waiting import wait_until
from trials.apps.programs import IDLE_DATABASE


def test_listen_on_own_name(app: App) -> None:
    """In a container, the name of its own service is its own address, as in Docker."""
    app.write_compose(IDLE_DATABASE)
    app.deploy()

    # ping prints the address whether or not it gets a reply.
    resolved = wait_until(
        lambda: re.search(r"PING db \((.+?)\)", app.shell("db", "ping -c1 -W1 db")),
        "the name resolves",
    )

    # httpd binds its address before it goes into the background.
    assert app.shell("db", f"httpd -p {resolved[1]}:9092 && echo listening") == "listening"


def test_one_off_container_reaches_its_service(app: App) -> None:
    """`compose run db psql -h db` connects to the running database, and not to itself."""
    app.write_compose("services: {db: {image: 'box:1', init: true, volumes: [/data]}}")
    app.deploy()
    app.exec("db", "echo orders > /data/rows; httpd -p 5432 -h /data")

    result = app.compose("run", "--rm", "-T", "db", "wget", "-qO-", "db:5432/rows")

    assert result.stdout.strip() == "orders"
