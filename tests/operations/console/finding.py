"""Where a message would go, the search in a stream, and formatted JSON."""

import asyncio
import contextlib
import datetime
import json
import os
import re
import signal

import nats
from actions import follow, logged_in, publish, region, state
from playwright.async_api import expect
from stage import (
    HOSTILE,
    SCRIPT,
    WEBSOCKET,
    add_consumer,
    add_stream,
    api,
    go,
    must,
    resize,
    stop_at,
)

CONFIG = f"""
{WEBSOCKET}
jetstream {{ store_dir: STORE }}
accounts {{
  SHOP {{
    jetstream: enabled
    mappings {{ "old.*": "orders.new.{{{{wildcard(1)}}}}" }}
    exports: [{{ stream: "orders.>" }}]
    imports: [{{ service: {{ account: BANK, subject: "pay" }}, to: "orders.pay" }}]
    users: [
      {{user: admin, password: p}}
      {{user: narrow, password: p, permissions: {{ publish: ["orders.new.*", "_INBOX.>"] }} }}
      {{user: untraced, password: p, permissions: {{ publish: "orders.>" }} }}
      {{user: deaf, password: p, permissions: {{ subscribe: "orders.>" }} }}
      {{user: granted, password: p, permissions: {{ publish: "_INBOX.>", streams {{ ORDERS: [read] }} }} }}
    ]
  }}
  BANK {{
    jetstream: enabled, users: [{{user: bank, password: p}}]
    exports: [{{ service: "pay", allow_trace: true }}]
    imports: [{{ stream: {{ account: SHOP, subject: "orders.new.*" }}, prefix: "shop", allow_trace: true }}]
  }}
  SECRET {{ users: [{{user: secret, password: p}}], imports: [{{ stream: {{ account: SHOP, subject: "orders.new.*" }} }}] }}
}}
"""
AT_END = "reached the end of the stream"
FORMATTED = r"""{
  "b": 12345678901234567890,
  "2": [
    1.10,
    1e400,
    {},
    []
  ],
  "1": "a, \"{b}\":  \u00e9\\",
  "b": null
}"""


async def trace(page, subject, message_id=""):
    await region(page, "Trace").locator("[name=subject]").fill(subject)
    await region(page, "Trace").locator("[name=msg_id]").fill(message_id)
    await page.get_by_role("button", name="Trace").click()
    await expect(page.get_by_role("button", name="Trace")).to_be_enabled()


async def says(part, *texts):
    for text in texts:
        await expect(part).to_contain_text(text)


async def listener(stage, broker, subject, queue="", **options):
    client = await stage.client(broker, **options)
    subscription = await client.subscribe(subject, queue)
    await client.flush()
    return client, subscription


async def must_have_nothing(*listeners):
    for client, subscription in listeners:
        await client.flush()
        assert subscription.delivered == 0, subscription.subject


