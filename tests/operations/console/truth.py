"""Pages show what is true, and dialogs say what they delete. Most tests run on one server and on three."""

import asyncio
import functools
import json
import re
import time

from actions import CONFIG, logged_in, region, state
from playwright.async_api import expect
from stage import PATIENCE_S, act, add_consumer, add_stream, api, go, must, until
from troubles import shows, trouble

DEAD_LETTER_KEY = "trunkline.dead_letter_subject"
OPEN_CONFIG = 'jetstream { store_dir: STORE }\nconsole { listen: "127.0.0.1:-1" }'


class Site:
    """One server, or three on which every stream has three replicas."""

    @classmethod
    async def start(cls, stage, size, config=OPEN_CONFIG, **login):
        site = cls()
        site.stage, site.size = stage, size
        addresses = [stage.address() for _ in range(size)]
        routes = json.dumps([f"nats://{address}" for address in addresses])
        site.brokers = []
        for name, address in zip("abc", addresses, strict=False):
            cluster = f'cluster {{ name: C, listen: "{address}", routes: {routes} }}' if size > 1 else ""
            site.brokers.append(await stage.broker(name, f"{config}\n{cluster}"))
        site.client = await stage.client(site.brokers[0], **login)
        return site

    async def add_stream(self, name, subject, **config):
        await add_stream(self.client, name, subject, num_replicas=self.size, **config)

    async def fill(self, subject, count, payload=b"x"):
        for _ in range(count - 1):
            await self.client.publish(subject, payload)
        await self.client.request(subject, payload)

    async def change_leader(self, stream):
        if self.size == 1:
            return
        old = (await must(self.client, f"STREAM.INFO.{stream}"))["cluster"]["leader"]
        await must(self.client, f"STREAM.LEADER.STEPDOWN.{stream}")

        async def has_moved():
            return (await must(self.client, f"STREAM.INFO.{stream}"))["cluster"].get("leader", old) != old

        await until("another server leads", has_moved)

    async def has(self, stream, count):
        async def is_so():
            return (await state(self.client, stream))["messages"] == count

        await until(f"{stream} has {count} messages", is_so)

    async def page(self, place):
        return await self.stage.page(f"{self.brokers[0].own_console}/dashboard#/{place}")

    async def fail_job(self, subject):
        await self.client.request(subject, subject.encode())
        pulled = await self.client.subscribe(self.client.new_inbox(), max_msgs=1)
        await self.client.publish(f"$JS.API.CONSUMER.MSG.NEXT.JOBS.{subject[-1]}", b"1", reply=pulled.subject)
        await self.client.request((await pulled.next_msg(timeout=PATIENCE_S)).reply, b"+TERM")


def alone_and_replicated(test, **options):
    def on(size, suffix):
        async def run(stage):
            await test(await Site.start(stage, size, **options))

        functools.update_wrapper(run, test).__name__ += suffix
        return run

    return [on(1, "_on_one_server"), on(3, "_with_three_replicas")]


async def of_removals(site):
    await site.add_stream("S", "s.*")
    await site.fill("s.small", 1000, b"x" * 20)
    await site.fill("s.large", 10, b"x" * 100_000)
    await site.change_leader("S")
    page = await site.page("stream?acc=$G&stream=S")
    await act(page, "Edit", "Save", {"max_bytes": "900KB"}, fails="deletes 1,001 of the stream's 1,010 messages")

    # Many more arrive between the question and the answer.
    await page.get_by_role("button", name="Purge", exact=True).click()
    dialog = page.get_by_role("dialog")
    await dialog.locator("[name=filter]").fill("s.large")
    await dialog.get_by_role("button", name="Purge stream").click()
    await expect(dialog.get_by_role("alert")).to_contain_text("deletes 10 of")
    await site.fill("s.large", 100)
    await dialog.get_by_role("button", name="Purge stream anyway").click()
    await expect(dialog.get_by_role("alert")).to_contain_text("deletes 110 of")
    await site.has("S", 1110)
    await dialog.get_by_role("button", name="Purge stream anyway").click()
    await site.has("S", 1000)
    await expect(region(page, "Messages")).not_to_contain_text("s.large")

    await site.add_stream("Q", "q", retention="workqueue", discard="new")
    await site.fill("q", 1000)
    await site.change_leader("Q")
    page = await site.page("stream?acc=$G&stream=Q")
    await act(page, "Edit", "Save", {"max_msgs": "300"})
    await act(page, "Edit", "Save", {"discard": "old"}, warns="deletes 700 of the stream's 1,000 messages. 700 of them are unfinished")
    await site.has("Q", 300)

    await site.add_stream("I", "i.*", retention="interest")
    await add_consumer(site.client, "I", "C", metadata={DEAD_LETTER_KEY: "s.dead"})
    await site.fill("i.a", 30)
    await site.fill("i.b", 25)
    await site.change_leader("I")
    page = await site.page("consumer?acc=$G&stream=I&consumer=C")
    await act(page, "Edit", "Save", {"filter_subjects": "i.a", "max_ack_pending": "", "metadata": ""}, warns="deletes 25 of")
    info = await must(site.client, "CONSUMER.INFO.I.C", {"trunkline": True})
    assert info["config"]["max_ack_pending"] == -1 and "omitted" not in json.dumps(info), info
    await expect(region(page, "Consumer")).to_contain_text(re.compile(r"Dead-letter subject\s*off"))
    await act(page, "Delete", "Delete consumer", warns="deletes 30 of")
    await site.has("I", 0)

    file = site.stage.folder / "streams.json"
    streams = [{"name": "OVERLAPS", "subjects": ["s.small"]}, {"name": "MANY", "num_replicas": 5}, {"name": "FINE"}]
    file.write_text(json.dumps([{"config": config} for config in streams]))
    await go(page, "Streams")
    await page.get_by_role("button", name="Import").click()
    await page.locator("[name=file]").set_input_files(file)
    await page.get_by_role("button", name="Preview").click()
    await expect(page.get_by_role("dialog")).to_contain_text(re.compile("2 failed, 1 new.*overlap", re.DOTALL))
    assert await state(site.client, "FINE") is None


