"""The hosts of the lab behave as the tests of Orlop assume."""

import signal
import time
from pathlib import Path

import pytest

from lab import faults, needs
from lab.commands import Program, run
from lab.hosts import Labs
from lab.installation import install, start_demo_pod
from lab.waiting import assert_becomes, wait_until

PING = ("busybox", "ping", "-c", 1, "-W", 2)


@pytest.mark.gate
def test_commands_run_on_their_host(labs: Labs, work: Path) -> None:
    lab = labs.lan(2)
    first, second = lab.hosts

    script = 'echo "$(uname -n) $(pwd -P) $WORD $(cat)" > /etc/note'
    first.shell(script, cwd=work, env={"WORD": "variable"}, stdin="input")

    assert first.path("/etc/note").read_text() == f"host-1 {work} variable input\n"
    assert not second.path("/etc/note").exists()
    assert first.run(*PING, second.address, check=False).ok
    assert first.run(*PING, lab.test_address, check=False).ok


@pytest.mark.gate
def test_daemon_is_restarted_until_it_is_stopped(labs: Labs) -> None:
    (host,) = labs.lan(1).hosts

    host.spawn("daemon", "sh", "-c", "echo started; exec sleep 600", restart=True)
    wait_until(lambda: host.run("pkill", "-xf", "sleep 600", check=False).ok, "the daemon runs")
    assert_becomes(lambda: host.log("daemon").count("started"), 2)

    host.stop("daemon", signal.SIGKILL)
    assert host.run("pgrep", "-af", "sleep 600", check=False).stdout == ""


@pytest.mark.gate
@pytest.mark.needs("mkfs.ext4")
def test_only_a_power_cut_loses_unsynced_data(labs: Labs) -> None:
    (host,) = labs.lan(1, disk_mib=64).hosts

    host.shell(f"cd {host.data}; echo kept > synced; touch unsynced; sync -f .; echo x > unsynced")
    host.power_off()
    assert "host-1 is off" in host.run("true", check=False).output

    host.power_on()
    assert host.path(host.data / "synced").read_text() == "kept\n"
    assert host.path(host.data / "unsynced").read_text() != "x\n"

    host.path(host.data / "unsynced").write_text("kept")
    host.shut_down()
    host.power_on()
    assert host.path(host.data / "unsynced").read_text() == "kept"


@pytest.mark.gate
def test_enabled_unit_starts_at_each_boot(labs: Labs) -> None:
    (host,) = labs.lan(1).hosts
    unit = "[Service]\nEnvironment=WORD=hello\nExecStart=sh -c 'echo ${WORD}; exec sleep 600'\n"
    host.path("/etc/systemd/system/greeter.service").write_text(unit)

    host.run("systemctl", "enable", "--now", "greeter")
    assert_becomes(lambda: host.journal("greeter").count("hello"), 1)

    host.shut_down()
    host.power_on()
    assert_becomes(lambda: host.journal("greeter").count("hello"), 2)

    host.run("systemctl", "stop", "greeter")
    assert host.run("systemctl", "is-active", "greeter", check=False).output == "inactive"


@pytest.mark.gate
@pytest.mark.needs("cc")
def test_each_host_has_its_own_clock(labs: Labs) -> None:
    wrong, right = labs.lan(2, clocks=True).hosts

    wrong.set_clock(-86400)

    assert int(wrong.run("date", "+%s").stdout) == pytest.approx(time.time() - 86400, abs=600)
    assert int(right.run("date", "+%s").stdout) == pytest.approx(time.time(), abs=600)


@pytest.mark.gate
@pytest.mark.needs("ssh", "sshd")
def test_nat_and_firewall_keep_connections_out(labs: Labs) -> None:
    lab = labs.internet("a=cloud b=home laptop=symmetric+far")
    ssh = lab.laptop.run.bind("ssh", "-oBatchMode=yes")
    knock = lab.laptop.run.bind("busybox", "nc", "-w", 1)

    client_address = ssh(lab["a"].public_address, "echo $SSH_CLIENT").stdout.split()[0]
    assert client_address == lab.laptop.public_address
    assert run(*PING, lab["a"].public_address, check=False).ok

    lab["a"].firewall(80)
    assert "timed out" in knock(lab["a"].public_address, 22, check=False).output
    assert "timed out" in knock(lab["b"].public_address, 22, check=False).output

    lab["b"].renumber()
    lab["b"].reboot()
    lab["b"].forward_ssh()
    assert ssh(lab["b"].public_address, "uname -n").stdout == "b\n"


@pytest.mark.gate
def test_lab_of_the_command_line_ends_with_its_owner(work: Path) -> None:
    directory = work / "lab"
    hosts = Program((needs.E2E / "hosts",), {"LAB_DIR": directory})

    with run.start("sleep", 600) as owner:
        hosts("up", "--owner", owner.pid, "a=home")
        assert hosts("run", "a", "sh", "-c", "exit 7", check=False).status == 7
        assert "198.51.100.19" in hosts("renumber", "a-router").stdout
        assert "b is not a host" in hosts("power", "b", "off", check=False).stderr

    assert_becomes(directory.exists, False)


@pytest.mark.needs("cc", "mkfs.ext4")
def test_installed_cluster_runs_pods_and_outlasts_faults(labs: Labs) -> None:
    lab = labs.lan(2, disk_mib=2048)
    server, agent = lab.hosts
    cluster = install([server], [agent], ["--enable-agent"], faults.sync_wrapper)

    address = start_demo_pod(cluster.orlop, "first", server.name)
    # The WireGuard process forks a helper.
    expected = {"server": 1, "agent": 1, "wireguard": 2}
    assert {role: len(faults.pids(server, role)) for role in expected} == expected

    with faults.killed(server):
        agent.reboot()
    agent.start_again()
    wait_until(lambda: cluster.orlop("get", "nodes", check=False).ok, "the server is back")

    start_demo_pod(cluster.orlop, "second", agent.name)
    assert agent.answers(f"http://{address}:8080", in_pod=True, seconds=60)
