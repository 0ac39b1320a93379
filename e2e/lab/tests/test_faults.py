"""Each fault has its effect, and ends with its block.

Durations have only lower limits, so that the tests also pass on an overloaded host.
"""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab import faults
from lab.commands import Program, run
from lab.hosts import Host, Lab, Labs
from lab.simulation import LabError
from lab.waiting import assert_becomes, assert_stays, scaled, wait_until

pytestmark = pytest.mark.gate


@pytest.fixture(params=["lan", "internet"])
def lab(labs: Labs, request: pytest.FixtureRequest) -> Lab:
    """Three hosts that reach each other, in each kind of lab."""
    lab = labs.lan() if request.param == "lan" else labs.internet("cloud", ssh=False)
    for host in lab.hosts:
        run("busybox", "ping", "-c", 1, "-W", 30, host.public_address)
    return lab


def reaches(source: Program, target: Host) -> bool:
    return source("busybox", "ping", "-c", 1, "-W", 1, target.public_address, check=False).ok


def transfer_seconds(source: Host, target: Host, size: int) -> float:
    """Returns how long it takes to connect, and to transfer `size` bytes."""
    with target.network():
        listener = socket.create_server(("", 0))
    listener.settimeout(scaled(60))

    def send() -> None:
        address = (target.public_address, listener.getsockname()[1])
        with source.network(), socket.create_connection(address, scaled(60)) as stream:
            stream.sendall(bytes(size))

    started = time.monotonic()
    with listener, ThreadPoolExecutor() as pool:
        sender = pool.submit(send)
        with listener.accept()[0] as stream:
            assert len(stream.recv(size, socket.MSG_WAITALL)) == size
        sender.result()
    return time.monotonic() - started


def test_host_that_is_cut_off_reaches_only_the_test(lab: Lab) -> None:
    first, second, third = lab.hosts

    with faults.cut_off(first):
        first.reboot()
        assert_becomes(lambda: reaches(run, first), True)
        assert not reaches(first.run, second)
        assert_becomes(lambda: reaches(second.run, third), True)

    assert_becomes(lambda: reaches(first.run, second), True)


def test_only_matching_packets_are_dropped(lab: Lab) -> None:
    first, second, third = lab.hosts

    with faults.dropped(first, second):
        assert not reaches(first.run, second)
        assert_becomes(lambda: reaches(first.run, third), True)

    with faults.dropped(target=second, match="icmp type echo-request"):
        assert not reaches(first.run, second)
        assert_becomes(lambda: reaches(second.run, first), True)


def test_packet_loss_drops_some_packets(labs: Labs) -> None:
    first, second = labs.lan(2).hosts
    wait_until(lambda: reaches(first.run, second), "the hosts know each other")

    with faults.packet_loss([first], 50):
        ping = first.run("busybox", "ping", "-c", 100, "-i", "0.005", "-W", 1, second.address)

    assert 10 < ping.stdout.count("bytes from") < 90


def test_distance_and_narrow_uplink_slow_a_transfer_down(lab: Lab) -> None:
    first, second, _ = lab.hosts

    # The data arrives after one and a half round trips.
    with faults.distance([first, second], round_trip_ms=200):
        assert transfer_seconds(first, second, 1) >= 0.3

    with faults.narrow_uplink([first], megabits=2):
        assert transfer_seconds(first, second, 250_000) >= 0.9

    assert_becomes(lambda: reaches(first.run, second), True)


def test_stalled_process_does_not_run(labs: Labs) -> None:
    (host,) = labs.lan(1).hosts
    script = "echo ready; until [ -e /run/go ]; do sleep 0.1; done; echo finished"
    host.spawn("waiter", "bash", "-c", script)
    wait_until(lambda: host.log("waiter"), "the script runs")

    with faults.stalled(host, "bash -c"):
        host.run("touch", "/run/go")
        assert_stays(lambda: host.log("waiter"), "ready\n", seconds=1)

    assert_becomes(lambda: "finished" in host.log("waiter"), True)


@pytest.mark.needs("mkfs.ext4")
def test_hung_disk_blocks_writes_but_no_power_cut(labs: Labs) -> None:
    (host,) = labs.lan(1, disk_mib=64).hosts

    with faults.hung_disk(host):
        writer = host.run.start("touch", host.data / "file")
        assert_stays(lambda: writer.is_running, True, seconds=1)
    writer.wait()

    with faults.hung_disk(host):
        host.spawn("writer", "touch", host.data / "file")
        host.power_off()
    assert run("losetup", "--associated", host.disk_image).stdout == ""


@pytest.mark.needs("mkfs.ext4")
def test_failed_disk_refuses_writes_until_the_next_boot(labs: Labs) -> None:
    (host,) = labs.lan(1, disk_mib=64).hosts

    faults.fail_disk(host)
    assert "Input/output error" in host.run("touch", host.data / "file", check=False).output

    host.reboot()
    assert host.run("touch", host.data / "file", check=False).ok


@pytest.mark.needs("cc")
def test_slow_disk_delays_only_syncs(labs: Labs) -> None:
    (host,) = labs.lan(1).hosts
    with pytest.raises(LabError, match="sync wrapper"):
        faults.set_sync_delay(host, 1)
    write = host.run.bind(*faults.sync_wrapper(host), "sh", "-ec", "echo x >/run/x; sync /run/x")

    with faults.slow_disk([host], milliseconds=500):
        started = time.monotonic()
        write()
        assert time.monotonic() - started >= 0.5

    write()
    assert faults.delayed_syncs(host) == 1
