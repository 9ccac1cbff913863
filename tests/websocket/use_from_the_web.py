"""Uses a broker from a browser, with curl, and with generated requests; see scripts/web-check."""

import json
import pathlib
import re
import subprocess
import sys
import tempfile
import time

from playwright.sync_api import sync_playwright

BROKER, BROWSER, EXAMPLES = sys.argv[1:]
ROOT = pathlib.Path(__file__).resolve().parents[2]
SITE = "https://app.example.com"
# Builds and other tests may run beside this.
PATIENCE_SECONDS = 90
CONFIG = f"""
listen: "127.0.0.1:-1"
ports_file_dir: "."
jetstream {{ store_dir: "store" }}
CERTIFICATE: {{ cert_file: "cert.pem", key_file: "key.pem", timeout: 60 }}
websocket {{ listen: "127.0.0.1:-1", tls: $CERTIFICATE, compression: true, http2: true, allowed_origins: "{SITE}" }}
http_gateway {{ listen: "127.0.0.1:-1", tls: $CERTIFICATE, allowed_origins: "{SITE}" }}
"""


def run(folder, *command, text=None):
    return subprocess.run(command, cwd=folder, check=True, input=text, stdout=subprocess.PIPE, text=True, timeout=600).stdout


def wait_for(what, find):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (found := find()):
        assert time.monotonic() < deadline, f"not within {PATIENCE_SECONDS} s: {what}"
        time.sleep(0.1)
    return found


class Broker:
    def __init__(self, folder):
        self.folder = folder
        ports = json.loads(wait_for("the ports file", lambda: "".join(file.read_text() for file in folder.glob("*.ports"))))
        self.websocket, self.gateway = ports["websocket"][0], ports["http_gateway"][0]

    def curl(self, path, *flags):
        """The body, the version of HTTP, and the status."""
        shown = "%{http_version} %{http_code}"
        return run(self.folder, "curl", "-sS", "--noproxy", "*", "--cacert", "cert.pem", "-w", shown, *flags, self.gateway + path)


def use_curl(broker):
    bucket = {"name": "KV_settings", "subjects": ["$KV.settings.>"], "allow_direct": True}
    assert "did_create" in broker.curl("/v1/request/$JS.API.STREAM.CREATE.KV_settings?timeout=1m", "-d", json.dumps(bucket))
    (broker.folder / "large").write_text(large := "0123456789" * 100_000)
    for version in ["1.1", "2"]:
        flag, key = f"--http{version}", "/v1/kv/settings/colour?timeout=1m"
        assert broker.curl("/v1/publish/a", flag, "-d", "hi") == f"{version} 204"
        assert broker.curl(key, flag, "-T", "large").endswith(f"{version} 200")
        assert broker.curl(key, flag) == f"{large}{version} 200"


def use_browser(broker):
    modules = ROOT / "tests/clients/node"
    entry = 'export { wsconnect } from "@nats-io/nats-core";'
    client = run(modules, "node_modules/.bin/esbuild", "--bundle", "--format=esm", text=entry)
    with sync_playwright() as playwright:
        # The page has a public name, and the broker is on this machine.
        flags = ["--ignore-certificate-errors", "--disable-features=LocalNetworkAccessChecks"]
        browser = playwright.chromium.launch(executable_path=BROWSER, args=flags)

        def listen(name, before=None):
            """Opens the example in a section of the manual, and waits until it shows a message."""
            section = (ROOT / "docs/building/connecting.md").read_text().split(f"\n## {name}\n")[1]
            html = re.search(r"```html\n(.*?)```", section, re.S)[1]
            html = html.replace("wss://broker.example.com:8443", broker.websocket)
            html = html.replace("https://broker.example.com:8080", broker.gateway)
            page = browser.new_page()
            page.set_default_timeout(PATIENCE_SECONDS * 1000)
            page.on("console", lambda message: print(f"{name}: {message.text}"))
            page.route(f"{SITE}/*", lambda route: route.fulfill(body=html, content_type="text/html"))
            page.route("https://esm.run/**", lambda route: route.fulfill(body=client, content_type="text/javascript"))
            statuses = []
            tools = page.context.new_cdp_session(page)
            tools.on("Network.webSocketHandshakeResponseReceived", lambda event: statuses.append(event["response"]["status"]))
            tools.send("Network.enable")
            page.goto(SITE)
            if before:
                page.evaluate(before)
                page.reload()
            price = "3.20" * 5000
            wait_for(name, lambda: broker.curl("/v1/publish/prices.tea", "-d", price) and page.locator("li").count())
            assert page.locator("li").first.text_content() == f"prices.tea: {price}"
            return page, statuses[-1:]

        assert listen("WebSocket")[1] == [101]
        # Chromium uses HTTP/2 for a WebSocket if it has such a connection to the port already.
        port = broker.websocket.replace("wss:", "https:")
        assert listen("WebSocket", f'fetch("{port}", {{mode: "no-cors", credentials: "include"}}).catch(() => 0)')[1] == [200]
        page, _ = listen("HTTP gateway")
        put = '{method: "PUT", body: "x", headers: {"If-None-Match": "*", Authorization: "Bearer any"}}'
        assert page.evaluate(f'fetch("{broker.gateway}/v1/kv/settings/new", {put}).then(r => r.headers.get("ETag"))') == '"3"'


def use_generated_requests(broker):
    (broker.folder / "schemathesis.toml").write_text('[parameters]\nbucket = "settings"\n')
    command = [pathlib.Path(sys.executable).with_name("schemathesis"), "run", f"{broker.gateway}/v1/openapi.json"]
    command += ["--url", broker.gateway, "--tls-verify", "cert.pem", "--max-examples", EXAMPLES, "--generation-deterministic"]
    # A subscription has no end. 503 is the documented answer to a request without responders.
    command += ["--exclude-operation-id", "subscribe", "--phases", "examples,coverage,fuzzing", "--suppress-health-check", "all"]
    checks = "status_code_conformance,content_type_conformance,response_headers_conformance,response_schema_conformance"
    command += ["--checks", f"{checks},unsupported_method", "--request-timeout", str(PATIENCE_SECONDS)]
    subprocess.run(command, cwd=broker.folder, check=True)


with tempfile.TemporaryDirectory() as name:
    folder = pathlib.Path(name)
    run(folder, *"openssl req -x509 -newkey ec -nodes -keyout key.pem -out cert.pem -subj /CN=broker".split(),
        "-pkeyopt", "ec_paramgen_curve:P-256", "-addext", "subjectAltName=IP:127.0.0.1")
    (folder / "server.conf").write_text(CONFIG)
    process = subprocess.Popen([pathlib.Path(BROKER).resolve(), "-c", "server.conf", "-l", "log"], cwd=folder)
    try:
        for use in [use_curl, use_browser, use_generated_requests]:
            use(Broker(folder))
        assert process.poll() is None, "the broker has ended"
        print("web-check: curl, the browser and generated requests have no complaint")
    finally:
        process.kill()
        process.wait()
