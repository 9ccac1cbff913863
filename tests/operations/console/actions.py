"""Each action, as a user who may do it and as one who may not."""

import asyncio
import base64
import json
import os
import re
import time

import nkeys
from playwright.async_api import expect
from stage import (
    HOSTILE,
    PATIENCE_S,
    SCRIPT,
    WEBSOCKET,
    act,
    add_consumer,
    add_stream,
    api,
    go,
    must,
    until,
)

CONFIG = f"""
{WEBSOCKET}
jetstream {{ store_dir: STORE }}
accounts {{
  SHOP {{ jetstream: enabled, users: [
    {{user: admin, password: p}}
    {{user: reader, password: p, permissions: {{
      publish: ["$SYS.REQ.USER.INFO", "$JS.API.STREAM.INFO.*", "$JS.API.STREAM.NAMES", "$JS.API.STREAM.MSG.GET.*"], subscribe: "_INBOX.>" }} }}
    {{user: mute, password: p, permissions: {{ publish: {{ deny: ">" }} }} }}
  ] }}
  OTHER {{ jetstream: enabled, users: [
    {{user: other, password: p}}
    {{user: unknown, password: p, permissions: {{ publish: "$JS.API.>" }} }}
  ] }}
}}
"""
REFUSED = "Permissions Violation"


async def logged_in(stage, broker, user, place="", screen="wide"):
    page = await stage.page(f"{broker.console}#/{place}", screen)
    await act(page, "Log in", fields={"user": user, "password": "p"})
    return page


async def state(client, stream):
    return (await api(client, f"STREAM.INFO.{stream}")).get("state")


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


async def follow(page, subject):
    await region(page, "Subscribe").locator("[name=subject]").fill(subject)
    await page.get_by_role("button", name="Subscribe").click()
    await expect(region(page, "Subscribe")).to_contain_text("0 messages")


async def publish(page, subject, verb, payload=SCRIPT):
    for field, value in {"subject": subject, "headers": f"Note: {SCRIPT}", "payload": payload}.items():
        await region(page, "Publish").locator(f"[name={field}]").fill(value)
    await region(page, "Publish").get_by_role("button", name=verb).click()


