"""A web server whose workers file letters in Redis."""

import os

from flask import Flask, request
from redis import Redis
from rq import Queue

redis = Redis("redis_queue")
web = Flask(__name__)


def sender() -> str:
    return os.environ["SENDER"]


def file_letter(text: bytes) -> None:
    redis.sadd("letters", text)


def on_worker(*call: object) -> object:
    return Queue(connection=redis).enqueue(*call).latest_result(timeout=15).return_value


@web.get("/")
def about() -> dict[str, object]:
    return {"sender": on_worker(sender), **redis.config_get("maxmemory")}


@web.route("/letters", methods=["GET", "POST"])
def letters() -> list[str]:
    if request.method == "POST":
        on_worker(file_letter, request.get_data())
    return [text.decode() for text in redis.smembers("letters")]
