"""The releases of an App: reading them, and returning to an earlier release."""

from lab.api import Object
from lab.app import App
from lab.commands import CommandError, Result


def app_spec(app: App) -> Object:
    return _read(app)["spec"]


def revisions(app: App) -> list[Object]:
    """Returns the status of each revision, oldest first."""
    return _read(app)["status"]["revisions"]


def rollout(app: App, verb: str, *flags: str, check: bool = True) -> Result:
    """Runs `orlop rollout VERB` for the App."""
    return app.orlop("rollout", verb, f"app/{app.name}", "-n", app.name, *flags, check=check)


def undo(app: App, *flags: str) -> None:
    """Runs `orlop rollout undo`, and waits until the rollback has succeeded."""
    rollout(app, "undo", *flags)
    rollout(app, "status")


def deploy_until_rolled_back(app: App) -> None:
    """Deploys a broken release. Raises `CommandError` unless it fails and is rolled back."""
    result = app.deploy(check=False)
    if result.ok or revisions(app)[-1]["phase"] != "RolledBack":
        raise CommandError(result)


def _read(app: App) -> Object:
    return app.cluster.api.get(app.namespace.path(f"apps/{app.name}", "orlop.dev/v1"))
