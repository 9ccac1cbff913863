"""The pictures of the topology and of a stream's flow."""

import asyncio
import json
import re
import resource
import socket

from causes import cluster, region, work
from playwright.async_api import expect
from stage import FOLDER, HOSTILE, add_consumer, add_stream, must, resize, until

# Boxes and labels that overlap, or reach out of their picture.
COLLISIONS = """() => {
  const picture = document.querySelector(".picture").getBoundingClientRect();
  const all = [...document.querySelectorAll(".picture :is(.box, .label)")].map(one => [one.textContent, one.getBoundingClientRect()]);
  const meet = (a, b) => a.left < b.right - 1 && b.left < a.right - 1 && a.top < b.bottom - 1 && b.top < a.bottom - 1;
  return all.flatMap(([text, area], index) => [
    ...area.left < picture.left - 1 || area.right > picture.right + 1 ? [text] : [],
    ...all.slice(index + 1).filter(([, other]) => meet(area, other)).map(([other]) => `${text} and ${other}`),
  ]);
}"""
A_RATE = r"[1-9][\d.]*(\sk)?\/s"


def box(page, text):
    return page.locator(".picture .box", has_text=re.compile(text))


def lines(page, tone=None):
    return page.locator(f".picture .line.tone-{tone}" if tone else ".picture .line")


async def inspect_all(stage, page, name):
    """Inspects a picture on each screen and in each scheme, and leaves it wide and light."""
    # The columns are closest just before they go above each other.
    await page.set_viewport_size({"width": 900, "height": 900})
    await page.screenshot(path=f"{FOLDER}/{name}-medium.png", full_page=True)
    stage.faults.extend(f"{name} at 900 pixels: no room for {found}" for found in await page.evaluate(COLLISIONS))
    for screen, scheme in [("narrow", "light"), ("narrow", "dark"), ("wide", "dark"), ("wide", "light")]:
        await page.emulate_media(color_scheme=scheme)
        await resize(page, screen)
        await stage.inspect(page, f"{name}-{screen}-{scheme}")
        stage.faults.extend(f"{name} on a {screen} screen: no room for {found}" for found in await page.evaluate(COLLISIONS))


def keep_publishing(stage, client, subject, burst, size=16):
    async def publish():
        while True:
            for _ in range(burst):
                await client.publish(subject, bytes(size))
            await asyncio.sleep(0.1)

    stage.callback(asyncio.create_task(publish()).cancel)


async def ignore(_):
    pass


async def mock_leaf(stage, address, name, subject=None):
    """A leaf node that logs in, subscribes, and then reads nothing."""
    host, port = address.split(":")
    loop, link = asyncio.get_running_loop(), stage.enter_context(socket.socket())
    link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    link.setblocking(False)
    await loop.sock_connect(link, (host, int(port)))
    await loop.sock_recv(link, 4096)
    login = f"CONNECT {json.dumps({'server_id': name, 'name': name})}\r\n"
    await loop.sock_sendall(link, (login + (f"LS+ {subject}\r\n" if subject else "")).encode())
    return link


async def east(stage, more):
    """Three servers that take leaf nodes, and the addresses for those. `more(name)` adds to a configuration."""
    routes, leafs = [stage.address() for _ in "abc"], [stage.address() for _ in "abc"]
    brokers = [await stage.broker(name, f"""{more(name)}
        cluster {{ name: east, listen: "{route}", routes: {json.dumps([f"nats://{one}" for one in routes])} }}
        leafnodes {{ listen: "{leaf}", max_pending: 4MB, write_deadline: "10m" }}""")
        for name, route, leaf in zip("abc", routes, leafs, strict=True)]
    return brokers, leafs


