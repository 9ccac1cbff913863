"""A bucket with consistent reads on three servers. nats-server ignores the setting, and does not run this."""

import asyncio
import socket
import time

from bench import WAIT_SECONDS_MAX, Failure, check, check_equal
from nats import errors
from nats.js.errors import APIError, KeyNotFoundError
from status import status_of


def start_cluster(bench):
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    routes = [f"nats://127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    servers = []
    for index, listener in enumerate(listeners):
        listener.close()
        cluster = ["--cluster_name", "C", "--cluster", routes[index], "--routes", ",".join(routes)]
        servers.append(bench.server("-js", "-sd", "store", "--name", f"s{index}", *cluster))
    return servers


async def once_it_works(what, attempt):
    """Repeats a request while the cluster elects its leaders."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while True:
        try:
            return await attempt()
        except KeyNotFoundError:
            raise
        except errors.Error as error:
            check(time.monotonic() < deadline, f"not within {WAIT_SECONDS_MAX} s: {what}: {error!r}")
            await asyncio.sleep(0.05)


async def refusal_of(bucket):
    """The error of a get without a majority. A get that has left for a killed server has no responders."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        try:
            entry = await bucket.get("mode")
        except errors.NoRespondersError:
            await asyncio.sleep(0.05)
        except APIError as error:
            return error
        else:
            raise Failure(f"a get without a majority has the value {entry.value}")
    raise Failure("a get without a majority has no responders")


async def consistent_reads(bench):
    servers = start_cluster(bench)
    contexts = [(await bench.connect(server)).jetstream() for server in servers]
    await once_it_works(
        "the cluster creates the bucket",
        lambda: contexts[0].create_key_value(bucket="flags", replicas=3, direct=True),
    )
    config = (await contexts[0].stream_info("KV_flags")).config
    config.metadata["trunkline.consistent_reads"] = "true"
    await contexts[0].update_stream(config)
    status = await status_of(await bench.connect(servers[0]), "STREAM.INFO.KV_flags")
    check_equal(status["consistent_reads"], True, "the server's confirmation")
    buckets = [await js.key_value("flags") for js in contexts]
    # A replica honours the setting once it has applied the update, which comes before this put.
    await buckets[0].put("mode", b"first")
    for bucket in buckets:
        deadline = time.monotonic() + WAIT_SECONDS_MAX
        while True:
            try:
                await bucket.get("mode")
                break
            except KeyNotFoundError:
                check(time.monotonic() < deadline, "a replica does not get the first put")

    for number in range(30):
        revision = await buckets[number % 3].put("mode", b"%d" % number)
        check_equal([(await bucket.get("mode")).revision for bucket in buckets], [revision] * 3, "the revisions")

    for server in servers[1:]:
        server.kill()
    error = await refusal_of(buckets[0])
    check_equal((error.code, error.description), (500, "Read Not Confirmed By A Majority"), "the error")
    for server in servers[1:]:
        server.start()
    entry = await once_it_works("gets have values again", lambda: buckets[0].get("mode"))
    check_equal(entry.value, b"29", "the value after the outage")
