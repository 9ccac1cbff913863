"""Streams, consumers, key-value and object stores through the official Python client."""

import asyncio
import io
import os
import time
from collections import Counter

from nats.js import api
from nats.js.errors import (
    APIError,
    KeyNotFoundError,
    KeyWrongLastSequenceError,
    NoKeysError,
    NotFoundError,
    ObjectNotFoundError,
)

from bench import WAIT_SECONDS_MAX, Failure, check, check_equal, eventually, nothing_more, payloads

JETSTREAM = ["-js", "-sd", "store"]
MIB = 1024 * 1024


def numbers(first, end):
    return [b"%d" % number for number in range(first, end)]


async def publish(js, subject, first, end):
    for data in numbers(first, end):
        await js.publish(subject, data)


async def refused(request, code, what):
    """Waits for an answer of the API that must be this error."""
    try:
        await request
    except APIError as error:
        check_equal(error.err_code, code, what)
    else:
        raise Failure(f"{what}: accepted")


async def missing(request, error):
    try:
        await request
    except error:
        return
    raise Failure(f"something was found instead of {error.__name__}")


async def streams(bench):
    js = (await bench.connect(bench.server(*JETSTREAM))).jetstream()
    config = api.StreamConfig(name="ORDERS", subjects=["orders.>"], description="all", metadata={"team": "shop"})
    created = await js.add_stream(config)
    check_equal((created.config.subjects, created.config.description), (["orders.>"], "all"), "the new stream")
    check_equal(created.config.metadata["team"], "shop", "its metadata")
    await js.add_stream(config)
    await refused(js.add_stream(name="ORDERS", subjects=["others"]), 10058, "another stream of this name")
    await refused(js.add_stream(name="MORE", subjects=["orders.*"]), 10065, "overlapping subjects")

    for number in range(10):
        ack = await js.publish(f"orders.{number % 2}", b"%d" % number, headers={"Number": str(number)})
        check_equal((ack.stream, ack.seq), ("ORDERS", number + 1), "the acknowledgement")
    state = (await js.stream_info("ORDERS", subjects_filter="orders.*")).state
    check_equal((state.messages, state.first_seq, state.last_seq), (10, 1, 10), "the stream's state")
    check_equal(state.subjects, {"orders.0": 5, "orders.1": 5}, "messages per subject")
    check_equal(await js.find_stream_name_by_subject("orders.1"), "ORDERS", "the stream of a subject")
    check_equal([info.config.name for info in await js.streams_info()], ["ORDERS"], "the list of streams")
    account = await js.account_info()
    check_equal((account.streams, account.consumers), (1, 0), "the account's streams and consumers")

    await js.update_stream(name="ORDERS", subjects=["orders.>"], allow_direct=True)
    for direct in (False, True):
        message = await js.get_msg("ORDERS", 3, direct=direct)
        check_equal((message.data, message.subject, message.headers["Number"]), (b"2", "orders.0", "2"), "message 3")
        message = await js.get_last_msg("ORDERS", "orders.0", direct=direct)
        check_equal((message.data, message.seq), (b"8", 9), "the last message of a subject")
        message = await js.get_msg("ORDERS", 2, subject="orders.0", next=True, direct=direct)
        check_equal(message.seq, 3, "the next message of a subject")
    await js.delete_msg("ORDERS", 3)
    await refused(js.get_msg("ORDERS", 3), 10037, "a deleted message")
    await js.purge_stream("ORDERS", subject="orders.1")
    await js.purge_stream("ORDERS", keep=2)
    state = (await js.stream_info("ORDERS")).state
    check_equal((state.messages, state.first_seq, state.last_seq), (2, 7, 10), "the state after the purges")
    await js.delete_stream("ORDERS")
    await refused(js.stream_info("ORDERS"), 10059, "the deleted stream")


