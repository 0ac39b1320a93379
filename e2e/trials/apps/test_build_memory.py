"""A build needs more memory than it may use."""

from lab.app import App


def test_build_memory(app: App) -> None:
    """The error names the limit, and the flag that it advises works with `orlop deploy`."""
    app.write_compose("services: {web: {build: ., restart: always, stop_grace_period: 1s}}")
    app.write("Dockerfile", "FROM box:1\nRUN dd if=/dev/zero of=/dev/null bs=60M count=1\n")

    result = app.deploy("--memory", "32Mi", check=False)
    assert not result.ok
    assert "its limit is 32Mi; raise it with --memory" in result.output

    app.deploy("--memory", "128Mi")
