"""RabbitMQ with Celery: no service has `restart`, and the broker has no `hostname`."""

from typing import Any

from stacks.stack import Edit, Stack


class Celery(Stack):
    """A record is a durable message. The answers come from the worker."""

    name = "celery"
    service = "rabbitmq"
    paths = ("/var/lib/rabbitmq", "/var/lib/rabbitmq/.erlang.cookie")
    image = Edit("rabbitmq:3.10", "rabbitmq:3.11")
    variable = Edit("CURRENCY: EUR", "CURRENCY: CHF")
    file = Edit('"price": 10', '"price": 120', "app/shop.py")
    reader = "worker"
    fault = Edit("--app shop.celery", "--app missing.celery")
    names_data_after_host = True

    def records(self) -> list[str]:
        return self.http(8000, "/invoices").json()

    def add(self, record: str) -> None:
        self.http(8000, "/invoices", record)

    def answers(self) -> dict[str, Any]:
        quote = self.http(8000, "/quote").json()
        return {"variable": quote["currency"], "file": quote["price"]}
