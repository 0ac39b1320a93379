"""Unit tests of the parts that need no hosts: `python3 -m unittest tests`."""

import math
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
import catalog
import known
import replicas
import shortening
from checkers import advice, alarm, data, uptime
from clients import Write
from generator import Coverage, Generator
from history import PROMISES, Loss, Outage, Period
from script import SETUP, Line, Pattern, Script


def lines(text):
    return [Line.parse(row) for row in text.split("; ")]


class Scripts(unittest.TestCase):
    def test_text_is_kept(self):
        text = (
            "promise: Data\nhost name=a role=server\nchange-code\n& 3s reboot host=@db seconds=5\n"
        )
        self.assertEqual(str(Script.parse("# A comment.\n" + text)), text)

    def test_argument_needs_a_key(self):
        self.assertRaises(ValueError, Script.parse, "reboot a")

    def test_patterns(self):
        for pattern, script, expected in [
            ("reboot host=a|b", "undo; reboot host=b seconds=1", True),
            ("reboot host=a|b", "reboot host=c", False),
            ("reboot", "reboot; undo", False),
            ("back-up -> undo -> reboot", "back-up; upgrade; undo; upgrade; reboot", True),
            ("back-up -> undo -> reboot", "undo; back-up; reboot", False),
            ("undo -> undo", "undo", False),
            ("undo & reboot", "reboot; & 1s undo", True),
            ("undo & *", "undo; & 0s reboot", True),
            ("undo & reboot", "undo; reboot", False),
        ]:
            with self.subTest(pattern=pattern, script=script):
                self.assertEqual(Pattern(pattern).matches_end(lines(script)), expected)

    def test_pattern_names_a_host_by_any_of_its_words(self):
        line = Line("reboot", {"host": "@db"}, aliases={"host": ["@db", "@entry", "a"]})
        self.assertTrue(Pattern("reboot host=@entry").matches_end([line]))

    def test_shortening_keeps_only_what_the_failure_needs(self):
        script = Script(
            lines("host name=a; host name=b; project; undo; back-up; upgrade; undo; & 1s reboot")
        )

        def first_failing(scripts):
            return next(
                (it for it in scripts if Pattern("back-up -> reboot").matches_end(it.lines)), None
            )

        self.assertEqual(
            str(shortening.shorten(script, first_failing)),
            "host name=a\nproject\nback-up\nreboot\n",
        )


class CheckedIn(unittest.TestCase):
    def test_scripts_and_patterns_name_steps_that_exist(self):
        scripts = [Script.read(path) for path in known.FAILURES + known.BUGS + known.PASSING]
        used = [line for script in scripts for line in script.lines]
        used += [line for pattern in known.avoided() for line in pattern.lines()]
        names = {name for line in used for name in line.name.split("|")}
        self.assertEqual(
            names - {*catalog.STEPS, *SETUP, "*", "@developer", "@administrator", "@world"}, set()
        )

    def test_known_failure_has_a_cause_and_is_avoided(self):
        for path in known.FAILURES:
            with self.subTest(path.name):
                self.assertLessEqual(
                    {"promise", "expect", "cause", "avoid"}, set(Script.read(path).headers)
                )

    def test_each_checker_is_proved(self):
        proved = {Script.read(path).headers["promise"][0] for path in known.FAILURES + known.BUGS}
        self.assertEqual(proved, set(PROMISES))


class Setups(unittest.TestCase):
    def setup(self, seed, *avoided):
        with tempfile.TemporaryDirectory() as folder:
            return Script(
                Generator(
                    seed, 0, list(map(Pattern, avoided)), Coverage(Path(folder) / "pairs")
                ).setup()
            )

    def test_seed_determines_the_setup(self):
        self.assertEqual(self.setup(7), self.setup(7))
        self.assertEqual({len(self.setup(seed).setup("host")) for seed in range(50)}, {1, 3, 4})

    def test_automatic_failover_has_three_servers(self):
        setups = [self.setup(seed) for seed in range(50)]
        automatic = [
            setup for setup in setups if setup.setup("project")[0]["replicas"] == "automatic"
        ]
        self.assertEqual(
            {sum(host["role"] == "server" for host in it.setup("host")) for it in automatic}, {3}
        )

    def test_avoided_setup_is_not_generated(self):
        roles = {
            host["role"]
            for seed in range(50)
            for host in self.setup(seed, "host role=node").setup("host")
        }
        self.assertEqual(roles, {"server"})


class Checkers(unittest.TestCase):
    WRITES = [
        Write(0, 0, 1, None),
        Write(1, 2, 3, "timed out"),
        Write(2, 4, 5, None),
        Write(3, 6, 7, "status 502"),
    ]

    def test_only_acknowledged_writes_before_an_announced_loss_count(self):
        def lost(present, *since):
            losses = [Loss("rows", time, "a plan") for time in since]
            return [write.number for write in data.lost_writes(self.WRITES, present, losses)]

        self.assertEqual(lost({0, 2}), [])
        self.assertEqual(lost({1}), [0, 2])
        self.assertEqual(lost(set(), 4), [0])
        self.assertEqual(lost(set(), 4, -math.inf), [])

    def test_loss_does_not_cover_writes_after_its_command(self):
        lost = data.lost_writes(self.WRITES, set(), [Loss("rows", -math.inf, "a plan", until=3)])
        self.assertEqual([write.number for write in lost], [2])

    def test_restored_data_has_its_backup_and_nothing_from_then_to_the_restore(self):
        def differences(present):
            return data.differences(
                data.Contents({"rows": {0}}, end=2.5), "rows", self.WRITES, present, until=5.5
            )

        self.assertEqual(differences({0}), ([], []))
        self.assertEqual(differences({0, 1, 3}), ([], []))
        self.assertEqual(differences({2}), ([0], [2]))

    def test_outage_excuses_only_its_clients_and_its_time(self):
        def failed(client, *outages):
            return [write.number for write in uptime.unexcused(self.WRITES, client, outages)]

        outage = Outage("a plan", 2.5, 4, clients=frozenset(["rows"]))
        self.assertEqual(failed("rows", outage), [3])
        self.assertEqual(failed("jobs", outage), [1, 3])

    def test_switchover_excuses_only_the_beginning_of_each_series_of_failures(self):
        writes = [
            Write(number, number, number + 0.5, None if number == 4 else "refused")
            for number in range(7)
        ]
        outage = Outage("a plan", 0, clients=frozenset(["rows"]), longest=2)
        self.assertEqual(
            [write.number for write in uptime.unexcused(writes, "rows", [outage])], [3]
        )

    def test_failover_loses_the_jobs_that_were_queued_at_the_last_copy(self):
        readings = [(30, 10), (33, 13), (36, 16)]
        self.assertEqual(replicas.oldest_queued(readings, replicas.copied_until(40, lag=2)), 13)
        self.assertEqual(replicas.oldest_queued(readings, 29), -math.inf)

    def test_problem_justifies_alerts_only_for_a_time(self):
        problems = [Period("a reboot", 100, 110)]
        self.assertEqual(
            [alarm.has_cause(problems, time) for time in (99, 105, 190, 210)],
            [False, True, True, False],
        )

    def test_advice_is_found_without_placeholders(self):
        text = (
            "error: see `orlop why app/shop -n shop`, or `orlop drain NODE`\n"
            "Fix:\n  orlop uncordon a\n"
        )
        self.assertEqual(advice.commands(text), ["orlop why app/shop -n shop", "orlop uncordon a"])