async def picture_of_the_topology(stage):
    gateways = {name: stage.address() for name in ["a", "b", "c", "west", "north"]}
    known = json.dumps([{"name": name, "url": f"nats://{gateways[at]}"} for name, at in [("east", "a"), ("west", "west"), ("north", "north")]])
    gateway = 'system_account: SYS\naccounts {{ SYS {{}} }}\ngateway {{ name: {}, listen: "{}", gateways: {} }}'
    (a, b, c), leafs = await east(stage, lambda name: gateway.format("east", gateways[name], known))
    west = await stage.broker("w", gateway.format("west", gateways["west"], known))
    remotes = 'leafnodes {{ remotes: {} }}'
    shop = await stage.broker("shop-7", remotes.format(json.dumps([{"url": f"nats://{one}"} for one in [leafs[0], stage.address()]])))
    await stage.broker("depot", remotes.format(json.dumps([{"url": f"nats://{leafs[1]}"}])))
    publisher = await stage.client(a)
    for broker, burst in [(b, 40), (west, 10), (shop, 2)]:
        await (await stage.client(broker)).subscribe(f"to.{burst}", cb=ignore)
        keep_publishing(stage, publisher, f"to.{burst}", burst)

    # Three routes, two gateways and two leaf nodes, however many links each has.
    page = await stage.page(f"{a.console}#/topology")
    await expect(lines(page)).to_have_count(7)
    await expect(lines(page, "down")).to_have_count(1)
    await expect(box(page, "north")).to_contain_text(re.compile(r"down: .*refused.*\(at a, b, c\)"))
    for name in ["west", "shop-7"]:
        await expect(box(page, name)).to_contain_text(re.compile(A_RATE))
    route = page.get_by_role("button", name=re.compile(f"Route between a and b: {A_RATE}"))
    await expect(route).to_be_visible()
    await inspect_all(stage, page, "picture-topology")

    # The keyboard opens the links of a pair, and comes back to where it was.
    await route.press("Enter")
    dialog = page.get_by_role("dialog", name="Route between a and b")
    await expect(dialog.get_by_role("table").last.locator("td:first-child")).to_have_text(["a → b"] * 4)
    await inspect_all(stage, page, "picture-route")
    shared = await stage.page(page.url)
    await expect(shared.get_by_role("dialog")).to_contain_text("b → a")
    await shared.close()
    await page.keyboard.press("Escape")
    await expect(route).to_be_focused()
    await box(page, "west").click()
    await expect(page.get_by_role("dialog")).to_contain_text(re.compile("gateway in.*gateway out|gateway out.*gateway in"))
    await page.get_by_role("button", name="Close").click()
    hostile = await mock_leaf(stage, leafs[1], HOSTILE)
    await box(page, "Leaf node <img").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Links 1")
    await page.keyboard.press("Escape")
    await page.get_by_text("All links as a list").click()
    await expect(region(page, "Links")).to_contain_text("b → depot")
    await page.get_by_text("All links as a list").click()

    c.kill()
    hostile.close()
    await expect(box(page, "Server c")).to_contain_text("down")
    await expect(box(page, "Leaf node <img")).to_contain_text("down: its link has closed")
    await expect(page.get_by_role("button", name=re.compile("Route between [ab] and c: down"))).to_have_count(2)
    await expect(lines(page)).to_have_count(8)
    await inspect_all(stage, page, "picture-server-down")

    await page.goto(f"{shop.console}#/topology")
    await expect(box(page, "Hub in east a")).to_contain_text(re.compile(A_RATE))
    await expect(box(page, "Hub 127.0.0.1")).to_contain_text(re.compile("down: .*refused"))
    await inspect_all(stage, page, "picture-leaf")


async def picture_of_seven_servers(stage):
    brokers, _ = await cluster(stage, [f"nats-{number}" for number in range(7)], "")
    page = await stage.page(f"{brokers[0].console}#/topology")
    await expect(lines(page, "fine")).to_have_count(21)
    brokers[3].kill()
    await expect(lines(page, "down")).to_have_count(6)
    await expect(box(page, "nats-3")).to_contain_text("down")
    await inspect_all(stage, page, "picture-seven")
    await box(page, "nats-1").click()
    await expect(page.get_by_role("dialog").locator("tbody tr")).to_have_count(6)


async def picture_of_servers_that_list_no_links(stage):
    """As in a rolling upgrade. The list without the parts of b and c is a mock."""
    (a, _, _), _ = await cluster(stage, "abc", "")
    page = await stage.page(f"{a.console}#/topology")
    await expect(lines(page, "fine")).to_have_count(3)

    async def only_of_a(route):
        rows = [row for row in (await (await route.fetch()).json())["rows"] if row["server"] == "a"]
        await route.fulfill(json={"rows": rows, "total": len(rows), "silent": 2, "silent_servers": ["b", "c"]})

    await page.route(lambda url: "of=pairs" in url, only_of_a)
    await expect(lines(page, "fine")).to_have_count(2)
    await expect(lines(page, "down")).to_have_count(0)
    await expect(region(page, "Topology")).to_contain_text("No answer from 2 servers (b, c), so some links may be missing.")
    await page.unroute_all(behavior="wait")


