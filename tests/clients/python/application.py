"""An ordinary application, as in tests/clients/go/application.go: `application.py URL`."""

import asyncio
import contextlib
import itertools
import os
import sys

import nats
from nats.js import api

STREAMS = {"py_orders": api.RetentionPolicy.LIMITS, "py_jobs": api.RetentionPolicy.WORK_QUEUE}
REPLICAS = int(os.environ.get("REPLICAS", "3"))
FAILURES = (nats.errors.Error, asyncio.TimeoutError)


def say(*words):
    print(*words, flush=True)


async def declare(js):
    for name, retention in STREAMS.items():
        await js.add_stream(name=name, retention=retention, num_replicas=REPLICAS, duplicate_window=3600)
        await js.add_consumer(name, durable_name="worker", ack_wait=5)
    return await js.create_key_value(bucket="py", history=1, replicas=REPLICAS)


async def publish(js, stream, number):
    while True:
        with contextlib.suppress(*FAILURES):
            ack = await js.publish(stream, b"%d" % number, headers={"Nats-Msg-Id": str(number)})
            return say("stored", stream, number, ack.seq)
        await asyncio.sleep(0.02)


async def work(js, stream):
    worker = await js.pull_subscribe_bind("worker", stream)
    while True:
        with contextlib.suppress(*FAILURES):
            for message in await worker.fetch(1, timeout=1):
                say("worked", stream, message.data.decode())
                await message.ack_sync()
                say("finished", stream, message.data.decode())
            continue
        await asyncio.sleep(0.05)


async def increment(bucket):
    with contextlib.suppress(*FAILURES):
        entry = await bucket.get("counter")
        value = int(entry.value) + 1
        say("set", "py", value, await bucket.update("counter", b"%d" % value, entry.revision))


async def watch(bucket):
    async for entry in await bucket.watch("counter"):
        if entry:
            say("seen", "py", entry.value.decode(), entry.revision)


async def main():
    async def ignore(_):
        pass

    nc = await nats.connect(sys.argv[1], max_reconnect_attempts=-1, reconnect_time_wait=0.05, error_cb=ignore)
    js = nc.jetstream(timeout=3)
    bucket = await declare(js)
    await bucket.create("counter", b"0")
    readers = [asyncio.create_task(it) for it in [watch(bucket), *(work(js, name) for name in STREAMS)]]
    is_over = asyncio.create_task(asyncio.to_thread(sys.stdin.readline))

    async def repeat(step):
        for number in itertools.takewhile(lambda _: not is_over.done(), itertools.count()):
            await step(number)
            await asyncio.sleep(0.04)

    publishers = [repeat(lambda number, name=name: publish(js, name, number)) for name in STREAMS]
    await asyncio.gather(*publishers, repeat(lambda _: increment(bucket)))
    say("quiet", "py")
    await asyncio.to_thread(sys.stdin.read)
    await declare(js)
    for reader in readers:
        reader.cancel()


asyncio.run(main())
