"""Redis with two workers of RQ: data in an anonymous volume, and an underscore in a name."""

from typing import Any

from stacks.stack import Edit, Stack


class Redis(Stack):
    name = "redis"
    service = reader = "redis_queue"
    paths = ("/data", "/data/appendonlydir", "/usr/local/etc/redis/redis.conf")
    image = Edit("redis:7.0", "redis:7.2")
    variable = Edit("SENDER=ann", "SENDER=bob", "worker.env")
    file = Edit("maxmemory 32mb", "maxmemory 64mb", "conf/redis.conf")
    fault = Edit("rq worker --url", "rq worker --address")

    def records(self) -> list[str]:
        return self.http(5000, "/letters").json()

    def add(self, record: str) -> None:
        self.http(5000, "/letters", record)

    def answers(self) -> dict[str, Any]:
        about = self.http(5000, "/").json()
        return {"variable": about["sender"], "file": about["maxmemory"]}