async def traces_on_one_server(stage):
    broker = await stage.broker("east-1", CONFIG)
    listeners = [
        await listener(stage, broker, "orders.*.*", "packers", user="admin", password="p", name=HOSTILE),
        await listener(stage, broker, "shop.>", user="bank", password="p", name="teller"),
        await listener(stage, broker, "pay", user="bank", password="p", name="cashier"),
        await listener(stage, broker, ">", user="secret", password="p", name="hidden"),
    ]
    client, bank = [await stage.client(broker, user=user, password="p") for user in ["admin", "bank"]]
    await add_stream(client, "ORDERS", "orders.*.*")
    for name, filters in {"all": None, "new": ["orders.x.>", "orders.new.*"], "paid": ["orders.paid.>"]}.items():
        await add_consumer(client, "ORDERS", name, filter_subjects=filters)
    await add_stream(client, "FULL", "full", 1, max_msgs=1, discard="new")
    await add_stream(client, "SMALL", "small", max_msg_size=40)
    await add_stream(client, "TIGHT", "tight", max_bytes=1000, discard="new")
    await add_stream(client, "UNWANTED", "unwanted", retention="interest")
    await add_stream(client, "IDS", "ids", duplicate_window=3600 * 10**9, subject_transform={"src": "ids", "dest": "kept"})
    await add_consumer(client, "IDS", "renamed", filter_subject="kept")
    await client.request("ids", b"", headers={"Nats-Msg-Id": "one"})
    await add_stream(bank, "COPIES", "shop.>")
    await add_stream(bank, "PAYMENTS", "pay")

    page = await logged_in(stage, broker, "admin", "trace")
    way = region(page, "Message path")
    await trace(page, "old.7")
    await says(
        way, "It would reach 2 streams, 2 subscriptions and 2 other accounts.", "Mapping of old.7 to orders.new.7",
        "Stream ORDERS would store it as orders.new.7", "for the queue group packers", "teller in account BANK",
        "to account BANK, which imports it as shop.orders.new.7", "Stream COPIES in another account would store it",
        re.compile("to account SECRET, which imports it as orders.new.7.*only if its import has allow_trace"),
    )
    await expect(way.locator("a[href*='consumer=']:visible")).to_have_text(["all", "new"])
    await way.get_by_text("1 consumer would not get it").click()
    await expect(way.get_by_role("link", name="paid")).to_be_visible()
    await expect(way).not_to_contain_text("hidden")
    await stage.inspect(page, "trace")
    await resize(page, "narrow")
    await stage.inspect(page, "trace-narrow")
    await way.get_by_role("link", name="teller").click()
    await says(region(page, "Connection"), "teller")
    await go(page, "Trace")
    for subject, message_id, *texts in [
        ("orders.pay", "", "Service import of orders.pay from account BANK, which gets it as pay", "cashier in account BANK"),
        ("orders.pay", "", "Stream PAYMENTS in account BANK would store it as pay"),
        ("nowhere", "", "No stream would keep it, and no subscription would get it."),
        ("full", "", "No stream would keep it", "would not store it: maximum messages exceeded"),
        ("small", "", "the trace's own headers are above its max message size"),
        ("tight", "", "would store it", re.compile("It has room for 1,?000.B"), "no consumers that your user can list"),
        ("unwanted", "", "No stream would keep it", "interest retention"),
        ("ids", "one", "would not store it: msgid is duplicate"),
        ("ids", "two", "would store it as kept", "Consumer renamed"),
    ]:
        await trace(page, subject, message_id)
        await says(way, *texts)
    await trace(page, "$JS.API.STREAM.DELETE.ORDERS")
    await says(way, "whether the server itself would answer")
    await trace(page, "orders.*")
    await says(page.get_by_role("alert"), "not a subject without wildcards")

    page = await logged_in(stage, broker, "narrow", "trace")
    await trace(page, "orders.paid.1")
    await says(region(page, "Message path"), "would reject this message from user narrow", 'Permissions Violation for Publish to "orders.paid.1"')
    await trace(page, "orders.new.1")
    await says(region(page, "Message path"), "Its consumers are not known: Permissions Violation")
    for user, text in [
        ("granted", "no grant to write"),
        ("untraced", re.compile("trace itself is not permitted.*to publish to _INBOX.>")),
        ("deaf", re.compile("trace itself is not permitted.*to subscribe to _INBOX.>")),
    ]:
        page = await logged_in(stage, broker, user, "trace")
        await trace(page, "orders.new.1")
        await says(page.locator("main"), text)

    await must_have_nothing(*listeners)
    assert [(await state(*one))["last_seq"] for one in [(client, "ORDERS"), (client, "UNWANTED"), (bank, "COPIES"), (bank, "PAYMENTS")]] == [0] * 4
    # The trace has not used up its id.
    ack = json.loads((await client.request("ids", b"", headers={"Nats-Msg-Id": "two"})).data)
    assert (ack["seq"], ack.get("duplicate")) == (2, None), ack


