"""A worker that quotes a price, and a web server that keeps invoices in a durable queue."""

import os

from celery import Celery
from flask import Flask, request

celery = Celery(broker="amqp://rabbitmq", backend="rpc://")
celery.conf.broker_transport_options = {"confirm_publish": True}
web = Flask(__name__)


@celery.task
def quote() -> dict[str, object]:
    return {"currency": os.environ["CURRENCY"], "price": 10}


@web.get("/quote")
def ask_worker() -> dict[str, object]:
    # The connection of an earlier request may have ended with its broker.
    with Celery(broker="amqp://rabbitmq", backend="rpc://") as client:
        return client.send_task("shop.quote").get(timeout=10)


@web.route("/invoices", methods=["GET", "POST"])
def invoices() -> list[str]:
    with celery.connection() as connection, connection.SimpleQueue("invoices") as queue:
        if request.method == "POST":
            queue.put(request.get_data(as_text=True))
        # Messages that are not acknowledged return to the queue.
        return [queue.get_nowait().payload for _ in range(queue.qsize())]