async def picture_of_500_leaf_nodes(stage):
    (a, _, _), leafs = await east(stage, lambda _: "")
    for number in range(500):
        await mock_leaf(stage, leafs[number % 5 // 2], f"shop-{number}", {100: "flood", 205: "burst"}.get(number))
    page = await stage.page(f"{a.console}#/topology")
    await expect(box(page, "Group")).to_have_text([re.compile(f"{size} leaf nodes.*{size} up", re.DOTALL) for size in [200, 200, 100]])
    await expect(lines(page)).to_have_count(6)

    client = await stage.client(a)

    async def is_congested():
        await client.publish("burst", bytes(500_000))
        await client.flush()
        pairs = await (await page.request.get(f"{a.console}/list?of=pairs&limit=20")).json()
        return any(pair["name"] == "shop-205" and pair["pending"] > 2 << 20 for pair in pairs["rows"] if "down" not in pair)

    await until("messages wait for a leaf node", is_congested)
    keep_publishing(stage, client, "flood", 1, 200_000)
    await expect(box(page, "shop-205")).to_contain_text(re.compile(r"congested: [\d.]+\sMiB waiting"))
    await expect(box(page, "shop-100")).to_contain_text(re.compile(r"dropping: \d+ messages"))
    await expect(box(page, "198 more leaf nodes")).to_be_visible()
    await inspect_all(stage, page, "picture-500")

    await box(page, "100 leaf nodes").click()
    await expect(page.get_by_role("dialog")).to_contain_text("1 to 20 of 100")
    await page.get_by_role("link", name="c → shop-14", exact=True).click()
    await expect(page.get_by_role("dialog", name="Leaf node shop-14 of c")).to_contain_text("Links 1")
    await page.keyboard.press("Escape")
    await expect(page.get_by_role("dialog")).to_have_count(0)
    await page.keyboard.press("/")
    await page.keyboard.type("SHOP-333")
    await expect(box(page, "Leaf node|Group")).to_have_text([re.compile("shop-333")])
    await expect(region(page, "Topology")).to_contain_text("1 of 500 leaf nodes")


async def picture_of_more_pairs_than_fit(stage):
    """The list is cut off at leaf nodes that are fine."""
    address = stage.address()
    hub = await stage.broker("hub", f'leafnodes {{ listen: "{address}", remotes: [{{ url: "nats://{stage.address()}" }}] }}')
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for number in range(1001):
        await mock_leaf(stage, address, f"shop-{number}")
    page = await stage.page(f"{hub.console}#/topology")
    await expect(region(page, "Topology")).to_contain_text("2 leaf nodes did not fit")
    await expect(box(page, "Hub|Group")).to_have_text([re.compile("down"), re.compile("999 leaf nodes")])


async def picture_of_a_flow(stage):
    (a, b, _), _ = await cluster(stage, "abc", "jetstream { store_dir: STORE }")
    client = await stage.client(b)

    def on(server):
        return {"storage": "memory", "placement": {"tags": [server]}}

    await add_stream(client, "SHOP", "shop", 5, **on("a"))
    await add_stream(client, "DEAD", "dead.>", **on("c"))
    await add_stream(client, "ORDERS", "orders.>", sources=[{"name": "SHOP"}, {"name": "LEGACY"}], **on("b"))
    for name, server, origin in [("BACKUP", "c", {"mirror": {"name": "ORDERS"}}), ("REPORTS", "a", {"sources": [{"name": "ORDERS"}]})]:
        await must(client, f"STREAM.CREATE.{name}", {"name": name, **origin, **on(server)})
    # Its origin only has the same name.
    await must(client, "STREAM.CREATE.FAR", {"name": "FAR", "mirror": {"name": "ORDERS", "external": {"api": "$JS.far.API"}}, **on("a")})
    for number in range(300):
        await client.publish("orders.new" if number % 3 else "orders.paid", b"order")
    await client.request("orders.bad", b"order")
    letters = {"metadata": {"trunkline.dead_letter_subject": "dead.orders"}}
    await add_consumer(client, "ORDERS", "billing", filter_subject="orders.bad", max_deliver=1, **letters)
    await add_consumer(client, "ORDERS", "shipping", filter_subject="orders.paid", **letters)
    await add_consumer(client, "ORDERS", "audit")
    await work(client, "ORDERS", "billing", lambda _: b"-NAK")

    page = await stage.page(f"{a.console}#/stream?acc=%24G&stream=ORDERS")
    keep_publishing(stage, client, "orders.new", 2)
    for text in [
        "Publishers to orders.>", "Sourced from SHOP caught up", "Sourced from LEGACY stream not found", f"Stream ORDERS {A_RATE}",
        "Mirrored by BACKUP", "Sourced by REPORTS", r"Consumer shipping\s*100 behind", r"Consumer billing\s*caught up",
        r"Dead letters dead.orders 1 letter in DEAD\s*of 2 consumers",
    ]:
        await expect(box(page, text)).to_be_visible()
    await expect(box(page, "FAR")).to_have_count(0)
    await expect(lines(page)).to_have_count(10)
    await inspect_all(stage, page, "picture-flow")
    await add_consumer(client, "ORDERS", HOSTILE, metadata={"trunkline.dead_letter_subject": f"dead.{HOSTILE}"})
    await must(client, f"STREAM.CREATE.{HOSTILE}", {"name": HOSTILE, "mirror": {"name": "ORDERS"}, **on("a")})
    await expect(box(page, "<img")).to_have_count(3)
    await stage.inspect(page, "picture-flow-hostile")
    await box(page, "BACKUP").press("Enter")
    await box(page, "Mirrored from ORDERS").click()
    await box(page, "Consumer shipping").click()
    await expect(page.get_by_role("heading", name="Consumer shipping")).to_be_visible()
    await page.goto(f"{a.console}#/stream?acc=%24G&stream=DEAD")
    await expect(box(page, "Dead letters of consumers dead.orders")).to_contain_text("1 letter")


async def picture_of_1000_consumers(stage):
    broker = await stage.broker("a", "jetstream { store_dir: STORE }")
    client = await stage.client(broker)
    await add_stream(client, "JOBS", "jobs", 10, storage="memory", republish={"src": "jobs", "dest": "seen"})
    for number in range(1000):
        start = {"deliver_policy": "by_start_sequence", "opt_start_seq": 1 + number - 994 if number >= 994 else 10}
        await add_consumer(client, "JOBS", f"worker-{number}", metadata={"trunkline.dead_letter_subject": f"dead.{number % 7}"}, **start)
    for number in range(6):
        await must(client, f"STREAM.CREATE.COPY{number}", {"name": f"COPY{number}", "storage": "memory", "mirror": {"name": "JOBS"}})
    await must(client, "STREAM.CREATE.ALL", {"name": "ALL", "storage": "memory", "sources": [{"name": f"COPY{number}"} for number in range(6)]})
    page = await stage.page(f"{broker.console}#/stream?acc=%24G&stream=JOBS")
    await expect(box(page, "994 more consumers")).to_contain_text("994 behind in total")
    await expect(box(page, "^Consumer").locator("b")).to_have_text([f"worker-{number}" for number in range(994, 1000)])
    for text in ["2 more copies", "3 more subjects", "Republished to seen"]:
        await expect(box(page, text)).to_be_visible()
    await inspect_all(stage, page, "picture-1000")
    await box(page, "994 more consumers").press("Enter")
    await expect(region(page, "Consumers").get_by_role("searchbox")).to_be_focused()
    await page.goto(f"{broker.console}#/stream?acc=%24G&stream=ALL")
    await expect(box(page, "2 more sources")).to_be_visible()


async def of_whole_names_and_placeholders(stage):
    broker = await stage.broker("a", "jetstream { store_dir: STORE }")
    client = await stage.client(broker)
    await add_stream(client, "FULLBYTES", "full", 10, max_msgs=10, discard="new")
    await add_stream(client, "B", "long", 10, max_msgs=10)
    await add_consumer(client, "B", "idle" * 60)
    page = await stage.page(f"{broker.console}#/streams", scheme="dark")
    await page.set_viewport_size({"width": 1360, "height": 900})
    await expect(page.locator("tbody td:nth-child(3) :is(.warning, .critical)")).to_have_count(2)
    assert await page.get_by_role("link", name="FULLBYTES").evaluate("link => link.getClientRects().length") == 1
    # axe does not look at placeholders, but it checks the contrast of quiet text.
    colour = await page.get_by_role("searchbox").evaluate("input => getComputedStyle(input, '::placeholder').color")
    await expect(page.locator("h2 .quiet")).to_have_css("color", colour)
    await stage.inspect(page, "whole-names")