async def of_a_lower_age(site):
    await site.add_stream("KV_b", "$KV.b.>", max_msgs_per_subject=1)
    for key in range(500):
        await site.client.request(f"$KV.b.{key}", b"old")
    old_until = time.monotonic()
    await site.change_leader("KV_b")
    page = await site.page("stream?acc=$G&stream=KV_b")
    # The busy key stays younger than the new limit for this long.
    await asyncio.sleep(20)
    await site.fill("$KV.b.busy", 2000)
    await act(page, "Edit", "Save", {"max_age": f"{int(time.monotonic() - old_until)}s"}, warns="deletes 500 of the stream's 501 messages")
    await site.has("KV_b", 1)


async def of_a_stream_in_another_account(site):
    other = await site.stage.client(site.brokers[0], user="other", password="p")
    await add_stream(other, "S", "s", 1, num_replicas=site.size)
    await site.add_stream("S", "s")
    await site.fill("s", 2)
    await site.change_leader("S")

    page = await logged_in(site.stage, site.brokers[-1], "unknown", "stream?acc=SHOP&stream=S")
    await expect(page.get_by_role("alert").filter(has_text="another account")).to_be_visible()
    await expect(page.locator("article")).to_have_count(0)
    await act(page, "Delete", "Delete stream", fails="another account")
    assert [(await state(client, "S"))["messages"] for client in [site.client, other]] == [2, 1]


async def of_transformed_letters(site):
    await site.add_stream("JOBS", "jobs.*", retention="workqueue")
    await site.add_stream("DEAD", "dead.*", subject_transform={"src": "dead.>", "dest": "kept.>"})
    await add_consumer(site.client, "JOBS", "a", metadata={DEAD_LETTER_KEY: "dead.a"})
    await site.fail_job("jobs.a")
    await site.has("DEAD", 1)
    await site.change_leader("DEAD")

    await act(await site.page("letters?acc=$G&subject=dead.a"), "Republish")
    await site.has("DEAD", 0)
    await site.has("JOBS", 1)


async def of_dead_letters(site):
    await site.add_stream("JOBS", "jobs.*", retention="interest")
    await site.add_stream("DEAD", "dead.*")
    for name in "ab":
        await add_consumer(site.client, "JOBS", name, filter_subject=f"jobs.{name}", metadata={DEAD_LETTER_KEY: f"dead.{name}"})
        await site.fail_job(f"jobs.{name}")
    await site.has("DEAD", 2)
    await site.change_leader("DEAD")

    # A colleague is faster, while the dialog is open.
    stale, page = [await site.page("letters?acc=$G&subject=dead.a") for _ in range(2)]
    await stale.get_by_role("button", name="Republish").click()
    await act(page, "Republish")
    await stale.get_by_role("dialog").get_by_role("button", name="Republish").click()
    await expect(stale.get_by_role("dialog").get_by_role("alert")).to_contain_text("already republished or deleted")
    assert (await state(site.client, "JOBS"))["messages"] == 1

    await page.evaluate("location.hash = '#/letters?acc=$G&subject=dead.b'")
    await expect(page.locator("article .payload")).to_have_text(["jobs.b"])
    await site.fail_job("jobs.b")
    await page.get_by_role("button", name="Newest").click()
    await expect(page.locator("article")).to_have_count(2)

    await must(site.client, "CONSUMER.DELETE.JOBS.b")
    await site.change_leader("JOBS")
    await act(page, "Republish", fails="no consumer wants")
    await site.has("DEAD", 2)

    await page.route(lambda url: "of=letters" in url, lambda route: route.abort())
    await go(page, "Dead letters")
    await expect(page.locator("td[data-title='Dead letters']")).to_have_text(["unknown"])
    await expect(page.locator("main")).not_to_contain_text("subject has letters")


