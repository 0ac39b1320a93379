"""The user is in the folder of one service of a Compose project."""

import pytest

from lab.app import App


@pytest.mark.xfail(
    raises=AssertionError,
    reason="unlike `compose` and `env`, `deploy` does not look for a project in parent folders",
)
def test_one_project_per_folder(app: App) -> None:
    """`deploy` means the same App as `env` does in the same folder, or names that App."""
    app.write("backend/Dockerfile", 'FROM box:1\nCMD ["sleep", "3600"]\n')
    app.write_compose("services: {api: {build: backend}}")
    in_backend = app.orlop.bind(cwd=app.folder / "backend")

    assert app.name in in_backend("env", "list", check=False).output
    assert app.name in in_backend("deploy", "--dry-run", check=False).output
