"""A key's history, uploads and downloads of objects, and the export and import of definitions."""

import asyncio
import base64
import json
import pathlib
import random
import urllib.error
import urllib.parse
import urllib.request
import zlib

from actions import REFUSED, logged_in, region, state
from playwright.async_api import expect
from stage import (
    HOSTILE,
    SCRIPT,
    WEBSOCKET,
    act,
    add_consumer,
    add_stream,
    api,
    must,
    resize,
    stop_at,
)

CONFIG = f"""
{WEBSOCKET}
jetstream {{ store_dir: STORE }}
accounts {{
  SHOP {{ jetstream: enabled, users: [
    {{user: admin, password: p}}
    {{user: reader, password: p, permissions: {{ object_stores {{ files: [read] }}, buckets {{ b: {{ read: "a.>" }} }} }} }}
    {{user: writer, password: p, permissions: {{ object_stores {{ files: [read, write] }} }} }}
  ] }}
  OTHER {{ jetstream: enabled, users: [
    {{user: other, password: p}}
    {{user: looker, password: p, permissions: {{ publish: ["$JS.API.STREAM.LIST", "$JS.API.*.INFO.>"] }} }}
  ] }}
}}
"""
FILES = "stream?acc=SHOP&stream=OBJ_files"
# Five chunks, of which the last is short.
CONTENT = random.Random(1).randbytes(4 * 128 * 1024 + 5)


def file(content, name="file"):
    return {"name": name, "mimeType": "application/octet-stream", "buffer": content}


def row(within, text):
    return within.get_by_role("row").filter(has_text=text)


async def press(within, name):
    await within.get_by_role("button", name=name, exact=True).click()


async def saved(page, action):
    """The name and the content of the file that an action saves."""
    async with page.expect_download() as waiting:
        await action
    download = await waiting.value
    await expect(page.get_by_role("dialog")).to_have_count(0)
    return download.suggested_filename, pathlib.Path(await download.path()).read_bytes()


async def download_fails(page, name, why):
    await press(row(region(page, "Objects"), name), "Download")
    await expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text(why)
    await page.keyboard.press("Escape")
    await expect(page.get_by_role("dialog")).to_have_count(0)


async def put_info(client, name, **info):
    subject = f"$O.files.M.{base64.urlsafe_b64encode(name.encode()).decode()}"
    await client.request(subject, json.dumps({"name": name, "bucket": "files", **info}).encode())


