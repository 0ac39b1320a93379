"""Uptime: a request fails only in an outage that a plan has announced, or within the bounds of a
fault.
"""

import itertools


def unexcused(writes, client, outages):
    """Returns the failed writes of a client that none of its outages covers."""

    def is_covered(write, first):
        return any(
            client in outage.clients
            and outage.overlaps(write.start, write.end)
            and write.start - first.start <= outage.longest
            for outage in outages
        )

    found = []
    for _, group in itertools.groupby(writes, lambda write: bool(write.error)):
        series = [write for write in group if write.error]
        found += [write for write in series if not is_covered(write, series[0])]
    return found


def check(team):
    """Judges the requests since the last check."""
    judged = team.notes.setdefault("judged requests", {})
    failed = {}
    for client, writes in team.clients.writes.items():
        recent = writes[judged.get(client, 0) :]
        judged[client] = judged.get(client, 0) + len(recent)
        failed |= {
            (write.start, client): write
            for write in unexcused(recent, client, team.history.outages)
        }

    if failed:
        first = failed[min(failed)]
        last = max(write.end for write in failed.values())
        clients = ", ".join(sorted({client for _, client in failed}))
        team.history.fail(
            "Uptime",
            f"an outage that nothing announced, during {team.history.steps}: {len(failed)} "
            f"requests for {clients} have failed from {first.start:.1f} to {last:.1f}\n"
            f"The first: {first.error}",
        )