async def traces_over_links(stage):
    """From a over a route to b, and from there to a leaf node. Another cluster is behind a gateway."""
    routes, gateways, leafs = [stage.address() for _ in "ab"], [stage.address() for _ in "abw"], stage.address()
    users = "system_account: SYS\naccounts { SYS {}, SHOP { jetstream: enabled, users: [{user: admin, password: p}] } }\n"
    known = json.dumps([{"name": "east", "url": f"nats://{gateways[0]}"}, {"name": "west", "url": f"nats://{gateways[2]}"}])
    gateway = 'gateway {{ name: {}, listen: "{}", gateways: {} }}\n'
    east = [
        f'{users}cluster {{ name: east, listen: "{routes[own]}", routes: ["nats://{routes[1 - own]}"] }}\n'
        + gateway.format("east", gateways[own], known) + "jetstream { store_dir: STORE }\n"
        for own in [0, 1]
    ]
    a = await stage.broker("a", east[0] + WEBSOCKET)
    b = await stage.broker("b", east[1] + f'leafnodes {{ listen: "{leafs}" }}')
    west = await stage.broker("w", users + gateway.format("west", gateways[2], known))
    leaf = await stage.broker("shop-7", f"""jetstream {{ store_dir: STORE, domain: edge }}
        leafnodes {{ remotes: [{{ url: "nats://admin:p@{leafs}" }}] }}""")
    admin = {"user": "admin", "password": "p"}
    client, edge = await stage.client(a, **admin), await stage.client(leaf)
    await add_stream(client, "ORDERS", "orders.>", num_replicas=2)
    await add_consumer(client, "ORDERS", "billing")
    await add_stream(edge, "ORDERS", "orders.new.*")
    await add_consumer(edge, "ORDERS", "till")
    listeners = []
    for broker, options in [(b, admin), (west, admin), (leaf, {})]:
        listeners.append(await listener(stage, broker, "orders.>", name=f"worker-{len(listeners)}", **options))
        # Once this subscription is known at a, so is the one before it.
        await listeners[-1][0].subscribe(f"READY.{len(listeners)}", cb=answer)
        await until_answered(client, f"READY.{len(listeners)}")
    # Between clusters, a subscription and a message take different connections. So the trace could
    # reach w before the subscription to its answer does.
    await client.subscribe("_INBOX.*.trace", cb=answer)
    await until_answered(await stage.client(west, **admin), "_INBOX.ready.trace")

    page = await logged_in(stage, a, "admin", "trace?subject=orders.new.7")
    way = region(page, "Message path")
    await page.get_by_role("button", name="Trace").click()
    await says(way, "It would reach 2 streams and 3 subscriptions.", "Consumer billing")
    await says(way.locator("li", has_text="Route to server b"), "worker-0", re.compile("Leaf node link to server shop-7.*Consumer till.*worker-2"))
    await says(way.locator("li", has_text="Gateway to server w"), "cluster west", "worker-1")
    # This console has no pages for what is behind a leaf node link or a gateway.
    await expect(way.get_by_role("link", name=re.compile("till|worker-[12]"))).to_have_count(0)
    await stage.inspect(page, "trace-links")

    leaf.send_signal(signal.SIGSTOP)
    await asyncio.to_thread(os.waitid, os.P_PID, leaf.pid, os.WSTOPPED)
    await trace(page, "orders.new.7")
    await says(way, "There may be more, because 1 server has not answered.", re.compile("shop-7 This server has not answered"))
    leaf.send_signal(signal.SIGCONT)
    await resize(page, "narrow")
    await stage.inspect(page, "trace-silent-narrow")
    await until_answered(client, "READY.3")
    await must_have_nothing(*listeners)
    assert [(await must(one, "STREAM.INFO.ORDERS"))["state"]["last_seq"] for one in [client, edge]] == [0, 0]

    b.kill()
    # If a leads the stream, it misses b some time before it gives up the lead.
    await go(page, "Streams")
    await says(region(page, "Streams").get_by_role("row", name="ORDERS"), "has no leader")
    await go(page, "Trace")
    await trace(page, "orders.paid.7")
    await says(way, re.compile("Stream ORDERS has this subject, but has no leader"))


async def answer(message):
    if message.reply:
        await message.respond(b"")


async def until_answered(client, subject):
    """Links need a while to come up."""
    for _ in range(240):
        with contextlib.suppress(nats.errors.Error):
            return await client.request(subject, b"", timeout=1)
        await asyncio.sleep(0.25)
    raise AssertionError(f"{subject} gets no answer")


async def find(page, **fields):
    for name in ["since", "about", "msg_id", "text"]:
        await region(page, "Find").locator(f"[name={name}]").fill(fields.get(name, ""))
    await page.get_by_role("button", name="Find").click()


