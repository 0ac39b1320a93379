"""What a seed of test_random_damage.py does. Any 40 consecutive seeds have all combinations."""

import dataclasses
import itertools
import random
from typing import Self

COPIES = ["primary", "replica"]
DAMAGES = ["bit", "zeros", "truncation", "deletion", "errors"]
# The damaged host reboots or crashes. The primary is drained, or is lost until after its failover.
EVENTS = ["reboot", "crash", "drain", "failover"]
COMBINATIONS = list(itertools.product(DAMAGES, COPIES, EVENTS))

# What a flipped bit or a zeroed block hits, or where a truncation begins, with its weight. The
# archive is a table that nobody writes, so its damage never disappears by itself.
TARGETS = {"archive": 5, "accounts": 1, "wal": 1, "inode": 1, "superblock": 1, "descriptor": 1}


@dataclasses.dataclass(frozen=True)
class Plan:
    seed: int
    damage: str
    copy: str
    event: str
    target: str
    # Whether the nodes have the time to copy the volume again between the damage and the event.
    is_delayed: bool
    has_third_node: bool

    @classmethod
    def of(cls, seed: int) -> Self:
        generator = random.Random(seed)
        damage, copy, event = COMBINATIONS[seed % len(COMBINATIONS)]
        (target,) = generator.choices(list(TARGETS), list(TARGETS.values()))
        is_delayed = generator.random() < 0.5
        has_third_node = generator.random() < 0.3
        return cls(seed, damage, copy, event, target, is_delayed, has_third_node)

    def __str__(self) -> str:
        return f"{self.seed}-{self.copy}-{self.damage}-{self.event}"

    @property
    def must_be_reported(self) -> bool:
        """Whether the damage is certain to outlast the event, in a copy that stays in use."""
        if self.copy == "primary" and self.event == "failover":
            return False
        if self.damage == "errors":
            return self.event in ("drain", "failover")
        return self.damage in ("truncation", "deletion") or self.target == "archive"

    @property
    def must_be_repaired(self) -> bool:
        """Whether Orlop can tell the damage from a write, and must repair it without any loss."""
        if self.event == "failover":
            return False
        if self.copy == "replica":
            return True
        return (
            self.damage in ("bit", "zeros") and self.target == "archive" and self.event != "crash"
        )
