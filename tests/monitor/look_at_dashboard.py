"""Opens the dashboard of a broker at work in a browser and says what is wrong with it; see scripts/dashboard-check."""

import asyncio
import contextlib
import json
import os
import pathlib
import random
import re
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import urllib.request

import axe_playwright_python
import nats
from playwright.async_api import Browser, Page, async_playwright

BROKER, BROWSER, FOLDER = sys.argv[1:]
SCREENS = [
    ("desk", 1440, 900, "light"),
    ("desk", 1440, 900, "dark"),
    ("wall", 1920, 1080, "dark"),
    ("tablet", 820, 1100, "light"),
    ("phone", 390, 844, "light"),
    ("phone", 390, 844, "dark"),
]
AXE = (pathlib.Path(axe_playwright_python.__file__).parent / "axe.min.js").read_text()
# As long as an nkey.
LONG_USER = "U" + "DXU4RCS" * 7 + "JNZOIQ"
# Some clients here do not answer a PING. On a busy machine, all of this takes many minutes.
CONFIG = """
ping_interval: "1h"
max_pending: 1MB
accounts {
  SHOP { users: [{user: shop, password: s}] }
  PLANT { users: [{user: plant, password: p}, {user: LONG, password: l}] }
  IDLE {}
}
""".replace("LONG", LONG_USER)
# Names and subjects that would be seen if a client could write into the page.
NAMES = ["billing", "<b>bold</b>", "long-" * 200, "<img src=x onerror=alert(1)>", "\u202ereversed", "消息 مرحبا", "<script>alert(2)</script>"]
SUBJECTS = ["orders.eu.new", "orders.eu.paid", "orders.us.new", "orders.*.new", "sensors.>"]
# The client library refuses some of these.
RAW_SUBJECTS = ["<b>x</b>.y", "t" * 1000 + "\u202e.x", "_INBOX.g_y.*"]
NAME = "<i>&\""
# Builds and other tests may run beside this.
PATIENCE_SECONDS = 90
faults = []


def check(holds, what):
    if not holds:
        faults.append(what)


async def wait(page, holds):
    """Waits until an expression is true. Playwright's own way evaluates in the page, whose policy forbids it."""
    for _ in range(PATIENCE_SECONDS * 10):
        if await page.evaluate(holds):
            return
        await page.wait_for_timeout(100)
    check(False, f"not within {PATIENCE_SECONDS} s: {holds}")


async def start(folder, config="", flags=(), name=NAME):
    """A broker with the address of its clients' port and of its monitor."""
    file = pathlib.Path(folder) / "server.conf"
    file.write_text(config)
    flags = ["-a", "127.0.0.1", "-p", "-1", *(["-n", name] if name else []), "--shards", "2", "--ports_file_dir", folder, *flags]
    broker = subprocess.Popen([BROKER, *flags, "-c", file], stderr=subprocess.DEVNULL)
    for _ in range(400):
        await asyncio.sleep(0.05)
        for file in pathlib.Path(folder).glob(f"*_{broker.pid}.ports"):
            ports = json.loads(file.read_text())
            return broker, ports["nats"][0], ports["monitoring"][0]
    broker.kill()
    sys.exit("the broker does not start")


def stop(broker):
    broker.kill()
    broker.wait()


async def be_slow(url, subscribe, subjects):
    """Subscribes, and reads nothing of what comes."""
    host, port = url.removeprefix("nats://").split(":")
    _, writer = await asyncio.open_connection(host, int(port), limit=1024)
    writer.transport.pause_reading()
    writer.write(b'CONNECT {"verbose":false,"user":"plant","pass":"p","name":"slow"}\r\n' + subscribe + b"\r\nPING\r\n")
    await writer.drain()
    publisher = await nats.connect(url, user="plant", password="p")
    for _ in range(200):
        for subject in subjects:
            await publisher.publish(subject, b"x" * 16000)
        await publisher.flush()
    await publisher.close()
    return writer


