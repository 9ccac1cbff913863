"""Brokers and pages for the console's tests."""

import asyncio
import contextlib
import json
import os
import pathlib
import re
import socket
import subprocess
import sys
import tempfile
import time

import axe_playwright_python
import nats
from playwright.async_api import expect

BROKER, BROWSER, FOLDER = sys.argv[1:4]
AXE = (pathlib.Path(axe_playwright_python.__file__).parent / "axe.min.js").read_text()
# A folder such as src/console/web, whose scripts and styles replace those in the broker.
FILES = os.environ.get("CONSOLE_FILES")
# Builds and other tests may run beside this.
PATIENCE_MS = 60_000
PATIENCE_S = PATIENCE_MS / 1000
expect.set_options(timeout=PATIENCE_MS)
SCREENS = {"wide": (1440, 900), "narrow": (375, 812)}
# It would show, or run, if a client could write into the page. Names of streams allow it too.
HOSTILE = "<img\u202esrc=x&amp;\"'#?%20消息${x}"
SCRIPT = "<img src=x onerror=alert(1)><script>alert(2)</script>"
WEBSOCKET = 'websocket { listen: "127.0.0.1:-1", no_tls: true }'


class Client(nats.NATS):
    """The library would wait for as little as half a second."""

    async def request(self, subject, payload=b"", timeout=PATIENCE_S, **options):
        return await super().request(subject, payload, timeout, **options)

    async def flush(self, timeout=PATIENCE_S):
        await super().flush(timeout)

    def jetstream(self):
        return super().jetstream(timeout=PATIENCE_S)


class Stage(contextlib.AsyncExitStack):
    """Everything that it starts ends with it."""

    def __init__(self, browser):
        super().__init__()
        self.browser = browser
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.faults = []

    def address(self):
        """A socket that is bound and does not listen keeps its port for a server."""
        kept = self.enter_context(socket.socket())
        kept.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        kept.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{kept.getsockname()[1]}"

    def process(self, command, log, folder=None):
        # Python ignores the signal for files that are too large, and so will the broker.
        process = subprocess.Popen(command, stderr=log, cwd=folder, restore_signals=False)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    async def broker(self, name, config):
        file = self.folder / f"{len(list(self.folder.glob('*.conf')))}.conf"
        file.write_text(config.replace("STORE", json.dumps(str(file.with_suffix("")))))
        flags = ["-a", "127.0.0.1", "-p", "-1", "-m", "-1", "-n", name, "--auth_timeout", f"{PATIENCE_S}s"]
        return await self.start([*flags, "-c", file], file.stem)

    async def start(self, flags, name):
        """A broker's `console` is on its monitoring port, and `own_console` is the port of `--console`."""
        log = self.folder / f"{name}.log"
        command = [os.path.abspath(BROKER), *flags, "--shards", "2", "--ports_file_dir", self.folder]
        broker = self.process(command, self.enter_context(log.open("w")), self.folder)
        while broker.poll() is None:
            await asyncio.sleep(0.05)
            for found in self.folder.glob(f"*_{broker.pid}.ports"):
                with contextlib.suppress(json.JSONDecodeError):
                    ports = json.loads(found.read_text())
                    broker.url, broker.log = ports["nats"][0], log
                    broker.console = ports["monitoring"][0] + "/dashboard" if "monitoring" in ports else None
                    broker.own_console = ports["console"][0] if "console" in ports else None
                    return broker
        raise AssertionError(log.read_text())

    async def client(self, broker, **options):
        client = Client()
        await client.connect(broker.url, allow_reconnect=False, connect_timeout=PATIENCE_S, **options)
        self.push_async_callback(client.close)
        return client

    async def page(self, address, screen="wide", scheme="light"):
        width, height = SCREENS[screen]
        context = await self.browser.new_context(viewport={"width": width, "height": height}, color_scheme=scheme, ignore_https_errors=True)
        self.push_async_callback(context.close)
        if FILES:
            await context.route(re.compile(r"/dashboard/.*\.(js|css)$"), serve_file)
        page = await context.new_page()
        page.set_default_timeout(PATIENCE_MS)
        page.on("pageerror", lambda error: self.faults.append(f"error: {error}"))
        page.on("dialog", lambda dialog: self.faults.append(f"a script has run: {dialog.message}"))
        page.on("console", lambda line: "Content Security" in line.text and self.faults.append(line.text))
        page.on("request", lambda request: request.url.startswith(("data:", "http://127.0.0.1:", "https://127.0.0.1:")) or self.faults.append(request.url))
        await page.goto(address)
        return page

    async def inspect(self, page, name):
        """Nothing is cut off, no user's text has become an element, and axe finds nothing."""
        await expect(page.get_by_text("Loading…")).to_have_count(0)
        await page.screenshot(path=f"{FOLDER}/{name}.png", full_page=True)
        if await page.evaluate("document.documentElement.scrollWidth > innerWidth"):
            self.faults.append(f"{name} is wider than the screen")
        if await page.locator("body img, body script").count() or "\u202e" in await page.inner_text("body"):
            self.faults.append(f"{name} has elements or controls of a user")
        await page.evaluate(AXE)
        for found in (await page.evaluate("axe.run(document, {resultTypes: ['violations']})"))["violations"]:
            self.faults.append(f"{name}: {found['help']}: {[node['html'][:120] for node in found['nodes'][:2]]}")