async def of_keys(site):
    await site.add_stream("KV_b", "$KV.b.>", max_msgs_per_subject=1)
    await must(site.client, "STREAM.CREATE.KV_copy", {"name": "KV_copy", "mirror": {"name": "KV_b"}, "num_replicas": site.size})
    value = b"x" * 20_000
    await site.client.request("$KV.b.long.key", value)
    await site.client.request("$KV.b.short", b"1")
    await site.change_leader("KV_b")

    page = await site.page("stream?acc=$G&stream=KV_copy")
    await expect(region(page, "Keys").locator("td[data-title=Key]")).to_have_text(["long.key", "short"])
    await expect(region(page, "Keys").get_by_role("button", name="Delete")).to_have_count(0)

    page = await site.page("stream?acc=$G&stream=KV_b")
    await expect(region(page, "Keys").locator("td[data-title=Key]")).to_have_text(["long.key", "short"])
    await site.stage.inspect(page, "long-value")
    async with page.expect_download() as download:
        await region(page, "Keys").get_by_role("button", name="Download").click()
    assert (await (await download.value).path()).read_bytes() == value

    await must(site.client, "STREAM.PURGE.KV_b", {"filter": "$KV.b.long.key"})
    await expect(region(page, "Keys").locator("td[data-title=Key]")).to_have_text(["short"])
    await expect(region(page, "Messages")).not_to_contain_text("long.key")


async def of_silences_and_searches(site):
    await site.add_stream("JOBS", "jobs")
    await add_consumer(site.client, "JOBS", "C", pause_until="2200-01-01T00:00:00Z")
    page = await site.page("troubles?search=consumer+is+paused")
    await act(page, "Silence", within=trouble(page, "is paused"))
    await site.change_leader("JOBS")
    await shows(page, "Silenced until")

    await must(site.client, "STREAM.DELETE.JOBS")
    await page.evaluate("location.hash = '#/troubles'")
    await shows(page, "No alerts")
    await expect(region(page, "Silences")).to_contain_text("Consumer C of JOBS")
    await site.stage.inspect(page, "silences")
    await region(page, "Silences").get_by_role("button", name="Unsilence").click()
    await expect(region(page, "Silences")).to_have_count(0)

    page = await site.page("history?search=JOBS+deleted")
    await expect(page.locator("tbody tr").first).to_contain_text("Stream deleted")
    page = await site.page("connections?server=nowhere")
    await expect(page.locator("main")).to_contain_text("No connections")
    await page.get_by_role("button", name="Only server nowhere").click()
    await expect(page.get_by_role("table")).to_be_visible()


async def of_a_planned_stop(stage):
    site = await Site.start(stage, 3)
    for number in range(6):
        await add_stream(site.client, f"S{number}", f"s{number}")
    leaders = [(await api(site.client, f"STREAM.INFO.S{number}"))["cluster"]["leader"] for number in range(6)]
    stopped = max("bc", key=leaders.count)
    page = await site.page("")
    site.brokers["abc".index(stopped)].terminate()
    await shows(page, rf"stopped on purpose, with {leaders.count(stopped)} streams? offline", "^1 alert(?!s)")


async def of_a_subscriber_that_does_not_read(site):
    stuck, feeder = [await site.stage.client(site.brokers[-1], name=name) for name in ["stuck", "feeder"]]
    await stuck.subscribe("feed")
    await stuck.flush()
    transport = stuck._transport._io_writer.transport
    transport.pause_reading()
    site.stage.callback(transport.resume_reading)
    for _ in range(50):
        await feeder.publish("feed", b"x" * 20_000)
    page = await site.page("connections?search=stuck")
    await expect(page.locator("td[data-title=Note]")).to_contain_text("in the send queue")


async def of_an_upload_whose_server_ends(site):
    await site.add_stream("OBJ_files", "$O.files.>", allow_rollup_hdrs=True)
    await site.change_leader("OBJ_files")
    file = site.stage.folder / "large"
    file.write_bytes(bytes(256 << 20))
    page = await site.page("stream?acc=$G&stream=OBJ_files")
    await page.get_by_role("button", name="Upload").click()
    dialog = page.get_by_role("dialog")
    await dialog.locator("[name=file]").set_input_files(file)
    await dialog.get_by_role("button", name="Upload").click()

    async def has_begun():
        return (await state(site.client, "OBJ_files"))["messages"] > 0

    await until("the upload has begun", has_begun)
    await site.client.close()
    site.brokers[0].kill()
    await expect(dialog.get_by_role("alert")).to_contain_text("connection to the server was lost", timeout=PATIENCE_S * 1000)


ROWS = [
    [
        *alone_and_replicated(of_removals),
        *alone_and_replicated(of_a_lower_age),
        *alone_and_replicated(of_keys),
        *alone_and_replicated(of_an_upload_whose_server_ends),
    ],
    [
        *alone_and_replicated(of_dead_letters),
        *alone_and_replicated(of_transformed_letters),
        *alone_and_replicated(of_silences_and_searches),
        *alone_and_replicated(of_a_subscriber_that_does_not_read),
        *alone_and_replicated(of_a_stream_in_another_account, config=CONFIG, user="admin", password="p"),
        of_a_planned_stop,
    ],
]