async def work(url):
    clients = []

    async def take(_):
        pass

    # The first one, so that it is in the list without "Show more".
    clients.append(await nats.connect(url, name="long user", user=LONG_USER, password="l", allow_reconnect=False, error_cb=take))
    for number in range(30):
        user = "shop" if number % 3 else "plant"
        name = f"{number}-{NAMES[number % len(NAMES)]}"
        client = await nats.connect(url, name=name, user=user, password=user[0], allow_reconnect=False, error_cb=take)
        if number % 2:
            await client.subscribe(SUBJECTS[number % len(SUBJECTS)], cb=take)
            await client.subscribe(f"devices.{number}.state", cb=take)
        if number == 1:
            for leaf in range(300):
                await client.subscribe(f"leaves.l{leaf}", cb=take)
        clients.append(client)
    await (await nats.connect(url, name="short", user="shop", password="s")).close()
    _, writer = await asyncio.open_connection(*url.removeprefix("nats://").split(":"))
    writer.write(b'CONNECT {"verbose":false,"user":"shop","pass":"s"}\r\n')
    writer.write("".join(f"SUB {subject} {sid}\r\n" for sid, subject in enumerate(RAW_SUBJECTS)).encode())
    while True:
        for _ in range(random.randint(20, 300)):
            subject = random.choice(["orders.eu.new", "orders.us.new", "orders.eu.paid", "nobody"])
            await random.choice(clients).publish(subject, b"x" * random.randint(5, 900))
        await asyncio.sleep(0.1)


async def opened(context, url, name, allowed=()):
    """The page, which may say nothing in its console and ask nobody else."""
    context.set_default_timeout(PATIENCE_SECONDS * 1000)
    page = await context.new_page()

    def console(message):
        check(any(part in message.text for part in allowed), f"{name}: console: {message.text}")

    page.on("console", console)
    page.on("pageerror", lambda error: check(False, f"{name}: {error}"))
    page.on("request", lambda request: check(request.url.startswith(url), f"{name}: asks for {request.url}"))
    await page.goto(url + "/dashboard")
    return page


async def look(browser, url, name, width, height, scheme):
    motion = "reduce" if scheme == "dark" else "no-preference"
    context = await browser.new_context(
        viewport={"width": width, "height": height}, color_scheme=scheme, has_touch=name.startswith("phone"), reduced_motion=motion
    )
    page = await opened(context, url, name)
    await wait(page, "document.querySelectorAll('.charts path').length == 6")
    for part in ["connections", "subjects", "accounts"]:
        await page.locator(f"#{part}").scroll_into_view_if_needed()
        await page.wait_for_timeout(300)
    await wait(page, "document.querySelectorAll('#connection_rows tr').length > 5")
    await tree(page, name)
    # Rates of accounts need two readings.
    await wait(page, "/^[A-Z]+\\t\\d+\\t[\\d.k\\u00a0]+\\t[1-9]/m.test(document.querySelector('#account_rows').innerText)")
    # All of it at once, so that all of it is on the screen and fed.
    whole = await page.evaluate("document.documentElement.scrollHeight")
    await page.set_viewport_size({"width": width, "height": whole})
    await page.wait_for_timeout(3500)
    await page.screenshot(path=f"{FOLDER}/{name}.png")
    await page.set_viewport_size({"width": width, "height": height})
    check(not await page.evaluate("document.documentElement.scrollWidth > innerWidth"), f"{name}: wider than the screen")
    check(await page.inner_text("h1") == NAME, f"{name}: the server's name is not shown as it is")
    check(await page.title() == f"{NAME} – dashboard", f"{name}: titled {await page.title()}")
    written = "td b, td img, td script, .tree b, .tree img, .tree script"
    check(await page.evaluate(f"document.querySelectorAll('{written}').length") == 0, f"{name}: a client wrote into the page")
    check("\u202e" not in await page.inner_text("body"), f"{name}: a name turns the text around it")
    ground = await page.evaluate("getComputedStyle(document.body).backgroundColor")
    check((ground == "rgb(15, 20, 26)") == (scheme == "dark"), f"{name}: {ground} is not {scheme}")
    moves = await page.evaluate("getComputedStyle(document.querySelector('.bar i')).transitionDuration")
    check((moves == "0s") == (motion == "reduce"), f"{name}: bars move for {moves}")
    check(await page.inner_text("#state") == "live", f"{name}: not live")
    slow = await page.inner_text("#slow_rows")
    for what in ["alarms.boiler", "alarms.>", "watch", "PLANT", "Slow Consumer", "many subjects", "replies.*"]:
        check(what in slow, f"{name}: {what} is not among the slow consumers: {slow}")
    check(not re.search(r"replies\.\d", slow), f"{name}: one of many subjects is named as if it were most: {slow}")
    check(await page.is_hidden("#banner"), f"{name}: a banner without a reason")
    check(await page.is_hidden("#cluster"), f"{name}: a server without a cluster shows one")
    check(await page.is_hidden("#edges"), f"{name}: a server alone shows leaf nodes and gateways")
    check(await page.is_hidden("#replicas"), f"{name}: a server without a cluster shows replicas")
    await as_varz_has_it(page, url, name)
    await accessible(page, name)
    if width >= 1440:
        await uses_its_width(page, name)
    await connections(page, name)
    await keys(page, name)
    if name == "desk-light":
        await page.hover("#messages svg", position={"x": 300, "y": 20})
        await wait(page, "/:\\d\\d.*: .* in, .* out/.test(document.querySelector('#messages .reading').innerText)")
        await past(page, name)
        await chosen_again(page, name)
        await unseen(page, name)
    await context.close()


