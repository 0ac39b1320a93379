"""Two old hosts, which hold both copies of an image, are retired one after the other."""

import pytest

from lab import images
from lab.commands import Program
from lab.hosts import Host, Labs


def holders(orlop: Program, repository: str) -> set[str]:
    blobs = orlop("get", f"image/{repository}", "-o", "json").json()["status"]["blobs"]
    return {node for blob in blobs.values() for node in blob["holders"]}


def load_image_onto(laptop: Host, nodes: set[str]) -> str:
    """Loads unrelated images until the cluster places an image on `nodes`. Returns its name."""
    for number in range(40):
        name = f"shop{number}"
        image = images.Image(f"{name}:1", [images.layer(images.file(name))], {})
        laptop.orlop("image", "load", image.write(laptop.folder / "image.tar"))
        if holders(laptop.orlop, name) == nodes:
            return name
    pytest.fail(f"no image was placed on {nodes}")


@pytest.mark.needs("sshd")
def test_remove_both_holders(labs: Labs) -> None:
    """`orlop node remove` first copies the node's images, so it never deletes the last copy."""
    lab = labs.internet("a=public b=public c=public laptop=home")
    lab.add_nodes("a", "b", "c")
    orlop = lab.laptop.orlop
    name = load_image_onto(lab.laptop, {"b", "c"})

    orlop("node", "remove", "b")
    assert holders(orlop, name) == {"a", "c"}

    orlop("node", "remove", "c")
    orlop("image", "save", "-o", lab.laptop.folder / "saved.tar", f"{name}:1")
