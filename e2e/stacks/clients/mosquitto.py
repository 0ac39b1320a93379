"""Mosquitto with Node-RED: a configuration directory in which the service also changes a file."""

import re
import socket
from typing import Any

from lab.waiting import scaled
from stacks.stack import Edit, Stack

# The first bytes of MQTT 3.1.1's packets.
CONNECT, SUBSCRIBE, PING, PONG = b"\x10", b"\x82", b"\xc0", b"\xd0"

BROKER = {
    "id": "broker",
    "type": "mqtt-broker",
    "broker": "mosquitto",
    "port": 1883,
    "credentials": {"user": "ann", "password": "secret"},
}
# POST /record publishes a retained message. GET /room answers with a variable.
NODES: list[dict[str, Any]] = [
    {"id": "post", "type": "http in", "method": "post", "url": "/record", "wires": [["name"]]},
    {
        "id": "name",
        "type": "function",
        "func": "msg.topic = 'records/' + msg.payload.name; return msg",
        "wires": [["publish", "respond"]],
    },
    {"id": "publish", "type": "mqtt out", "broker": "broker", "retain": "true", "wires": []},
    {"id": "get", "type": "http in", "method": "get", "url": "/room", "wires": [["room"]]},
    {
        "id": "room",
        "type": "function",
        "func": "msg.payload = env.get('ROOM'); return msg",
        "wires": [["respond"]],
    },
    {"id": "respond", "type": "http response", "wires": []},
]


class Mosquitto(Stack):
    """A record is a retained message that a flow of Node-RED has published."""

    name = service = reader = "mosquitto"
    paths = ("/mosquitto/config/mosquitto.conf", "/mosquitto/config/passwords", "/mosquitto/data")
    image = Edit("eclipse-mosquitto:2.0", "eclipse-mosquitto:2.1")
    variable = Edit("ROOM=kitchen", "ROOM=garden")
    file = Edit("allow_anonymous true", "allow_anonymous false", "config/mosquitto.conf")
    fault = Edit("persistence true", "persistence perhaps", "config/mosquitto.conf")

    def set_up(self) -> None:
        self._connect(as_user=False)
        add_user = "mosquitto_passwd -b /mosquitto/config/passwords ann secret; kill -HUP 1"
        self.project.shell("mosquitto", add_user)

        placed = [{**node, "z": "tab", "x": 1, "y": 1} for node in NODES]
        self.patiently(
            lambda: self.http(1880, "/flows", [{"id": "tab", "type": "tab"}, BROKER, *placed])
        )

    def records(self) -> list[str]:
        received = self._connect(as_user=True)
        assert received is not None, "the password is refused"
        return re.findall(r'"name":"([\w-]+)"', received)

    def add(self, record: str) -> None:
        self.http(1880, "/record", {"name": record})

    def answers(self) -> dict[str, Any]:
        return {
            "variable": self.http(1880, "/room").text,
            "file": "refuses guests" if self._connect(as_user=False) is None else "admits guests",
        }

    def _connect(self, as_user: bool) -> str | None:
        """Returns the packets with the retained messages, or None if the broker refuses."""
        flags, login = (b"\xc2", _text("ann") + _text("secret")) if as_user else (b"\x02", b"")
        hello = _text("MQTT") + b"\x04" + flags + b"\0\x3c" + _text("test") + login
        with socket.create_connection((self.address(1883), 1883), scaled(10)) as broker:
            broker.sendall(_packet(CONNECT, hello))
            if _receive(broker)[-1] != 0:
                return None

            broker.sendall(_packet(SUBSCRIBE, b"\0\1" + _text("records/#") + b"\0") + _packet(PING))
            received = b""
            while not received.endswith(_packet(PONG)):
                received += _receive(broker)
            return received.decode(errors="replace")


def _receive(broker: socket.socket) -> bytes:
    data = broker.recv(4096)
    assert data, "the broker has closed the connection"
    return data


def _packet(kind: bytes, body: bytes = b"") -> bytes:
    return kind + bytes([len(body)]) + body


def _text(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()