async def uses_its_width(page, name):
    """All columns are on the screen, and nothing of usual length is cut off."""
    cut = await page.evaluate("""[...document.querySelectorAll('#connection_rows td')]
        .filter(cell => cell.scrollWidth > cell.clientWidth && cell.textContent.length <= 21).map(cell => cell.textContent)""")
    check(not cut, f"{name}: cut off: {cut}")
    wider = "[...document.querySelectorAll('.scroll')].filter(part => part.scrollWidth > part.clientWidth).map(part => part.innerText.slice(0, 40))"
    found = await page.evaluate(wider)
    check(not found, f"{name}: a table is wider than its card: {found}")


async def past(page, name):
    """What charts and rates make of times that are long past, without waiting for an hour; and how figures are written."""
    drawn = await page.evaluate("""async () => {
        const { Chart } = await import('./dashboard/chart.js');
        const scale = () => ({ height: value => value / 100, marks: [] });
        const chart = new Chart(document.createElement('div'), 'test', scale, String);
        for (let now = 1; now <= 3000; now++) chart.add(now - 1, now, [now === 500 ? 100 : 1, null]);
        chart.add(3000, 3200, [50, null]);
        const line = () => chart.picture.querySelector('path').getAttribute('d');
        const recent = line();
        chart.look(3600);
        return [recent, line()];
    }""")
    check(" 2.00" not in drawn[0] and " 2.00" in drawn[1], f"{name}: the last hour does not show a peak of one second: {drawn[1][:200]}")
    check(all("H300.00" in line for line in drawn), f"{name}: a silence is not bridged by its average")
    rates = await page.evaluate("""async () => {
        const { Rates } = await import('./dashboard/figures.js');
        const rates = new Rates('id', 10);
        const read = (now, n) => rates.read(now, [{ id: 1, n }])({ id: 1, n }, one => one.n);
        return [read(0, 0), read(5, 500), read(605, 60500), read(610, 60500)];
    }""")
    check(rates == [None, 100, None, 0], f"{name}: rates are {rates}")
    figures = await page.evaluate("import('./dashboard/figures.js').then(({ count }) => [999, 1000, 99949, 99990, 999600].map(count))")
    check(figures == ["999", "1.00\u00a0k", "99.9\u00a0k", "100\u00a0k", "1.00\u00a0M"], f"{name}: figures are {figures}")
    await page.select_option("#past", "3600")
    await wait(page, "document.querySelectorAll('.charts path').length == 6")


async def as_varz_has_it(page, url, name):
    """Numbers that stand still are those of /varz."""
    varz = json.load(await asyncio.to_thread(urllib.request.urlopen, url + "/varz"))
    for part, number in [("connections_now", varz["connections"]), ("subscriptions_now", varz["subscriptions"]), ("slow_now", varz["slow_consumers"])]:
        await wait(page, f"document.querySelector('#{part}').firstChild.textContent == '{number}'")


async def accessible(page, name):
    await page.evaluate(AXE)
    found = await page.evaluate("axe.run(document, {resultTypes: ['violations']})")
    for one in found["violations"]:
        check(False, f"{name}: {one['impact']}: {one['id']}: {one['help']}: {[node['target'] for node in one['nodes']][:3]}")


