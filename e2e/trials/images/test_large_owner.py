"""Files that belong to a user ID above 65535.

Companies with a directory service publish such source archives (protobuf, idna). GNU tar fails if
it cannot set the owner, as chown does here.
"""

from lab import images
from lab.app import App
from lab.waiting import eventually
from trials.images.builds import build
from trials.security.tenants import enforce_restricted

UID = 576694
GID = 89939
DOCKERFILES = [
    f"FROM box:1\nCOPY source.tar /\nRUN tar xf source.tar && chown -R {UID}:{GID} source\n",
    "FROM large:1\nRUN touch /source/Makefile\n",
    f"FROM box:1\nCOPY --chown={UID} source.tar /\nRUN touch /source.tar\n",
    f"FROM box:1\nUSER {UID}\nRUN true\n",
]


def test_large_owner(app: App) -> None:
    """The error names the flag with which the build succeeds. `restricted` refuses that flag."""
    source = images.layer(
        images.directory("source", uid=UID, gid=GID),
        images.file("source/Makefile", "all:\n", uid=UID, gid=GID),
    )
    app.write("source.tar", source)
    app.load_image(images.busybox("large:1", source))

    for dockerfile in DOCKERFILES:
        result = build(app, dockerfile, check=False)
        assert not result.ok
        assert "--host-users" in result.output
        assert "build.privileged" in result.output

        build(app, dockerfile, "--host-users")

    enforce_restricted(app.namespace)
    for attempt in eventually(10, interval=1):
        with attempt:
            result = build(app, DOCKERFILES[-1], "--host-users", check=False)
            assert "violates PodSecurity" in result.output