async def in_a_stream(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    for name, retention in [("QUEUE", "workqueue"), ("WANTED", "interest")]:
        await add_stream(client, name, f"{name}.*", retention=retention)
        await add_consumer(client, name, "worker")
        for number in range(1, 51):
            if (name, number) == ("QUEUE", 46):
                # The field has whole seconds.
                since = datetime.datetime.now().astimezone().replace(microsecond=0) + datetime.timedelta(seconds=1)
                await asyncio.sleep(1.05)
            body = "x" * 20_000 + SCRIPT if number == 33 else f"job {number}"
            await client.request(f"{name}.{number % 10}", body.encode(), headers={"Nats-Msg-Id": f"id-{number}"})
        for gap in [1, 10, 11, 12, 13]:
            await api(client, f"STREAM.MSG.DELETE.{name}", {"seq": gap})

    page = await logged_in(stage, broker, "admin", "streams")
    part = region(page, "Find")
    found = part.locator("article strong")
    for name in ["WANTED", "QUEUE"]:
        await page.goto(f"{broker.console}#/stream?acc=SHOP&stream={name}")
        await says(region(page, "Stream"), name)
        await find(page, msg_id="id-4")
        await says(part, AT_END, "1 match in 45 messages")
        await expect(found).to_have_text([f"#4 {name}.4"])
    await find(page, since=since.strftime("%Y-%m-%dT%H:%M:%S").removesuffix(":00"))
    await expect(found).to_have_text([f"#{number} QUEUE.{number % 10}" for number in range(46, 51)])
    await find(page, about="QUEUE.2", text="JOB")
    await expect(found).to_have_text([f"#{number} QUEUE.2" for number in [2, 22, 32, 42]])
    await find(page, text="id-")
    await says(part, "Paused after 20 matches", "20 matches in 20 messages, #2 to #25 of #50")
    await part.get_by_role("button", name="Continue").click()
    await says(part, "Paused after 20 matches", "40 matches in 40 messages")
    await expect(found.first).to_have_text("#26 QUEUE.6")
    # The text is beyond the part of the payload that is shown.
    await find(page, text="<script>alert(2)")
    await says(part, AT_END, "1 match in 45")
    await expect(part.locator("mark")).to_have_text("<script>alert(2)")
    await part.get_by_role("button", name="Show in stream").click()
    await expect(region(page, "Messages").locator("article strong").first).to_have_text("#33 QUEUE.3")
    await find(page, text="job 7")
    await expect(found).to_have_text(["#7 QUEUE.7"])
    await says(part, AT_END, "1 match in 45")
    await stage.inspect(page, "find")
    await resize(page, "narrow")
    await stage.inspect(page, "find-narrow")
    await find(page)
    await says(part.get_by_role("alert"), "Enter a time")
    for name in ["QUEUE", "WANTED"]:
        after, worker = await state(client, name), await api(client, f"CONSUMER.INFO.{name}.worker")
        assert (after["messages"], after["consumer_count"], worker["num_pending"], worker["delivered"]["consumer_seq"]) == (45, 1, 45, 0)

    await add_stream(client, "LONG", "long", storage="memory")
    for _ in range(10_299):
        await client.publish("long", b"hay")
    await client.request("long", b"needle")
    await page.goto(f"{broker.console}#/stream?acc=SHOP&stream=LONG")
    await expect(region(page, "Messages").locator("article").first).to_contain_text("hay")
    await stop_at(part, r" in \d{3} messages")
    await find(page, text="needle")
    await says(part, "Stopped before the end")
    read = int(re.search(r"0 matches in (\d+) messages", await part.text_content())[1]) + 10_000
    await part.get_by_role("button", name="Continue").click()
    await says(part, "Paused before the end", f"0 matches in {read:,} messages, #1 to #{read}")
    await part.get_by_role("button", name="Continue").click()
    await says(part, AT_END, "1 match in 10,300 messages", "#10300 long")

    page = await logged_in(stage, broker, "granted", "stream?acc=SHOP&stream=LONG")
    await find(page, text="needle")
    await says(region(page, "Find").get_by_role("alert"), "has no grant to read")


async def formatted_json(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    raw = r'{"b":12345678901234567890,"2":[1.10,1e400,{ },[]],"1":"a, \"{b}\":  \u00e9\\","b":null}'
    await add_stream(client, "S", "s")
    for body in [raw, '{"a":1,}', json.dumps({"long": SCRIPT * 400}), "[" * 2000 + "]" * 2000]:
        await client.request("s", body.encode())
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=S", "narrow")
    payloads = region(page, "Messages").locator(".payload")
    await expect(payloads).to_have_count(4)
    exact, broken, long, deep = await payloads.all_text_contents()
    assert (exact, broken) == (FORMATTED, '{"a":1,}'), (exact, broken)
    assert long.startswith(f'{{\n  "long": "{SCRIPT}') and long.endswith("…"), long[:99]
    assert "".join(deep.split()) == "[" * 2000 + "]" * 2000 and len(deep) < 250_000, len(deep)
    await stage.inspect(page, "json-narrow")
    await page.get_by_role("button", name="Raw").first.click()
    await expect(page.get_by_role("button", name="Formatted")).to_have_count(1)
    assert await payloads.first.text_content() == raw

    for text in ['"b": 1234', "é"]:
        await find(page, text=text)
        await says(region(page, "Find"), AT_END, "1 match in 4")
        await expect(region(page, "Find").locator("mark")).to_have_text(text.replace(" ", ""))

    await go(page, "Messages")
    await follow(page, "s")
    await publish(page, "s", "Publish", raw)
    assert await region(page, "Subscribe").locator(".payload").text_content() == FORMATTED
    await page.get_by_role("link", name="Where did it go?").click()
    await expect(region(page, "Trace").locator("[name=subject]")).to_have_value("s")