async def serve_file(route):
    path = pathlib.Path(FILES, route.request.url.rpartition("/dashboard/")[2])
    await (route.fulfill(path=path) if path.exists() else route.continue_())


async def until(what, is_so):
    """Waits for a state of a broker, as `expect` does for that of a page."""
    end = time.monotonic() + PATIENCE_S
    while not await is_so():
        assert time.monotonic() < end, f"waited in vain until {what}"
        await asyncio.sleep(0.25)


async def api(client, call, body=None, timeout=PATIENCE_S):
    reply = await client.request(f"$JS.API.{call}", json.dumps(body).encode() if body else b"", timeout)
    return json.loads(reply.data)


async def must(client, call, body=None):
    """A new cluster needs a while before it answers, and may drop a request until then."""
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        with contextlib.suppress(nats.errors.Error):
            answer = await api(client, call, body, PATIENCE_S / 3)
            if "error" not in answer:
                return answer
            assert answer["error"]["code"] == 503 or "peers" in answer["error"]["description"], answer
        await asyncio.sleep(0.25)
    raise AssertionError(f"{call} gets no answer")


async def add_stream(client, name, subject, messages=0, **config):
    await must(client, f"STREAM.CREATE.{name}", {"name": name, "subjects": [subject], **config})
    for number in range(messages):
        await client.request(subject, f"message {number}".encode())


async def add_consumer(client, stream, name, **config):
    config = {"durable_name": name, "ack_policy": "explicit", **config}
    await must(client, f"CONSUMER.CREATE.{stream}.{name}", {"stream_name": stream, "config": config})


async def go(page, title):
    """The page before stays for a moment after the click, and may have the same buttons and fields."""
    link = page.get_by_role("navigation").get_by_role("link", name=title, exact=True)
    await link.click()
    await expect(link).to_have_attribute("aria-current", "page")


async def resize(page, screen):
    width, height = SCREENS[screen]
    await page.set_viewport_size({"width": width, "height": height})
    # A chart follows the new width a frame later.
    await page.wait_for_function("width => innerWidth === width && document.documentElement.scrollWidth <= width", arg=width)


async def stop_at(part, pattern):
    """The page will click on Stop as soon as `part` has this text, so that the work cannot end first."""
    await part.evaluate("""(part, pattern) => new MutationObserver((_, observer) => {
      if (!new RegExp(pattern).test(part.textContent)) return;
      observer.disconnect();
      [...part.querySelectorAll("button")].find(button => button.textContent === "Stop").click();
    }).observe(part, { subtree: true, childList: true, characterData: true })""", pattern)


async def act(page, label, verb=None, fields=None, says=None, within=None, fails=None, warns=None):
    """Opens a dialog, fills it in, and confirms it. With `warns`, it asks again."""
    await (within or page).get_by_role("button", name=label, exact=True).first.click()
    dialog = page.get_by_role("dialog")
    for field, value in (fields or {}).items():
        control = dialog.locator(f"[name={field}]")
        kind = await control.evaluate("control => control.type")
        await {"select-one": control.select_option, "file": control.set_input_files}.get(kind, control.fill)(value)
    if says:
        await expect(dialog).to_contain_text(says)
    await dialog.get_by_role("button", name=verb or label, exact=True).click()
    if warns:
        await expect(dialog.get_by_role("alert")).to_contain_text(warns)
        await dialog.get_by_role("button", name=f"{verb or label} anyway", exact=True).click()
    if fails:
        await expect(dialog.get_by_role("alert")).to_contain_text(fails)
        await page.keyboard.press("Escape")
    # Unlike a count, this names the text of a dialog that stays.
    await expect(dialog).to_have_text([])