async def of_a_keys_history(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    keys = await client.jetstream().create_key_value(bucket="b", history=4)
    for value in ["forgotten", "one", SCRIPT]:
        await keys.put("a.b", value.encode())
        await keys.put("a.c", b"of another key")
    await keys.delete("a.b")
    await keys.put("a.b", b"\xff\x00")
    for user, screen in [("admin", "wide"), ("reader", "narrow")]:
        page = await logged_in(stage, broker, user, "stream?acc=SHOP&stream=KV_b", screen)
        await region(page, "Keys").get_by_label("Pattern").fill("a.b")
        await page.keyboard.press("Enter")
        await expect(region(page, "Keys").get_by_role("button", name="History")).to_have_count(1)
        await press(region(page, "Keys"), "History")
        dialog = page.get_by_role("dialog")
        for title, cells in [("Revision", ["#8", "#7", "#5", "#3"]), ("Operation", ["PUT", "DEL", "PUT", "PUT"]), ("Value", ["binary: ff 00", "", SCRIPT, "one"])]:
            await expect(dialog.locator(f"td[data-title={title}]")).to_have_text(cells)
        await stage.inspect(page, f"history-{screen}")
        await press(dialog, "Close")
        await expect(dialog).to_have_count(0)


async def of_objects(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    objects, others = [await client.jetstream().create_object_store(name) for name in ["files", "others"]]
    await objects.put("folder/theirs.bin", CONTENT)
    await others.put("far", b"far away")
    for name, link in [("shortcut", {"bucket": "others", "name": "far"}), ("dangling", {"bucket": "files", "name": "gone"}), ("whole", {"bucket": "others"})]:
        await put_info(client, name, options={"link": link})
    page = await logged_in(stage, broker, "admin", FILES)
    # As on a page that is neither on localhost nor behind TLS.
    await page.evaluate("delete Crypto.prototype.subtle")
    listed = region(page, "Objects")
    odd = f"{HOSTILE} a.b/*>~~~???"
    for name, content in [(odd, CONTENT), ("empty", b"")]:
        await act(page, "Upload", fields={"file": file(content), "name": name, "description": SCRIPT})
        stored = await objects.get(name)
        assert (stored.data or b"", stored.info.description) == (content, SCRIPT)
    assert (await saved(page, press(row(listed, "a.b/*>"), "Download")))[1] == CONTENT
    for text, expected in [("theirs", ("theirs.bin", CONTENT)), ("empty", ("empty", b"")), ("shortcut", ("shortcut", b"far away"))]:
        assert await saved(page, press(row(listed, text), "Download")) == expected, text
    await download_fails(page, "dangling", "gone in bucket files, which does not exist")
    await expect(row(listed, "whole").get_by_role("button")).to_have_text(["Delete"])
    await stage.inspect(page, "objects")

    before = (await state(client, "OBJ_files"))["messages"]
    await press(listed, "Upload")
    dialog = page.get_by_role("dialog")
    await dialog.locator("[name=file]").set_input_files(file(b"short"))
    await dialog.locator("[name=name]").fill("folder/theirs.bin")
    await press(dialog, "Upload")
    await expect(dialog.get_by_role("alert")).to_contain_text("This replaces the 512")
    await press(dialog, "Upload anyway")
    await expect(dialog).to_have_count(0)
    assert (await objects.get("folder/theirs.bin")).data == b"short"
    assert (await state(client, "OBJ_files"))["messages"] == before - 4, "the old chunks stay"
    await act(page, "Delete", "Delete object", within=row(listed, "shortcut"), says="the link")
    assert (await others.get("far")).data == b"far away"

    info = await objects.get_info(odd)
    await put_info(client, "forged", nuid=info.nuid, size=info.size, digest=(await objects.get_info("empty")).digest)
    await put_info(client, "cut", nuid=info.nuid, size=info.size + 1)
    await press(listed, "Refresh")
    await download_fails(page, "forged", "does not match")
    await download_fails(page, "cut", "bytes are there")


async def of_uploads_that_fail(stage):
    broker = await stage.broker("east-1", f"{CONFIG}\nmax_payload: 64KB")
    client = await stage.client(broker, user="admin", password="p")
    objects = await client.jetstream().create_object_store("files")
    page = await logged_in(stage, broker, "writer", FILES, "narrow")
    await act(page, "Upload", fields={"file": file(CONTENT, "kept")})
    before = await state(client, "OBJ_files")

    async def is_unchanged():
        after = await state(client, "OBJ_files")
        return after["bytes"] == before["bytes"] and (await objects.get("kept")).data == CONTENT

    large = stage.folder / "large"
    with large.open("wb") as sparse:
        sparse.truncate(2**30)
    await press(page, "Upload")
    dialog = page.get_by_role("dialog")
    await dialog.locator("[name=file]").set_input_files(large)
    await stop_at(dialog, "MiB of 1")
    await press(dialog, "Upload")
    await expect(dialog.get_by_role("alert")).to_have_text("The object is not stored: Stopped.")
    assert await is_unchanged()

    config = (await api(client, "STREAM.INFO.OBJ_files"))["config"]
    await must(client, "STREAM.UPDATE.OBJ_files", {**config, "max_bytes": 2**21})
    await dialog.locator("[name=name]").fill("kept")
    await press(dialog, "Upload")
    await press(dialog, "Upload anyway")
    await expect(dialog.get_by_role("alert")).to_have_text("The object is not stored: maximum bytes exceeded.")
    await stage.inspect(page, "upload-narrow")
    assert await is_unchanged()

    page = await logged_in(stage, broker, "reader", FILES)
    await act(page, "Upload", fields={"file": file(CONTENT)}, fails="The object is not stored")
    assert await saved(page, press(region(page, "Objects"), "Download")) == ("kept", CONTENT)
    assert await is_unchanged()


async def preview(page, content):
    await press(page, "Import")
    dialog = page.get_by_role("dialog")
    await dialog.locator("[name=file]").set_input_files(file(content))
    await press(dialog, "Preview")
    return dialog


async def of_definitions(stage):
    await as_the_server_reads_them(stage)
    await in_an_editor(stage)
    await on_a_lenient_server_below_a_path(stage)
    await exported_and_imported(stage)


async def as_the_server_reads_them(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    await add_stream(client, "FULL", "full", 100)
    await add_stream(client, "TWICE", "twice", consumer_limits={"inactive_threshold": 3600 * 10**9})
    await add_stream(client, "FIXED", "fixed", storage="memory")
    await add_consumer(client, "TWICE", "same")
    await add_consumer(client, "TWICE", "slow", ack_wait=60 * 10**9)
    page = await logged_in(stage, broker, "admin", "streams")
    dialog = await preview(page, b"""[
      {"name": "FULL", "subjects": ["full"], "Max_Msgs": 5},
      {"name": "TWICE", "subjects": ["twice"], "max_msgs": 1, "max_msgs": 7, "max_bytes": 2048, "MAX_BYTES": 1,
       "consumer_limits": {"inactive_threshold": 3600000000000}, "consumers": [
        {"durable_name": "same", "ack_policy": "explicit"},
        {"durable_name": "slow", "ack_policy": "explicit"},
        {"durable_name": "hasty", "ack_policy": "explicit", "ack_wait": 30},
        {"durable_name": "worded", "ack_wait": "30s", "ack_policy": "Explicit"}]},
      {"name": "FIXED", "subjects": ["fixed"]},
      {"name": "QUEUE", "Retention": "WorkQueue", "consumers": [{"durable_name": "orphan"}]},
      {"name": "TYPO", "max_msg": 5, "sources": [{"name": "FULL"}, {"name": "TWICE", "opt_start_seq": -1}]},
      {"name": "YOUNG", "max_age": 3600}
    ]""")
    await expect(row(dialog, "Stream FULL")).to_contain_text("deletes 95 of the stream's 100 messages")
    await expect(dialog.get_by_role("status")).to_have_text("6 failed, 3 different, 1 new, 1 same")
    await expect(dialog).to_contain_text('Line 3 repeats the key "max_msgs"')
    for title, text in [
        ("Stream FULL", "max_msgs: no limit → 5"),
        ("Stream TWICE", "max_msgs: no limit → 7"),
        ("Stream TWICE", 'both as "MAX_BYTES" and as "max_bytes". The server takes 2048.'),
        ("Consumer slow", "ack_wait: 1 min → 30 s"),
        ("Consumer hasty", "ack_wait is 30 ns, because durations are in nanoseconds. For 30 s, write 30000000000."),
        ("Consumer worded", "ack_wait must be a whole number of nanoseconds"),
        ("Consumer worded", 'ack_policy must be "none", "all", "explicit" or "flow_control", not "Explicit".'),
        ("Stream FIXED", "can not change storage type"),
        ("Stream QUEUE", 'Retention must be "limits", "interest" or "workqueue", not "WorkQueue".'),
        ("Consumer orphan", "Its stream cannot be created."),
        ("Stream TYPO", "The server has no setting max_msg. sources[1].opt_start_seq must be a whole number from 0 on, not -1."),
        ("Stream YOUNG", "max_age is 3.6 µs"),
    ]:
        await expect(row(dialog, title)).to_contain_text(text)
    await stage.inspect(page, "import-mistakes")
    await row(dialog, "Consumer hasty").get_by_text("Settings").click()
    await expect(row(dialog, "Consumer hasty")).to_contain_text("max_waiting: 512")
    for title in ["Stream FULL", "Stream TWICE", "Consumer slow"]:
        await row(dialog, title).get_by_role("checkbox").check()
    await press(dialog, "Import")
    await expect(dialog.get_by_role("alert")).to_contain_text("Consumer hasty of TWICE: ack_wait is 30 ns")
    await stage.inspect(page, "import-hints")
    await press(dialog, "Import anyway")
    await expect(dialog.get_by_role("status")).to_have_text("6 failed, 3 updated, 1 created, 1 same")
    assert (await state(client, "FULL"))["messages"] == 5
    twice = (await api(client, "STREAM.INFO.TWICE"))["config"]
    assert (twice["max_msgs"], twice["max_bytes"]) == (7, 2048), twice
    assert (await api(client, "CONSUMER.INFO.TWICE.slow"))["config"]["ack_wait"] == 30 * 10**9


async def in_an_editor(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    await add_stream(client, "FULL", "full", 100)
    config = json.dumps((await api(client, "STREAM.INFO.FULL"))["config"])
    page = await logged_in(stage, broker, "admin", "stream?acc=SHOP&stream=FULL")
    for label, verb, text, why in [
        ("Edit", "Save", config.replace('"max_msgs": -1', '"Max_Msgs": 5'), "deletes 95 of the stream's 100 messages"),
        ("Edit", "Save", config.replace('"old"', '"New"'), 'discard must be "old" or "new", not "New".'),
        ("New consumer", "Create", '{"durable_name": "C", "Ack_Wait": 30}', "ack_wait is 30 ns"),
        ("New consumer", "Create", '{"durable_name": "C", "replay_policy": "fast"}', 'replay_policy must be "instant" or "original"'),
    ]:
        await press(page, label)
        dialog = page.get_by_role("dialog")
        await dialog.get_by_text("All settings").click()
        await dialog.locator("[name=json]").fill(text)
        await press(dialog, verb)
        await expect(dialog.get_by_role("alert")).to_contain_text(why)
        await press(dialog, "Cancel")
        await expect(dialog).to_have_count(0)
    assert (await state(client, "FULL"))["messages"] == 100


def status_of(url, questions):
    packed = base64.urlsafe_b64encode(zlib.compress(questions.encode())).decode().rstrip("=")
    try:
        with urllib.request.urlopen(f"{url}?packed={packed}") as answer:
            return answer.status
    except urllib.error.HTTPError as refusal:
        return refusal.code


async def on_a_lenient_server_below_a_path(stage):
    limits = "strict: false, limits { max_ack_pending: 10, duplicate_window: 10s }"
    broker = await stage.broker("east-1", f'jetstream {{ store_dir: STORE, {limits} }}\nconsole: "127.0.0.1:-1"\nhttp_base_path: /nats')
    page = await stage.page(f"{broker.own_console}#/streams")
    noise = random.Random(1).randbytes(60_000).hex()
    content = json.dumps([
        {"Name": "LOOSE", "max_msg": 5, "Consumers": [{"Durable_Name": "C", "ack_policy": "explicit"}]},
        {"name": "LARGE", "subjects": [f"large.{number}" for number in range(1024)], "metadata": {"noise": noise[:60_000]}},
        {"name": "HUGE", "metadata": {"noise": noise}},
    ]).encode()
    dialog = await preview(page, content)
    await expect(row(dialog, "Stream LOOSE")).to_contain_text("The server has no setting max_msg.")
    await expect(row(dialog, "Stream HUGE")).to_contain_text("too large for the console")
    await press(dialog, "Import")
    await press(dialog, "Import anyway")
    await expect(dialog.get_by_role("status")).to_have_text("1 failed, 3 created")
    await press(dialog, "Close")
    # The defaults that come from the server's limits are no differences.
    dialog = await preview(page, json.dumps(json.loads(content)[0]).encode())
    await expect(dialog.get_by_role("status")).to_have_text("2 same")

    url = urllib.parse.urljoin(broker.own_console, "/nats/dashboard/definitions")
    one = {"kind": "stream", "config": "{}"}
    for questions, status in [(json.dumps([one] * 200), 200), (json.dumps([one] * 201), 400), ("[]".ljust(2**19), 200), ("[]".ljust(2**19 + 1), 400), ("{", 400)]:
        assert await asyncio.to_thread(status_of, url, questions) == status, len(questions)


async def exported_and_imported(stage):
    broker = await stage.broker("east-1", CONFIG)
    shop, other = [await stage.client(broker, user=user, password="p") for user in ["admin", "other"]]
    await add_stream(shop, "ORDERS", "orders.>", max_msgs=2**63 - 1, max_age=365 * 86_400 * 10**9, metadata={"team": "é // a,]"})
    await add_stream(shop, HOSTILE, "odd", storage="memory")
    await must(shop, "STREAM.CREATE.A_MIRROR", {"name": "A_MIRROR", "mirror": {"name": "ORDERS"}})
    await add_consumer(shop, "ORDERS", "worker", filter_subject="orders.*.new", metadata={"trunkline.order_by": "orders.*.>"})
    await must(shop, "CONSUMER.CREATE.ORDERS", {"stream_name": "ORDERS", "config": {"inactive_threshold": 600 * 10**9}})
    page = await logged_in(stage, broker, "admin", "streams")
    name, export = await saved(page, act(page, "Export"))
    streams = {one["config"]["name"]: one for one in json.loads(export)["streams"]}
    assert name == "SHOP-definitions.json" and b"_nats." not in export, export
    assert [one["durable_name"] for one in streams["ORDERS"]["consumers"]] == ["worker"]

    page = await logged_in(stage, broker, "looker", "streams")
    dialog = await preview(page, export)
    await expect(row(dialog, "Stream ORDERS")).to_contain_text(REFUSED)
    await expect(row(dialog, "Consumer worker")).to_contain_text("Its stream cannot be created")

    page = await logged_in(stage, broker, "other", "streams")
    for content, why in [
        (b"", "is empty"),
        (export[:-9], "is not JSON"),
        (export + export, "Put them into an array"),
        (export.decode().replace(HOSTILE[-6:-4], "").replace("\u202e", "").encode("latin-1"), "Save it as UTF-8"),
        (export.replace(b'"consumers"', b'"consumer"'), 'unknown key "consumer"'),
        (b'[{"name": "A"}, {"name": "A"}]', "stream A twice"),
        (b'{"durable_name": "C"}', "without its stream"),
        (b'{"streams": [{"name": "A"}],\n"streams": []}', 'Line 2 repeats the key "streams"'),
        (b'{"name": "A", "Name": "B"}', 'both "name" and "Name"'),
    ]:
        await act(page, "Import", "Preview", {"file": file(content)}, fails=why)
    # As PowerShell saves it, after an edit.
    edited = "// Ours.\r\n" + export.decode().replace("\n  ]\n", ",\n  ]\n").replace("\n", "\r\n")
    dialog = await preview(page, edited.encode("utf-16"))
    await expect(dialog.get_by_role("status")).to_have_text("4 new")
    assert await state(other, "ORDERS") is None
    await press(dialog, "Import")
    await expect(dialog.get_by_role("status")).to_have_text("4 created")
    await expect(dialog.locator("td:first-child")).to_contain_text(["Stream ORDERS", "Consumer worker", "Stream A_MIRROR"])
    await press(dialog, "Close")
    assert json.loads((await saved(page, act(page, "Export")))[1])["streams"] == list(streams.values())
    assert (await api(other, "STREAM.INFO.ORDERS"))["config"]["max_msgs"] == 2**63 - 1
    dialog = await preview(page, export)
    await expect(dialog.get_by_role("status")).to_have_text("4 same")
    await press(dialog, "Close")

    await add_stream(other, "SHORT", "short", 5)
    await add_stream(other, "PLAIN", "plain")
    await add_consumer(other, "PLAIN", "C")
    await must(other, "CONSUMER.PAUSE.ORDERS.worker", {"pause_until": "2200-01-01T00:00:00Z"})
    streams["ORDERS"]["config"]["max_age"] = 3600 * 10**9
    streams["ORDERS"]["consumers"][0]["max_deliver"] = 3
    by_hand = [
        streams["ORDERS"],
        {"name": "SHORT", "subjects": ["short"], "max_msgs": 2},
        {"name": "PLAIN", "subjects": ["plain"], "consumers": [{"durable_name": "C", "ack_policy": "explicit"}]},
        await api(shop, "STREAM.INFO.A_MIRROR"),
        {"name": "OVERLAP", "subjects": ["short"]},
        {"name": "SEALED", "sealed": True},
        {"stream_name": "NONE", "config": {"durable_name": "lost"}},
    ]
    dialog = await preview(page, json.dumps(by_hand).encode("utf-8-sig"))
    await expect(dialog.get_by_role("status")).to_have_text("2 failed, 3 different, 1 new, 3 same")
    await expect(row(dialog, "Stream ORDERS")).to_contain_text("max_age: 365 d → 1 h")
    for text in ["Stream SHORT", "Consumer worker"]:
        await row(dialog, text).get_by_role("checkbox").check()
    await press(dialog, "Import")
    await expect(dialog.get_by_role("alert")).to_contain_text("deletes 3 of the stream's 5 messages")
    assert (await state(other, "SHORT"))["messages"] == 5
    await stage.inspect(page, "import")
    await resize(page, "narrow")
    await stage.inspect(page, "import-narrow")
    await press(dialog, "Import anyway")
    await expect(dialog.get_by_role("status")).to_have_text("2 failed, 1 skipped, 2 updated, 1 created, 3 same")
    await expect(row(dialog, "OVERLAP")).to_contain_text("subjects overlap")
    assert (await state(other, "SHORT"))["messages"] == 2
    worker = await api(other, "CONSUMER.INFO.ORDERS.worker")
    assert (worker["config"]["max_deliver"], worker.get("paused")) == (3, True), worker
    assert (await api(other, "STREAM.INFO.ORDERS"))["config"]["max_age"] == 365 * 86_400 * 10**9


async def of_more_definitions_than_a_page(stage):
    broker = await stage.broker("east-1", CONFIG)
    client = await stage.client(broker, user="admin", password="p")
    names = [f"N{number:03}" for number in range(260)]
    await asyncio.gather(*(add_stream(client, name, name, storage="memory") for name in names))
    await asyncio.gather(*(add_consumer(client, names[-1], name) for name in names))
    page = await logged_in(stage, broker, "admin", "streams")
    _, export = await saved(page, act(page, "Export"))
    streams = json.loads(export)["streams"]
    assert [one["config"]["name"] for one in streams] == names
    assert [one["durable_name"] for one in streams[-1]["consumers"]] == names
    lengths = []
    page.on("request", lambda request: lengths.append(len(request.url)))
    dialog = await preview(page, export)
    await expect(dialog.get_by_role("status")).to_have_text("520 same")
    assert max(lengths) < 8000, "nginx would refuse it"


async def of_an_offline_stream(stage):
    """The list is a mock: the tests of troubles stop real servers."""
    broker = await stage.broker("east-1", CONFIG)
    trouble = {"kind": "stream_offline", "level": "critical", "text": "is offline: its servers are down", "account": "SHOP", "stream": "S", "consumer": ""}
    rows = [{"account": "SHOP", "name": "S", "offline": True, "messages": 0, "trouble": trouble}]
    page = await stage.page(broker.console)
    await page.route(lambda url: "of=streams" in url, lambda route: route.fulfill(json={"rows": rows, "total": 1}))
    await page.goto(f"{broker.console}#/streams")
    await expect(page.locator("tbody td")).to_have_text(["S", "SHOP", trouble["text"], *[""] * 8])
    await page.get_by_role("link", name="S", exact=True).click()
    await expect(region(page, "Stream")).to_contain_text(trouble["text"])
    await stage.inspect(page, "offline-stream")