async def tree(page, name):
    """Walks through the subjects by keyboard alone, then by pointer."""
    await page.wait_for_selector("#tree [role=treeitem]")
    await page.focus("#tree [tabindex='0']")

    async def press(*pressed):
        for key in pressed:
            await page.keyboard.press(key)
            await page.wait_for_timeout(300)
        return await page.evaluate("document.activeElement.dataset.subject")

    subject = await press("Home")
    while subject != "orders" and subject != (next_one := await press("ArrowDown")):
        subject = next_one
    check(subject == "orders", f"{name}: the tree has no orders, or arrows do not lead there: {subject}")
    await press("ArrowRight")
    await wait(page, "document.querySelector(\"[data-subject='orders']\").getAttribute('aria-expanded') == 'true'")
    check(await press("ArrowRight") in ["orders.eu", "orders.us", "orders.*"], f"{name}: orders does not open")
    await page.locator("[data-subject='orders.eu']").locator("> .row").click()
    await page.locator("[data-subject='orders.eu.paid']").locator("> .row").click()
    await wait(page, "document.querySelector(\"[data-subject='orders.eu.paid']\").innerText.includes('connection')")
    # A level shows its first 200; the others are found by how they begin.
    await page.locator("[data-subject='leaves']").locator("> .row").click()
    await wait(page, "document.querySelector(\"[data-subject='leaves']\").innerText.includes('and 100 more')")
    await page.fill("#subjects_from", "orders.eu")
    await wait(page, "[...document.querySelectorAll('#tree > li')].every(item => item.dataset.subject?.startsWith('orders.eu.'))")
    await page.fill("#subjects_from", "nothing")
    await wait(page, "!document.querySelector('#no_subjects').hidden")
    await page.fill("#subjects_from", "")
    await page.locator("[data-subject='orders']").locator("> .row").wait_for()
    await page.select_option("#subjects_account", "PLANT")
    await wait(page, "!document.querySelector(\"[data-subject='leaves']\")")
    await page.select_option("#subjects_account", "")
    await page.locator("[data-subject='orders']").locator("> .row").click()
    room = await page.evaluate(f"({ROOM})(document.querySelector(\"[data-subject='_INBOX'] > .row > .token\"))")
    check(room >= 0, f"{name}: the underscore of _INBOX is cut off: {room} px are left below it")


# Pixels between the lowest line of an underscore and the edge of the box that cuts off what is below.
ROOM = """token => {
    const style = getComputedStyle(token);
    const pen = document.createElement('canvas').getContext('2d');
    pen.font = `${style.fontSize} ${style.fontFamily}`;
    const { fontBoundingBoxAscent, fontBoundingBoxDescent, actualBoundingBoxDescent } = pen.measureText('_');
    const height = fontBoundingBoxAscent + fontBoundingBoxDescent;
    const line = style.lineHeight === 'normal' ? height : parseFloat(style.lineHeight);
    return (line - height) / 2 + fontBoundingBoxDescent - actualBoundingBoxDescent + parseFloat(style.paddingBottom);
}"""


async def connections(page, name):
    await page.fill("#search", "BILLING")
    await wait(page, "[...document.querySelectorAll('#connection_rows tr')].every(row => row.innerText.includes('billing'))")
    await page.fill("#search", "no such thing")
    await wait(page, "!document.querySelector('#no_connections').hidden")
    await page.fill("#search", "")
    await wait(page, "document.querySelectorAll('#connection_rows tr').length == 25")
    check("of" in await page.inner_text("#connections_shown"), f"{name}: a part of the connections does not say that it is one")
    await page.click("#more_connections")
    await wait(page, "document.querySelectorAll('#connection_rows tr').length > 25")
    # Narrow screens have fewer columns.
    for key in ["rate_out", "cid"] if name.startswith(("phone", "tablet")) else ["msgs_from", "bytes_to", "subs", "rate_in", "cid"]:
        await page.click(f"[data-sort={key}]")
        direction = "ascending" if key == "cid" else "descending"
        await wait(page, f"document.querySelector('[data-sort={key}]').closest('th').getAttribute('aria-sort') == '{direction}'")
        check(await page.evaluate("document.querySelectorAll('[aria-sort]').length") == 1, f"{name}: sorted by several columns")
    ids = "[...document.querySelectorAll('#connection_rows tr')].map(row => Number(row.firstChild.textContent))"
    await wait(page, f"{ids}.every((id, place, all) => !place || all[place - 1] < id)")
    await page.select_option("#sort", "closed")
    await wait(page, "document.querySelector('#connection_rows').innerText.includes('Client Closed')")
    await details(page, name)


async def details(page, name):
    """Of a connection that has ended, and of one at work, which is drawn."""
    shown = "document.querySelector('#details').innerText"
    await page.locator("#slow_rows button").first.click()
    await wait(page, f"{shown}.includes('Slow Consumer') && /alarms.>|replies.[*]/.test({shown})")
    await page.keyboard.press("Escape")
    check(not await page.evaluate("document.querySelector('#details').open"), f"{name}: Escape does not close the details")
    await page.select_option("#sort", "subs")
    await page.fill("#search", "<b>bold</b>")
    await wait(page, "[...document.querySelectorAll('#connection_rows tr')].every(row => row.innerText.includes('bold'))")
    await page.locator("#connection_rows td:nth-child(2)").first.click()
    await wait(page, "document.querySelectorAll('#details path').length == 4")
    await wait(page, f"{shown}.includes('leaves.l7') && {shown}.includes('Round trip')")
    await accessible(page, f"{name}, details")
    await page.screenshot(path=f"{FOLDER}/{name}-details.png")
    await page.click("#details_close")
    await page.fill("#search", "")


