"""The server in the kubeconfig is replaced (k3s#2964, kubectl#908)."""

import pytest

from lab.hosts import API_PORT, Labs

pytestmark = pytest.mark.needs("sshd")


def test_server_replaced(labs: Labs) -> None:
    """The kubeconfig and a copy of it follow to the other server and the next CA, unedited."""
    lab = labs.internet("a=public b=public laptop=home")
    orlop = lab.laptop.orlop
    lab.add_nodes("a", "b", flags=["--server"])
    lab.laptop.run("cp", "/var/lib/kubeconfig", "/var/lib/copy")
    view = orlop.bind("config", "view", "--raw", "-o", "json")
    before = view().json()["clusters"][0]["cluster"]

    orlop("node", "remove", "a")
    orlop("key", "rotate", "ca", "--wait")

    for flags in ([], ["--kubeconfig=/var/lib/copy"]):
        orlop("get", "nodes", *flags, timeout=30)
        config = view(*flags)
        assert f"{lab['a'].public_address}:{API_PORT}" not in config.stdout

        # Stock kubectl reads only these two fields.
        after = config.json()["clusters"][0]["cluster"]
        assert after["server"] == f"https://{lab['b'].public_address}:{API_PORT}"
        assert after["certificate-authority-data"] != before["certificate-authority-data"]
