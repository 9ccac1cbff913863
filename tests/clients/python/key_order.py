"""A consumer that keeps each key in order, which only Trunkline has, through the official Python client."""

from bench import WAIT_SECONDS_MAX, check_equal, eventually
from status import status_of

from jetstream import JETSTREAM, numbers, publish, refused

BY_KEY = {"trunkline.order_by": "orders.*.>"}


async def order_by_key(bench):
    """Three workers share a push consumer. A key that none of them finishes holds up no other."""
    server = bench.server(*JETSTREAM)
    connection = await bench.connect(server)
    js = connection.jetstream()
    await js.add_stream(name="ORDERS", subjects=["orders.>"])
    await refused(js.add_consumer("ORDERS", durable_name="bad", metadata={"trunkline.order_by": "orders.>"}), 10230, "no key")
    await publish(js, "orders.stuck.placed", 0, 30)
    for key in "abc":
        await publish(js, f"orders.{key}.placed", 0, 10)

    group = {"durable_name": "workers", "deliver_subject": "pushed", "deliver_group": "workers"}
    await js.add_consumer("ORDERS", **group, ack_wait=3600, max_ack_pending=5, metadata=BY_KEY)
    status = await status_of(connection, "CONSUMER.INFO.ORDERS.workers")
    check_equal(status["order_by"]["pattern"], "orders.*.>", "the confirmation")
    seen = {key: [] for key in ["stuck", "a", "b", "c"]}

    async def handle(message):
        key = message.subject.split(".")[1]
        seen[key].append(message.data)
        if key != "stuck":
            is_first = message.metadata.num_delivered == 1
            await (message.nak() if message.data == b"0" and is_first else message.ack())

    for _ in range(3):
        worker = (await bench.connect(server)).jetstream()
        await worker.subscribe("orders.>", queue="workers", stream="ORDERS", cb=handle, manual_ack=True)
    wanted = {"stuck": [b"0"], **{key: [b"0", *numbers(0, 10)] for key in "abc"}}
    await eventually(lambda: seen == wanted, lambda: f"the deliveries of each key are {seen}")
    info = await js.consumer_info("ORDERS", "workers")
    status = await status_of(connection, "CONSUMER.INFO.ORDERS.workers")
    check_equal((info.num_pending, status["num_deferred"]), (29, 29), "what waits")

    await js.add_consumer("ORDERS", durable_name="puller", filter_subject="orders.a.>", metadata=BY_KEY)
    puller = await js.pull_subscribe_bind("puller", stream="ORDERS")
    for data in numbers(0, 3):
        messages = await puller.fetch(1, timeout=WAIT_SECONDS_MAX)
        check_equal([message.data for message in messages], [data], "the next message of the key")
        await messages[0].ack()