async def on_streams_and_consumers(stage):
    broker = await stage.broker(HOSTILE, CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    page = await stage.page(f"{broker.console}#/streams")
    await act(page, "Log in", fields={"user": "admin", "password": "wrong"}, fails="rejected these credentials")
    await act(page, "Log in", fields={"user": "admin", "password": "p"})
    subject = f"{HOSTILE}.new"
    await act(page, "New stream", "Create", {"name": "a.b"}, fails="A name is needed")
    await act(page, "New stream", "Create", {"name": HOSTILE, "subjects": subject, "retention": "workqueue"})
    await add_stream(client, "DEAD", "dead")

    await go(page, "Messages")
    await follow(page, subject)
    await publish(page, subject, "Publish")
    await expect(region(page, "Subscribe").locator("article")).to_contain_text(SCRIPT)
    await page.get_by_role("button", name="Stop").click()
    await publish(page, subject, "Request", "second")
    await expect(region(page, "Publish")).to_contain_text('"seq": 2')
    await stage.inspect(page, "messages")

    await go(page, "Streams")
    await page.get_by_role("link", name="<img").click()
    await expect(region(page, "Messages").locator("article")).to_contain_text([SCRIPT, "second"])
    await act(page, "Edit", "Save", {"max_msgs": "7"})
    await expect(region(page, "Stream")).to_contain_text("2 of 7")
    await act(page, "New consumer", "Create", {"durable_name": HOSTILE, "metadata": "dead"})
    consumer = region(page, "Consumers").get_by_role("link", name="<img")
    await expect(consumer).to_be_visible()
    await stage.inspect(page, "stream")
    await consumer.click()
    await act(page, "Pause")
    await expect(region(page, "Consumer")).to_contain_text("is paused")
    await act(page, "Resume")
    await act(page, "Edit", "Save", {"max_deliver": "4"})
    info = await api(client, f"CONSUMER.INFO.{HOSTILE}.{HOSTILE}")
    assert (info["config"]["max_deliver"], info.get("paused")) == (4, None), info

    pulled = await client.subscribe("pulled")
    await client.publish(f"$JS.API.CONSUMER.MSG.NEXT.{HOSTILE}.{HOSTILE}", b"1", reply="pulled")
    delivery = await pulled.next_msg(timeout=PATIENCE_S)
    await client.request(delivery.reply, f"+TERM {SCRIPT}".encode())

    async def is_dead():
        return [(await state(client, stream))["messages"] for stream in ["DEAD", HOSTILE]] == [1, 1]

    await until("the letter has replaced its message", is_dead)
    forged = {"Nats-Dead-Letter-Subject": "$JS.API.STREAM.DELETE.DEAD", "Nats-Dead-Letter-Stream": "DEAD"}
    await client.request("dead", b"", headers=forged)
    await go(page, "Dead letters")
    await page.get_by_role("link", name="dead", exact=True).click()
    letters = page.locator("article")
    await expect(letters.first).to_contain_text(f"after 1 delivery: terminated, {SCRIPT}")
    await stage.inspect(page, "letters")
    await act(page, "Republish", within=letters.last, fails="does not store the subject")
    await act(page, "Republish", within=letters.first)
    await expect(letters).to_have_count(1)
    again = (await api(client, f"STREAM.MSG.GET.{HOSTILE}", {"seq": 3}))["message"]
    assert base64.b64decode(again["data"]).decode() == SCRIPT and SCRIPT in base64.b64decode(again["hdrs"]).decode()

    await go(page, "Consumers")
    await page.get_by_role("link", name="<img").first.click()
    await act(page, "Delete", "Delete consumer", says="It has 2 messages left")
    await act(page, "Delete", "Delete message", within=region(page, "Messages"), says="deletes message #2")
    assert (await state(client, HOSTILE))["messages"] == 1
    await expect(region(page, "Stream")).to_contain_text("1 of 7")
    await act(page, "Purge", "Purge stream", warns="deletes 1 of the stream's 1 message")
    assert [(await state(client, HOSTILE))[field] for field in ["messages", "consumer_count"]] == [0, 0]
    await act(page, "Delete", "Delete stream", says="in account SHOP")
    assert await state(client, HOSTILE) is None
    await expect(page.get_by_role("button", name="New stream")).to_be_visible()
    await page.get_by_role("button", name="Log out").click()
    await expect(page.get_by_role("button", name="New stream")).to_have_count(0)


async def on_blocked_keys(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    await add_stream(client, "S", "s.>")
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=S", "narrow")
    await act(page, "New consumer", "Create", {"durable_name": "C", "order_by": "s.>"}, fails="trunkline.order_by")
    await act(page, "New consumer", "Create", {"durable_name": "C", "order_by": "s.*.>"})
    await region(page, "Consumers").get_by_role("link", name="C", exact=True).click()
    await expect(region(page, "Consumer")).to_contain_text(re.compile(r"Order by key\s*s\.\*\.>"))
    await expect(region(page, "Blocked keys")).to_contain_text("No blocked keys")
    await act(page, "Edit", "Save", {"ack_wait": "1h"})

    # The stream's page would begin with the last 20 messages.
    for number, key in enumerate([HOSTILE, "b", "b", *[HOSTILE] * 30], 1):
        await client.request(f"s.{key}.x", f"message {number}".encode())
    pulled = await client.subscribe("pulled")
    await client.publish("$JS.API.CONSUMER.MSG.NEXT.S.C", b"9", reply="pulled")
    for _ in range(2):
        await pulled.next_msg(timeout=PATIENCE_S)
    await expect(region(page, "Consumer")).to_contain_text(re.compile(r"Deferred\s*31"))
    keys = region(page, "Blocked keys")
    shown = HOSTILE.replace("\u202e", "\ufffd")
    for title, cells in [("Key", [f"s.{shown}.>", "s.b.>"]), ("Deliveries", ["1", "1"]), ("Deferred", ["30", "1"])]:
        await expect(keys.locator(f"td[data-title={title}]")).to_have_text(cells)
    await stage.inspect(page, "blocked-keys-narrow")
    await keys.get_by_role("link", name="#2").click()
    await expect(page.locator("article .payload").first).to_have_text("message 2")
    await expect(page.locator("article").first).to_be_in_viewport()

    await api(client, "STREAM.MSG.DELETE.S", {"seq": 1})
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=S&from=1")
    await expect(region(page, "Messages")).to_contain_text("Message #1 is no longer in the stream")


async def on_unusual_streams(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    await add_stream(client, "S", "s.*", max_msgs=2**63 - 1)
    for subject in ["s.first", *["s.gap"] * 200, "s.last"]:
        await client.request(subject, subject.encode())
    await api(client, "STREAM.PURGE.S", {"filter": "s.gap"})
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=S")
    await expect(page.locator("article")).to_contain_text(["s.last"])
    await page.get_by_role("button", name="Earlier").click()
    await expect(page.locator("article").first).to_contain_text("s.first")

    # Another client changes the stream while the dialog is open.
    await page.get_by_role("button", name="Edit").click()
    await api(client, "STREAM.UPDATE.S", {"name": "S", "subjects": ["s.*", "t"], "max_msgs": 2**63 - 1})
    await page.locator("[name=max_bytes]").fill("5000")
    await page.get_by_role("button", name="Save").click()
    await expect(page.get_by_role("dialog")).to_have_count(0)
    config = (await api(client, "STREAM.INFO.S"))["config"]
    assert [config[key] for key in ["subjects", "max_msgs", "max_bytes"]] == [["s.*", "t"], 2**63 - 1, 5000], config

    await add_stream(client, "LATE", "late", 3, first_seq=2**53 + 3)
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=LATE")
    await expect(region(page, "Messages").get_by_role("alert")).to_contain_text("above 2^53")


async def on_limits(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    await add_stream(client, "S", "s", 10)
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=S")
    # A stream reserves its max_bytes, and the disk may have little room.
    await act(page, "Edit", "Save", {"max_bytes": "1MB", "max_age": "1h30m", "max_msgs": "2k"})
    config = (await api(client, "STREAM.INFO.S"))["config"]
    assert [config[key] for key in ["max_bytes", "max_age", "max_msgs"]] == [2**20, 5400 * 10**9, 2000], config
    for field, text in [("max_bytes", "1 gigabyte"), ("max_bytes", "1,5GB"), ("max_msgs", "1.5"), ("max_age", "1M")]:
        await act(page, "Edit", "Save", {field: text}, fails=f'"{text}" is not')
    await act(page, "Edit", "Save", {"max_bytes": "1"}, fails="deletes 10 of the stream's 10 messages")
    await act(page, "Edit", "Save", {"max_age": "100ms"}, fails="deletes 10 of")
    assert (await state(client, "S"))["messages"] == 10

    await page.get_by_role("button", name="Edit").click()
    dialog = page.get_by_role("dialog")
    for limit, lost in [("2", 8), ("4", 6)]:
        await dialog.locator("[name=max_msgs]").fill(limit)
        await dialog.get_by_role("button", name="Save", exact=True).click()
        await expect(dialog.get_by_role("alert")).to_contain_text(f"deletes {lost} of the stream's 10 messages")
    await stage.inspect(page, "lower-limit")
    await dialog.get_by_role("button", name="Save anyway").click()
    await expect(dialog).to_have_count(0)
    assert (await state(client, "S"))["messages"] == 4


async def on_a_list_whose_order_changes(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    for name in "AB":
        await add_stream(client, name, name)
    page = await stage.page(f"{broker.console}#/streams")
    links = page.locator("tbody td:first-child a")
    await expect(links).to_have_text(["A", "B"])
    link = await links.first.element_handle()
    await client.request("B", b"larger")
    await expect(links).to_have_text(["B", "A"])
    assert await link.text_content() == "A", "a link that is being clicked leads to another stream"


async def while_a_server_is_late(stage):
    """The list without its server's part is a mock."""
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    await add_stream(client, "S", "s")
    await add_consumer(client, "S", "C")
    page = await logged_in(stage, broker, "admin", "consumer?acc=SHOP&stream=S&consumer=C")
    await page.get_by_role("button", name="Pause").click()
    await page.route(lambda url: "stream=S" in url, lambda route: route.fulfill(json={"rows": [], "total": 0, "silent": 1}))
    await expect(page.locator("main")).to_contain_text("Update failed: no answer from 1 server")
    await page.get_by_role("dialog").get_by_role("button", name="Pause").click()
    await expect(page.get_by_role("dialog")).to_have_count(0)
    assert (await api(client, "CONSUMER.INFO.S.C"))["paused"]


async def on_a_cluster_that_has_grown(stage):
    routes = [stage.address() for _ in "abc"]
    accounts = "system_account: SYS\naccounts { SYS { users: [{user: sys, password: p}] },"
    config = CONFIG.replace("accounts {", accounts) + f"cluster {{ name: east, routes: {json.dumps([f'nats://{one}' for one in routes])}"
    brokers = [await stage.broker(name, f'{config}, listen: "{route}" }}') for name, route in zip("abc", routes, strict=True)]
    client = await stage.client(brokers[0], user="admin", password="p")
    for number in range(8):
        await add_stream(client, f"S{number}", f"s{number}", messages=1, num_replicas=3)
    await stage.broker("d", f'{config}, listen: "{stage.address()}" }}')
    system = await stage.client(brokers[0], user="sys", password="p")
    while len((await must(system, "META.REBALANCE"))["servers"]) < 4:
        await asyncio.sleep(0.2)

    page = await logged_in(stage, brokers[0], "sys", "topology")
    await page.get_by_role("button", name="Rebalance").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text("The plan has")
    await stage.inspect(page, "rebalance")
    await dialog.get_by_role("button", name="Run the plan").click()

    async def has_ended():
        return any("Rebalancing found no further useful move" in one.log.read_text() for one in brokers)

    await until("the run ends", has_ended)
    await page.get_by_role("button", name="Rebalance").click()
    await expect(dialog).to_contain_text("No further move would help")


async def on_stores(stage):
    broker = await stage.broker("east-1", CONFIG)
    streams = (await stage.client(broker, user="admin", password="p")).jetstream()
    page = await logged_in(stage, broker, "admin", "stores", "narrow")
    await act(page, "New store", "Create", {"bucket": "settings"})
    await act(page, "New store", "Create", {"bucket": "files", "kind": "objects"})
    keys, objects = await streams.key_value("settings"), await streams.object_store("files")
    await objects.put(SCRIPT, b"content")
    await page.get_by_role("link", name="settings").click()
    await act(page, "New key", "Create", {"key": HOSTILE}, fails="A key has")
    await act(page, "New key", "Create", {"key": "a.b", "value": "one"})
    await act(page, "Edit", "Save", {"value": SCRIPT}, within=region(page, "Keys"))
    await expect(region(page, "Keys")).to_contain_text(SCRIPT)
    assert (await keys.get("a.b")).value == SCRIPT.encode()
    await stage.inspect(page, "keys-narrow")
    await keys.put("a.b", b"of another client")
    await act(page, "Delete", "Delete key", within=region(page, "Keys"), fails="Another client has changed")
    await page.get_by_role("button", name="Refresh").click()
    await expect(region(page, "Keys")).to_contain_text("of another client")
    await act(page, "Delete", "Delete key", within=region(page, "Keys"))
    assert (await keys.history("a.b"))[-1].operation == "DEL"
    await go(page, "Stores")
    await page.get_by_role("link", name="files").click()
    await act(page, "Delete", "Delete object", within=region(page, "Objects"), says=SCRIPT)
    assert (await objects.get_info(SCRIPT, show_deleted=True)).deleted
    assert (await streams.stream_info("OBJ_files")).state.messages == 1


async def of_users_who_may_not(stage):
    broker = await stage.broker("east-1", CONFIG)
    client, other = [await stage.client(broker, user=user, password="p") for user in ["admin", "other"]]
    for one in [client, other]:
        await add_stream(one, "S", "s", 1)
    await add_consumer(client, "S", "C")
    await client.request("s", b"", headers={"Nats-Dead-Letter-Subject": "s", "Nats-Dead-Letter-Stream": "S"})
    await (await client.jetstream().create_key_value(bucket="b")).put("k", b"v")
    place = "stream?acc=SHOP&stream=S"

    page = await stage.page(f"{broker.console}#/{place}")
    await expect(page.locator("main")).to_contain_text("Log in to see its messages")
    assert "message 0" not in await page.content()
    page = await logged_in(stage, broker, "reader", place)
    await expect(region(page, "Messages")).to_contain_text("message 0")
    for label, verb in [("Edit", "Save"), ("Republish", "Republish")]:
        await act(page, label, verb, fails=REFUSED)
    for label in ["Purge", "Delete"]:
        await act(page, label, f"{label} stream", warns="deletes 2 of", fails=REFUSED)
    await act(page, "Delete", "Delete message", within=region(page, "Messages"), fails=REFUSED)
    await act(page, "New consumer", "Create", {"durable_name": "D"}, fails=REFUSED)
    # After ten seconds without a client, the stream's trouble has a link to the consumer too.
    await region(page, "Consumers").get_by_role("link", name="C", exact=True).click()
    for label, verb in [("Edit", "Save"), ("Pause", "Pause"), ("Delete", "Delete consumer")]:
        await act(page, label, verb, within=region(page, "Consumer"), fails=REFUSED)
    await go(page, "Streams")
    await act(page, "New stream", "Create", {"name": "T"}, fails=REFUSED)
    await page.get_by_role("link", name="KV_b").click()
    await act(page, "Delete", "Delete key", within=region(page, "Keys"), fails=REFUSED)
    await go(page, "Messages")
    for verb in ["Publish", "Request"]:
        await publish(page, verb, verb)
        await expect(region(page, "Publish").get_by_role("alert")).to_contain_text(re.compile(f"{REFUSED}.*{verb}\""))
    await region(page, "Subscribe").locator("[name=subject]").fill("s")
    await page.get_by_role("button", name="Subscribe").click()
    await expect(region(page, "Subscribe").get_by_role("alert")).to_contain_text(REFUSED)

    page = await logged_in(stage, broker, "mute", place)
    await expect(page.get_by_role("alert")).to_contain_text(REFUSED)
    # The stream of this name in the user's own account is not the one on the page.
    page = await logged_in(stage, broker, "other", place)
    await expect(page.locator("main")).to_contain_text("You are logged in to account OTHER")
    page = await logged_in(stage, broker, "unknown", place)
    await expect(page.get_by_role("alert")).to_contain_text("another account")
    await expect(page.locator("article")).to_have_count(0)
    await act(page, "Delete", "Delete stream", fails="another account")
    assert [(await state(one, "S"))["messages"] for one in [client, other]] == [2, 1]


def key_pair(prefix):
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), prefix))


def token(issuer, subject, kind, **claims):
    def encoded(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    free = {"subs": -1, "data": -1, "payload": -1}
    own = {"operator": {}, "account": {"limits": {**free, "conn": -1}}, "user": free}[kind]
    body = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode(), "iat": 1, "name": f"{kind}-1", **claims}
    parts = [{"typ": "JWT", "alg": "ed25519-nkey"}, {**body, "nats": {"type": kind, "version": 2, **own}}]
    signed = b".".join(encoded(json.dumps(part).encode()) for part in parts)
    return (signed + b"." + encoded(issuer.sign(signed))).decode()


async def with_a_file_of_credentials(stage):
    operator, account, user = map(key_pair, [nkeys.PREFIX_BYTE_OPERATOR, nkeys.PREFIX_BYTE_ACCOUNT, nkeys.PREFIX_BYTE_USER])
    ending = token(operator, account, "account", exp=int(time.time()) + 3 * 86_400 + 3600)
    broker = await stage.broker("east-1", f"""{WEBSOCKET}
        operator: {token(operator, operator, "operator")}
        resolver: MEMORY
        resolver_preload {{ {account.public_key.decode()}: {ending} }}""")
    blocks = [("NATS USER JWT", token(account, user, "user")), ("USER NKEY SEED", user.seed.decode())]
    file = stage.folder / "user.creds"
    # As an editor on Windows saves it.
    file.write_text("\ufeff" + "".join(f"-----BEGIN {title}-----\r\n{text}\r\n------END {title}------\r\n\r\n" for title, text in blocks))
    page = await stage.page(broker.console)
    await act(page, "Log in", fields={"file": str(file)})
    await expect(page.get_by_role("banner")).to_contain_text("in account-1")
    await expect(region(page, "Alerts")).to_contain_text("token of account account-1 expires in 3 days")