async def keys(page, name):
    await page.evaluate("document.activeElement.blur()")
    await page.keyboard.press("p")
    paused = await page.inner_text("main .tiles")
    await page.wait_for_timeout(2500)
    check(await page.inner_text("main .tiles") == paused, f"{name}: P does not pause the page")
    check(await page.inner_text("#state") == "paused", f"{name}: paused, and does not say so")
    await page.keyboard.press("p")
    await wait(page, "document.querySelector('#state').innerText == 'live'")
    before = await page.evaluate("getComputedStyle(document.body).backgroundColor")
    await page.keyboard.press("t")
    after = await page.evaluate("getComputedStyle(document.body).backgroundColor")
    check(after != before, f"{name}: T does not change the theme")
    await page.keyboard.press("s")
    check(await page.evaluate("document.activeElement.id") == "sort", f"{name}: S does not lead to the order")
    await page.evaluate("document.activeElement.blur()")
    await page.keyboard.press("/")
    check(await page.evaluate("document.activeElement.id") == "search", f"{name}: / does not lead to the search")
    check(await page.input_value("#search") == "", f"{name}: / is in the search")
    await page.keyboard.press("Tab")
    outline = await page.evaluate("getComputedStyle(document.activeElement).outlineStyle")
    check(outline != "none", f"{name}: where the keyboard is cannot be seen")


async def chosen_again(page, name):
    """What was chosen outlives the page."""
    await page.uncheck("#keys")
    await page.evaluate("document.activeElement.blur()")
    await page.keyboard.press("p")
    check(await page.get_attribute("#pause", "aria-pressed") == "false", f"{name}: P acts though it must not")
    ground = await page.evaluate("getComputedStyle(document.body).backgroundColor")
    await page.reload()
    await wait(page, "document.querySelector('#state').innerText == 'live'")
    check(await page.evaluate("getComputedStyle(document.body).backgroundColor") == ground, f"{name}: the theme is forgotten")
    check(not await page.is_checked("#keys"), f"{name}: that keyboard shortcuts are off is forgotten")
    check(await page.input_value("#past") == "3600", f"{name}: how much the charts show is forgotten")


async def unseen(page, name):
    """A page that nobody sees asks for nothing."""
    asked = []
    pretend = "hidden => { Object.defineProperty(document, 'hidden', { value: hidden, configurable: true }); document.dispatchEvent(new Event('visibilitychange')); }"
    await page.evaluate(pretend, True)
    await page.wait_for_timeout(500)
    page.on("request", lambda request: asked.append(request.url))
    heard = await page.inner_text("#heard")
    await page.wait_for_timeout(6000)
    check(not asked, f"{name}: hidden, and asks for {asked}")
    check(await page.inner_text("#heard") == heard, f"{name}: hidden, and listens")
    await page.evaluate(pretend, False)
    await wait(page, f"document.querySelector('#heard').innerText != '{heard}'")


async def look_at_the_end(browser, url, broker, folder):
    """Lame duck mode, a server that is gone, and another one in its place."""
    refused = ["ERR_CONNECTION_REFUSED", "ERR_INCOMPLETE_CHUNKED", "ERR_CONNECTION_RESET", "ERR_EMPTY_RESPONSE"]
    page = await opened(await browser.new_context(viewport={"width": 1280, "height": 700}), url, "end", refused)
    await wait(page, "document.querySelector('#state').innerText == 'live'")
    broker.send_signal(signal.SIGUSR2)
    await wait(page, "!document.querySelector('#banner').hidden")
    check("Lame duck" in await page.inner_text("#banner"), "the banner does not say why")
    check("lame duck" in await page.title(), "the title does not tell of lame duck mode")
    await accessible(page, "lame duck")
    await page.screenshot(path=f"{FOLDER}/lame-duck.png")
    stop(broker)
    await wait(page, "document.querySelector('#state').innerText == 'no connection'")
    check("The figures are from" in await page.inner_text("#banner"), "that the picture is old is not told")
    await accessible(page, "lost")
    await page.screenshot(path=f"{FOLDER}/lost.png")
    tries = []
    page.on("request", lambda request: tries.append(request.url) if request.url.endswith("/events") else None)
    await page.wait_for_timeout(7000)
    check(1 <= len(tries) <= 5, f"in 7 s it tries {len(tries)} times")
    again, _, _ = await start(folder, CONFIG, ["-m", url.rsplit(":", 1)[1]], name="heir")
    try:
        await wait(page, "document.querySelector('#state').innerText == 'live'")
        check(await page.inner_text("h1") == "heir", "the name of the server before is still shown")
        check(await page.title() == "heir – dashboard", f"after a restart the title is {await page.title()}")
        check(await page.is_hidden("#banner"), "the banner stays")
        await page.locator("#connections").scroll_into_view_if_needed()
        await wait(page, "document.querySelector('#no_connections').innerText == 'No connections.'")
        await page.screenshot(path=f"{FOLDER}/nobody.png", full_page=True)
    finally:
        stop(again)