async def stream_limits(bench):
    js = (await bench.connect(bench.server(*JETSTREAM))).jetstream()
    await js.add_stream(name="LAST", subjects=["last.*"], max_msgs=3, max_msgs_per_subject=2, max_msg_size=10)
    await publish(js, "last.a", 0, 4)
    await publish(js, "last.b", 0, 2)
    state = (await js.stream_info("LAST", subjects_filter=">")).state
    check_equal((state.subjects, state.first_seq), ({"last.a": 1, "last.b": 2}, 4), "what the limits leave")
    await refused(js.publish("last.a", b"eleven bytes"), 10054, "a message that is too large")

    await js.add_stream(name="FULL", subjects=["full"], max_msgs=2, discard=api.DiscardPolicy.NEW)
    await publish(js, "full", 0, 2)
    await refused(js.publish("full", b"2"), 10077, "a message to a full stream")

    await js.add_stream(name="BRIEF", subjects=["brief"], max_age=0.2, duplicate_window=0.2)
    await publish(js, "brief", 0, 5)
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while (await js.stream_info("BRIEF")).state.messages > 0:
        check(time.monotonic() < deadline, "messages end with their age")
        await asyncio.sleep(0.05)

    await js.add_stream(name="ONCE", subjects=["once.*"])
    first = await js.publish("once.a", b"1", headers={"Nats-Msg-Id": "one"})
    again = await js.publish("once.a", b"1", headers={"Nats-Msg-Id": "one"})
    check_equal((first.duplicate, again.duplicate, again.seq), (None, True, first.seq), "a message sent twice")
    for header, value, code in [
        ("Nats-Expected-Stream", "OTHER", 10060),
        ("Nats-Expected-Last-Sequence", "7", 10071),
        ("Nats-Expected-Last-Subject-Sequence", "7", 10071),
        ("Nats-Expected-Last-Msg-Id", "two", 10070),
    ]:
        await refused(js.publish("once.a", b"2", headers={header: value}), code, header)
    expected = {"Nats-Expected-Last-Sequence": "1", "Nats-Expected-Last-Subject-Sequence": "0"}
    check_equal((await js.publish("once.b", b"2", headers=expected)).seq, 2, "a message after the expected one")
    acks = [await js.publish_async("once.c", data) for data in numbers(0, 500)]
    check_equal([(await ack).seq for ack in acks], list(range(3, 503)), "500 messages in flight")


async def pull_consumers(bench):
    js = (await bench.connect(bench.server(*JETSTREAM))).jetstream()
    await js.add_stream(name="WORK", subjects=["work.>"])
    await publish(js, "work.a", 0, 100)
    await publish(js, "work.b", 0, 5)
    worker = await js.pull_subscribe("work.a", durable="worker")
    check_equal((await worker.consumer_info()).num_pending, 100, "pending messages")
    seen = []
    while len(seen) < 100:
        for message in await worker.fetch(30, timeout=1):
            meta = message.metadata
            check_equal((meta.sequence.consumer, meta.num_delivered), (len(seen) + 1, 1), "what the message tells")
            seen.append(message.data)
            check_equal(meta.num_pending, 100 - len(seen), "pending messages after this one")
            await message.ack()
    check_equal(seen, numbers(0, 100), "the messages")
    await missing(worker.fetch(2, timeout=0.1), asyncio.TimeoutError)
    # A request that waits gets the message when it is stored.
    waiting = asyncio.create_task(worker.fetch(1, timeout=5, heartbeat=0.1))
    await asyncio.sleep(0.3)
    await js.publish("work.a", b"late")
    check_equal((await waiting)[0].data, b"late", "the message that was waited for")

    last = api.ConsumerConfig(deliver_policy=api.DeliverPolicy.LAST, ack_policy=api.AckPolicy.NONE)
    newest = await js.pull_subscribe("work.>", config=last)
    check_equal((await newest.fetch(1))[0].data, b"late", "the last message")
    both = api.ConsumerConfig(name="both", filter_subjects=["work.b", "work.c"], deliver_policy="by_start_sequence",
                              opt_start_seq=103)
    check_equal((await js.add_consumer("WORK", both)).num_pending, 3, "messages from a sequence on")
    listed = [info.name for info in await js.consumers_info("WORK")]
    check("both" in listed and "worker" in listed and len(listed) == 3, f"the list of consumers: {listed}")
    await js.delete_consumer("WORK", "both")
    await refused(js.consumer_info("WORK", "both"), 10014, "the deleted consumer")

    # A work queue keeps what no worker has acknowledged, and takes one consumer per subject.
    await js.add_stream(name="QUEUE", subjects=["queue"], retention=api.RetentionPolicy.WORK_QUEUE)
    await publish(js, "queue", 0, 3)
    worker = await js.pull_subscribe("queue", durable="worker")
    await refused(js.pull_subscribe("queue", durable="another"), 10100, "a second consumer")
    for message in (await worker.fetch(3))[:2]:
        await message.ack_sync()
    check_equal((await js.stream_info("QUEUE")).state.messages, 1, "messages left in the work queue")


