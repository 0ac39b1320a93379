"""A template of Coolify, whose variables SERVICE_* ask for generated values.

Coolify did not generate a password with a longer name (coollabsio/coolify#4646), and replaced the
chosen host with a generated host (coollabsio/coolify#11924).
"""

from lab.app import App
from lab.traffic import Response

PROJECT = """
services:
  web:
    image: box:1
    command:
      - sh
      - -c
      - echo $$SERVICE_URL_WEB_8000 > /data/index.html; exec httpd -f -p 8000 -h /data
    restart: always
    stop_grace_period: 1s
    environment:
      - SERVICE_URL_WEB_8000
      - PASSWORD=${SERVICE_PASSWORD_DB_ROOT}
      - WORD=${WORD:?}
      - SERVICE_USER_DB
    volumes: [data:/data]
"""


def test_generated_variables(app: App) -> None:
    """The App gets a password and a route, and keeps all its variables after `compose down`."""
    url = f"http://{app.host}"
    app.write_compose(PROJECT)

    # Setting a variable before the first deployment needs a confirmation.
    result = app.orlop("env", "set", "WORD=early", check=False)
    assert not result.ok
    assert "does not exist" in result.output
    assert "--yes" in result.output
    app.orlop("env", "set", "WORD=early", "--yes")

    app.deploy("--host", app.host, env={"SERVICE_USER_DB": "first"})
    word, password = app.shell("web", "echo $WORD $PASSWORD").split()
    assert word == "early"
    assert len(password) == 32
    assert app.get() == Response(200, url)

    # The user's shell does not replace a generated password.
    result = app.deploy(env={"SERVICE_PASSWORD_DB_ROOT": "mine"})
    assert "shell is ignored" in result.output
    assert "No changes" in result.output
    assert app.shell("web", "echo $WORD $PASSWORD") == f"early {password}"

    # The values survive without the App and without its hash key, which a restored copy lacks too.
    app.compose("down")
    app.namespace.orlop("delete", "secret", f"{app.name}-hash-key", "--ignore-not-found")
    app.deploy("--host", app.host, env={"SERVICE_PASSWORD_DB_ROOT": "mine"})
    values = app.shell("web", "echo $WORD $PASSWORD $SERVICE_URL_WEB_8000 $SERVICE_USER_DB")
    assert values.split() == ["early", password, url, "first"]

    # Only `env set` changes a value.
    app.write(".env", "SERVICE_USER_DB=second\n")
    result = app.deploy(check=False)
    assert not result.ok
    assert "changes SERVICE_USER_DB" in result.output
    app.orlop("env", "set", "SERVICE_USER_DB=second")
    assert app.shell("web", "echo $SERVICE_USER_DB") == "second"

    # The user learns if the data has outlived its passwords.
    app.compose("down")
    app.namespace.orlop("delete", "secret", f"{app.name}.variables")
    result = app.deploy("--dry-run", env={"WORD": "late"}, check=False)
    assert "no record of their passwords" in result.output