async def look_at_others(browser):
    """Below a base path, over HTTPS: a server that says nothing for a while, and one that has too many watchers."""
    with tempfile.TemporaryDirectory() as folder:
        made = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=localhost"]
        files = ["-keyout", f"{folder}/key.pem", "-out", f"{folder}/certificate.pem"]
        subprocess.run([*made, *files], check=True, capture_output=True)
        tls = f'tls {{ cert_file: "{folder}/certificate.pem", key_file: "{folder}/key.pem" }}'
        broker, _, url = await start(folder, tls, ["-ms", "-1", "--http_base_path", "/ops/nats"], name="")
        url = url.rstrip("/").removesuffix("/ops/nats") + "/ops/nats"
        try:
            context = await browser.new_context(ignore_https_errors=True)
            page = await opened(context, url, "base path", ["503", "ERR_"])
            await wait(page, "document.querySelector('#state').innerText == 'live'")
            heading = await page.inner_text("h1")
            check(re.fullmatch(r"Server N\w{7}…", heading), f"a server without a name is headed {heading}")
            await page.locator("#subjects").scroll_into_view_if_needed()
            await wait(page, "document.querySelector('#no_subjects').innerText == 'No subscriptions.'")
            await page.screenshot(path=f"{FOLDER}/base-path.png", full_page=True)
            broker.send_signal(signal.SIGSTOP)
            await wait(page, "document.querySelector('#state').innerText == 'no connection'")
            broker.send_signal(signal.SIGCONT)
            await wait(page, "document.querySelector('#state').innerText == 'live'")
            others = [await fill_up(url) for _ in range(31)]
            late = await opened(context, url, "too many", ["503"])
            await wait(late, "document.querySelector('#state').innerText == 'not live'")
            check("32 browsers already show" in await late.inner_text("#banner"), "the banner does not tell of other watchers")
            await late.screenshot(path=f"{FOLDER}/too-many.png")
            for other in others:
                other.close()
            await wait(late, "document.querySelector('#state').innerText == 'live'")
            await context.close()
        finally:
            stop(broker)


async def pose_as_server(port, name, version):
    """A server with one link, which subscribes to `stuck` and reads nothing."""
    _, writer = await asyncio.open_connection("127.0.0.1", port, limit=1024)
    writer.transport.pause_reading()
    server_id = f"POSING{random.getrandbits(64)}"
    connect = {"name": server_id, "cluster": "C", "verbose": False}
    info = {"server_id": server_id, "server_name": name, "version": version, "cluster": "C", "proto": 2, "host": "127.0.0.1", "port": 1}
    writer.write(f"CONNECT {json.dumps(connect)}\r\nINFO {json.dumps(info)}\r\nRS+ $G stuck\r\n".encode())
    return writer