async def acknowledgements(bench):
    connection = await bench.connect(bench.server(*JETSTREAM))
    js = connection.jetstream()
    await js.add_stream(name="WORK", subjects=["work"])
    await publish(js, "work", 0, 6)
    config = api.ConsumerConfig(ack_wait=0.4, max_ack_pending=6)
    worker = await js.pull_subscribe("work", durable="worker", config=config)
    done, again, later, never, slow, silent = await worker.fetch(6)
    started = time.monotonic()
    await done.ack_sync()
    await again.nak()
    await later.nak(delay=0.2)
    await never.term()
    returned = []
    while len(returned) < 3:
        check(time.monotonic() < started + WAIT_SECONDS_MAX, f"messages come again; so far {returned}")
        await slow.in_progress()
        try:
            for message in await worker.fetch(1, timeout=0.1):
                returned.append((message.data, message.metadata.num_delivered))
                await message.ack_sync()
        except asyncio.TimeoutError:
            pass
    check_equal(returned, [(again.data, 2), (later.data, 2), (silent.data, 2)], "messages delivered again, in order")
    info = await worker.consumer_info()
    check_equal((info.num_ack_pending, info.ack_floor.stream_seq), (1, 4), "what is still pending")
    await slow.ack_sync()
    info = await worker.consumer_info()
    check_equal((info.num_ack_pending, info.ack_floor.stream_seq), (0, 6), "nothing is pending")

    # Delivered three times with growing pauses, then given up and told.
    advisories = await connection.subscribe("$JS.EVENT.ADVISORY.CONSUMER.MAX_DELIVERIES.WORK.*")
    config = api.ConsumerConfig(deliver_policy="last", backoff=[0.1, 0.3], max_deliver=3)
    stubborn = await js.pull_subscribe("work", durable="stubborn", config=config)
    times = []
    for delivery in range(1, 4):
        [message] = await stubborn.fetch(1, timeout=2)
        times.append(time.monotonic())
        check_equal(message.metadata.num_delivered, delivery, "deliveries")
    check(times[2] - times[0] > 0.3, f"the pauses last: {times}")
    await missing(stubborn.fetch(1, timeout=0.5), asyncio.TimeoutError)
    advisory = await advisories.next_msg(timeout=WAIT_SECONDS_MAX)
    check(b'"deliveries":3' in advisory.data, f"the advisory tells the deliveries: {advisory.data}")


async def push_consumers(bench):
    connection = await bench.connect(bench.server(*JETSTREAM))
    js = connection.jetstream()
    await js.add_stream(name="NEWS", subjects=["news.>"])
    await publish(js, "news.a", 0, 5)
    subscription = await js.subscribe("news.a", durable="reader")
    for data in numbers(0, 5):
        message = await subscription.next_msg(timeout=WAIT_SECONDS_MAX)
        check_equal(message.data, data, "a message")
        await message.ack_sync()
    check_equal((await subscription.consumer_info()).ack_floor.stream_seq, 5, "what is acknowledged")

    # Members of a deliver group share the messages.
    shares = [Counter(), Counter(), Counter()]
    for share in shares:

        async def take(message, share=share):
            share[message.data] += 1

        await js.subscribe("news.b", queue="crew", cb=take)
    await publish(js, "news.b", 0, 100)
    await eventually(lambda: sum(shares, Counter()).total() >= 100, "the group gets all messages")
    check_equal(sum(shares, Counter()), Counter(numbers(0, 100)), "each message once in the group")
    check(all(shares), "every member gets a share")

    # More than fits into the window of the flow control.
    large = b"x" * 64 * 1024
    acks = [await js.publish_async("news.large", large) for _ in range(100)]
    await asyncio.gather(*acks)
    flow = await js.subscribe("news.large", ordered_consumer=False, flow_control=True, idle_heartbeat=0.5)
    check_equal(await payloads(flow, 100), [large] * 100, "large messages")

    plain = await connection.subscribe("my.inbox")
    config = api.ConsumerConfig(deliver_subject="my.inbox", idle_heartbeat=0.1, headers_only=True,
                                filter_subject="news.a", ack_policy=api.AckPolicy.NONE)
    await js.add_consumer("NEWS", config)
    seen = [await plain.next_msg(timeout=WAIT_SECONDS_MAX) for _ in range(6)]
    check_equal([message.subject for message in seen[:5]], ["news.a"] * 5, "subjects")
    check_equal((seen[0].data, seen[0].headers), (b"", {"Nats-Msg-Size": "1"}), "headers only")
    check_equal((seen[5].headers["Status"], seen[5].headers["Nats-Last-Consumer"]), ("100", "5"), "a heartbeat")


async def ordered_consumers(bench):
    js = (await bench.connect(bench.server(*JETSTREAM))).jetstream()
    await js.add_stream(name="LOG", subjects=["log"])
    for ack in [await js.publish_async("log", data) for data in numbers(0, 2000)]:
        await ack
    subscription = await js.subscribe("log", ordered_consumer=True, idle_heartbeat=0.2)
    check_equal(await payloads(subscription, 2000), numbers(0, 2000), "all in order")
    # The client makes a new consumer when the old one is gone.
    info = await subscription.consumer_info()
    await js.delete_consumer("LOG", info.name)
    await publish(js, "log", 2000, 2010)
    check_equal(await payloads(subscription, 10), numbers(2000, 2010), "all after the consumer was deleted")
    await nothing_more(subscription, "an ordered consumer")


async def key_value(bench):
    js = (await bench.connect(bench.server(*JETSTREAM))).jetstream()
    bucket = await js.create_key_value(bucket="settings", history=5)
    check_equal(await bucket.put("colour", b"blue"), 1, "the first revision")
    entry = await bucket.get("colour")
    check_equal((entry.value, entry.revision, entry.key), (b"blue", 1, "colour"), "the value")
    check_equal(await bucket.update("colour", b"red", last=1), 2, "the revision of an update")
    for late in (bucket.update("colour", b"green", last=1), bucket.create("colour", b"green")):
        try:
            await late
        except KeyWrongLastSequenceError:
            continue
        raise Failure("an update of an old revision was accepted")
    check_equal((await bucket.get("colour", revision=1)).value, b"blue", "the old value")

    watcher = await bucket.watchall()
    check_equal((await watcher.updates()).value, b"red", "the value at the start of a watch")
    check_equal(await watcher.updates(), None, "the end of the old values")
    await bucket.create("size.door", b"2")
    await bucket.delete("colour")
    check_equal((await watcher.updates()).value, b"2", "a change that is watched")
    check_equal((await watcher.updates()).operation, "DEL", "a deletion that is watched")
    await watcher.stop()

    for key in ("colour", "unknown"):
        await missing(bucket.get(key), KeyNotFoundError)
    check_equal(await bucket.keys(), ["size.door"], "the keys")
    history = [(entry.value, entry.operation) for entry in await bucket.history("colour")]
    check_equal(history, [(b"blue", None), (b"red", None), (b"", "DEL")], "the history")
    check_equal(await bucket.create("colour", b"grey"), 5, "a key created after its deletion")
    await bucket.purge("colour")
    check_equal([entry.operation for entry in await bucket.history("colour")], ["PURGE"], "the purged history")
    await bucket.purge_deletes(olderthan=-1)
    check_equal((await bucket.status()).values, 1, "values in the bucket")
    await bucket.delete("size.door")
    await missing(bucket.keys(), NoKeysError)
    await js.delete_key_value("settings")
    await missing(js.key_value("settings"), NotFoundError)


async def object_store(bench):
    js = (await bench.connect(bench.server(*JETSTREAM))).jetstream()
    store = await js.create_object_store("files")
    await store.put("small", b"a few bytes", meta=api.ObjectMeta(description="not much"))
    found = await store.get("small")
    check_equal((found.data, found.info.description), (b"a few bytes", "not much"), "the small object")
    large = os.urandom(4 * MIB)
    info = await store.put("large", io.BytesIO(large))
    check_equal((info.size, info.chunks), (4 * MIB, 32), "the size of the large object")
    check((await store.get("large")).data == large, "the large object arrives whole")
    check_equal(sorted(info.name for info in await store.list()), ["large", "small"], "the list of objects")
    await store.put("small", b"others")
    check_equal((await store.get("small")).data, b"others", "the replaced object")
    await store.delete("large")
    await missing(store.get("large"), ObjectNotFoundError)
    check((await store.status()).size < MIB, "the chunks of a deleted object are gone")
    await store.seal()
    await refused(store.put("more", b"x"), 10109, "an object in a sealed store")
    await js.delete_object_store("files")


async def stored_and_killed(bench):
    """What is acknowledged is still there after the server was killed."""
    server = bench.server(*JETSTREAM)
    js = (await bench.connect(server)).jetstream()
    await js.add_stream(name="KEPT", subjects=["kept"])
    for ack in [await js.publish_async("kept", data) for data in numbers(0, 500)]:
        await ack
    worker = await js.pull_subscribe("kept", durable="worker")
    for message in await worker.fetch(200):
        await message.ack_sync()
    await (await js.create_key_value(bucket="settings")).put("colour", b"blue")
    # nats-server writes down after a while what a consumer has done.
    await asyncio.sleep(0.3)
    server.kill()
    server.start()
    js = (await bench.connect(server)).jetstream()
    state = (await js.stream_info("KEPT")).state
    check_equal((state.messages, state.last_seq), (500, 500), "the messages after the restart")
    worker = await js.pull_subscribe_bind(stream="KEPT", consumer="worker")
    check_equal([message.data for message in await worker.fetch(300)], numbers(200, 500), "what was not done")
    check_equal((await (await js.key_value("settings")).get("colour")).value, b"blue", "the value after the restart")