async def look_at_a_cluster(browser):
    """A server alone, then with a real one and with some that have hostile names and do not read."""
    config = 'cluster { name: C, listen: "127.0.0.1:-1", routes: ["nats://127.0.0.1:%d"], max_pending: 1MB, write_deadline: "1h", ping_max: 1000 }'
    rows = "[...document.querySelectorAll('#cluster_rows tr')].map(row => [...row.cells].map(cell => cell.textContent))"
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as brokers:
        broker, clients, url = await start(folder, config % 1, ["-m", "-1"])
        brokers.callback(stop, broker)
        port = int(json.loads(next(pathlib.Path(folder).glob("*.ports")).read_text())["cluster"][0].rsplit(":", 1)[1])
        context = await browser.new_context(viewport={"width": 1440, "height": 900})
        page = await opened(context, url, "cluster")
        await page.locator("#cluster").scroll_into_view_if_needed()
        await wait(page, "!document.querySelector('#no_servers').hidden")
        await wait(page, "document.querySelector('#cluster_lacks').innerText == 'No server answers at 127.0.0.1:1.'")
        other, other_clients, _ = await start(folder, config % port, ["-m", "-1"], name="east")
        brokers.callback(stop, other)
        posing = [await pose_as_server(port, name, "<b>2</b>\u202e") for name in ["<img/src=x/onerror=alert(1)>", "long-" * 40, "\u202ereversed"]]
        publisher, subscriber = [await nats.connect(one, allow_reconnect=False) for one in [clients, other_clients]]
        await subscriber.subscribe("orders")

        async def publish():
            while True:
                await publisher.publish("orders", b"x" * 100)
                await publisher.publish("stuck", b"x" * 200_000)
                await asyncio.sleep(0.1)

        busy = asyncio.create_task(publish())
        # Four links, a round trip, messages out, and none dropped.
        await wait(page, f"{rows}.some(row => row[0] == 'east' && row[3] == '4' && /s$/.test(row[4]) && parseInt(row[7]) > 0 && row[10] == '0')")
        await wait(page, f"{rows}.filter(row => /[KM]iB/.test(row[5]) && parseInt(row[10]) > 0).length == 3")
        text = await page.inner_text("#cluster")
        check("<img/src=x" in text and "<b>2</b>" in text, f"cluster: names are not shown as they are: {text}")
        check("\u202e" not in text, "cluster: a name turns the text around it")
        check(await page.locator("#cluster b, #cluster img").count() == 0, "cluster: a server wrote into the page")
        await uses_its_width(page, "cluster")
        for name, width, scheme in [("cluster-desk", 1440, "light"), ("cluster-phone", 390, "dark")]:
            await page.set_viewport_size({"width": width, "height": 900})
            await page.emulate_media(color_scheme=scheme)
            await page.locator("#cluster").scroll_into_view_if_needed()
            check(not await page.evaluate("document.documentElement.scrollWidth > innerWidth"), f"{name}: wider than the screen")
            await accessible(page, name)
            await page.screenshot(path=f"{FOLDER}/{name}.png")
        busy.cancel()
        for client in [publisher, subscriber]:
            await client.close()
        stop(other)
        await wait(page, f"{rows}.length == 3")
        for writer in posing:
            writer.close()
        await context.close()


async def look_at_edges(browser: Browser) -> None:
    """A hub with a leaf node that has a hostile name, and with a gateway that is down."""
    config = 'accounts { SYS {} }\nsystem_account: SYS\nleafnodes { listen: "127.0.0.1:-1" }\ngateway { name: C, listen: "127.0.0.1:-1", gateways: [{name: west, url: "nats://127.0.0.1:%d"}] }'
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        nobody = stack.enter_context(socket.socket())
        nobody.bind(("127.0.0.1", 0))
        broker, _, url = await start(folder, config % nobody.getsockname()[1], ["-m", "-1"])
        stack.callback(stop, broker)
        port = int(json.loads(next(pathlib.Path(folder).glob("*.ports")).read_text())["leafnodes"][0].rsplit(":", 1)[1])
        context = await browser.new_context(viewport={"width": 1440, "height": 900})
        page = await opened(context, url, "edges")
        await page.locator("#edges").scroll_into_view_if_needed()
        await wait(page, "!document.querySelector('#no_edges').hidden")
        await wait(page, "/gateway west.*refused/.test(document.querySelector('#down_rows').textContent)")
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        connect = {"server_id": "POSING", "name": "<img/src=x/onerror=alert(1)>\u202e", "cluster": "<b>shops</b>", "version": "<b>2</b>"}
        writer.write(f"CONNECT {json.dumps(connect)}\r\n".encode())
        await wait(page, "document.querySelector('#edge_rows').textContent.includes('<img/src=x')")
        check("\u202e" not in await page.inner_text("#edges"), "edges: a name turns the text around it")
        check(await page.locator("#edges b, #edges img").count() == 0, "edges: a server wrote into the page")
        for name, width, scheme in [("edges-desk", 1440, "light"), ("edges-phone", 390, "dark")]:
            await page.set_viewport_size({"width": width, "height": 900})
            await page.emulate_media(color_scheme=scheme)
            await page.locator("#edges").scroll_into_view_if_needed()
            check(not await page.evaluate("document.documentElement.scrollWidth > innerWidth"), f"{name}: wider than the screen")
            await accessible(page, name)
            await page.screenshot(path=f"{FOLDER}/{name}.png")
        writer.close()
        await context.close()


async def look_at_replicas(browser: Browser) -> None:
    """Three servers with a replicated stream, which lose one server and then their majority."""
    rows = "[...document.querySelectorAll('#replica_rows tr')].map(row => [...row.cells].map(cell => cell.textContent))"
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as brokers:
        servers = {}
        # A socket that is bound and does not listen keeps its port for the server.
        sockets = [brokers.enter_context(socket.socket()) for _ in range(3)]
        for one in sockets:
            one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            one.bind(("127.0.0.1", 0))
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
        routes = json.dumps([f"nats://{address}" for address in addresses])
        for name, address in zip("abc", addresses, strict=True):
            config = f'cluster {{ name: C, listen: "{address}", routes: {routes} }}'
            servers[name] = await start(folder, config, ["-m", "-1", "-js", "-sd", f"{folder}/{name}"], name=name)
            brokers.callback(stop, servers[name][0])
        context = await browser.new_context(viewport={"width": 1440, "height": 900})

        async def replicas_of(name: str) -> Page:
            page = await opened(context, servers[name][2], "replicas")
            await page.locator("#replicas").scroll_into_view_if_needed()
            await wait(page, "document.querySelector('#catalog_state').innerText.endsWith('leads the catalog of 3 servers.')")
            return page

        page = await replicas_of("a")
        check(await page.is_visible("#no_replicas"), "replicas: no word about a server without streams")
        client = await nats.connect(servers["a"][1], allow_reconnect=False)
        for _ in range(PATIENCE_SECONDS):
            with contextlib.suppress(nats.errors.Error):
                await client.jetstream().add_stream(name="<S", subjects=["s"], num_replicas=3)
                break
            await asyncio.sleep(1)
        leader = (await client.jetstream().stream_info("<S")).cluster.leader
        await client.close()
        await page.close()
        page = await replicas_of(leader)
        await wait(page, f"{rows}.join() == '<S,$G,3,{leader},0,,current'")
        first, second = (name for name in servers if name != leader)
        stop(servers[first][0])
        await wait(page, f"{rows}[0][5] == '{first}' && document.querySelector('#catalog_lacks').innerText == 'Servers that are down: {first}.'")
        stop(servers[second][0])
        await wait(page, f"{rows}[0][3] == 'none' && document.querySelector('#catalog_lacks').innerText.startsWith('The catalog has no leader.')")
        for name, width in [("replicas-desk", 1440), ("replicas-phone", 390)]:
            await page.set_viewport_size({"width": width, "height": 900})
            await page.locator("#replicas").scroll_into_view_if_needed()
            check(not await page.evaluate("document.documentElement.scrollWidth > innerWidth"), f"{name}: wider than the screen")
            await accessible(page, name)
            await page.screenshot(path=f"{FOLDER}/{name}.png")
        await context.close()


async def fill_up(url):
    """Somebody else who watches."""
    place, path = url.removeprefix("https://").split("/", 1)
    host, port = place.split(":")
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(host, int(port), ssl=context)
    writer.write(f"GET /{path}/dashboard/events HTTP/1.1\r\nHost: m\r\n\r\n".encode())
    check(b" 200 " in await reader.readline(), "somebody may not watch though there is room")
    return writer


async def main():
    with tempfile.TemporaryDirectory() as folder:
        broker, clients, monitor = await start(folder, CONFIG, ["-m", "-1"])
        try:
            slow = [
                await be_slow(clients, b"SUB alarms.> watch 7", ["alarms.boiler"] * 16),
                await be_slow(clients, b"SUB replies.* 8", [f"replies.{number}" for number in range(16)]),
            ]
            busy = asyncio.create_task(work(clients))
            async with async_playwright() as playwright:
                browser = await playwright.chromium.launch(executable_path=BROWSER, args=["--no-sandbox"])
                # Each page draws all the time: more of them than cores would only wait for each other.
                cores = asyncio.Semaphore(os.cpu_count() or 1)

                async def in_turn(screen, width, height, scheme):
                    async with cores:
                        await look(browser, monitor, f"{screen}-{scheme}", width, height, scheme)

                screens = [in_turn(*screen) for screen in SCREENS]
                await asyncio.gather(*screens, look_at_others(browser), look_at_a_cluster(browser), look_at_edges(browser), look_at_replicas(browser))
                check(not busy.done(), "the clients have failed")
                busy.cancel()
                await look_at_the_end(browser, monitor, broker, folder)
                await browser.close()
            for writer in slow:
                writer.close()
        finally:
            stop(broker)
    print("\n".join(faults) or f"nothing to complain about; screenshots are in {FOLDER}")
    return 1 if faults else 0


sys.exit(asyncio.run(main()))
