// MQTT.js over TCP and WebSocket against a server binary, with the NATS client on the other side.
//
// Usage: node mqtt.js SERVER_BINARY [server flags...]
//
// Each behaviour gets a server of its own. The output is that of suite.js.

import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import mqtt from "mqtt";
import { check, checkEqual, collect, eventually, numbers, runAll } from "./bench.js";

const SETTINGS = `
  jetstream { store_dir: store }
  mqtt { host: 127.0.0.1, port: -1 }
  websocket { host: 127.0.0.1, port: -1, no_tls: true }
`;

/** A server, and its address for devices. */
async function start(bench, scheme) {
  const folder = mkdtempSync(join(tmpdir(), "trunkline-clients-"));
  writeFileSync(join(folder, "conf"), SETTINGS);
  const server = await bench
    .server({ flags: ["-c", join(folder, "conf")] })
    .finally(() => rmSync(folder, { recursive: true }));
  const announced = () => readFileSync(server.logPath, "utf8").match(`clients on (${scheme}://127.0.0.1:\\d+)`);
  await eventually(announced, `the address for ${scheme} is in the log`);
  return { server, url: announced()[1] + (scheme === "ws" ? "/mqtt" : "") };
}

/** A client that collects what it gets. */
async function connect(bench, url, options) {
  const client = mqtt.connect(url, { reconnectPeriod: 0, ...options });
  bench.connections.push({ close: () => client.endAsync(true) });
  const packets = [];
  client.on("message", (_topic, _payload, packet) => packets.push(packet));
  const connack = await new Promise((resolve, reject) => client.once("connect", resolve).on("error", reject));
  async function got(count) {
    await eventually(() => packets.length >= count, () => `${count} messages; ${packets.length} so far`);
    return packets.map(({ topic, payload, qos, retain }) => `${topic} ${payload} ${qos}${retain ? " retained" : ""}`);
  }
  return { client, connack, packets, got };
}

async function with_nats(bench, scheme, protocolVersion) {
  const { server, url } = await start(bench, scheme);
  const device = await connect(bench, url, { protocolVersion });
  const nats = await bench.connect(server);
  const heard = collect(nats, "up.>");
  await nats.flush();
  await device.client.subscribeAsync("+/lamp", { qos: 2 });
  for (const qos of [0, 1, 2]) {
    await device.client.publishAsync("up/lamp", `at${qos}`, { qos });
    await device.got(qos + 1);
  }
  await heard.count(3, "NATS");
  checkEqual(heard.strings(), ["at0", "at1", "at2"], "what NATS gets");
  const large = "x".repeat(200_000);
  nats.publish("down.lamp", large);
  const wanted = ["up/lamp at0 0", "up/lamp at1 1", "up/lamp at2 2", `down/lamp ${large} 0`];
  checkEqual(await device.got(4), wanted, "what the device gets");
}

async function session_and_retained(bench, scheme, protocolVersion) {
  const { url } = await start(bench, scheme);
  const persistent = { protocolVersion, clientId: "sleeper", clean: false, properties: { sessionExpiryInterval: 3600 } };
  const before = await connect(bench, url, persistent);
  await before.client.subscribeAsync("orders/#", { qos: 1 });
  await before.client.endAsync();
  const sender = await connect(bench, url, { protocolVersion });
  await Promise.all(numbers(50).map((number) => sender.client.publishAsync("orders/new", number, { qos: 1 })));
  await sender.client.publishAsync("state", "open", { qos: 1, retain: true });
  const after = await connect(bench, url, persistent);
  check(after.connack.sessionPresent, "the session is present");
  await after.client.subscribeAsync("state", { qos: 1 });
  const wanted = [...numbers(50).map((number) => `orders/new ${number} 1`), "state open 1 retained"];
  checkEqual(await after.got(51), wanted, "the queued messages and the retained one");
}

async function request_to_a_nats_service(bench, scheme, protocolVersion) {
  const { server, url } = await start(bench, scheme);
  const nats = await bench.connect(server);
  nats.subscribe("service.upper", { callback: (_error, request) => request.respond(request.string().toUpperCase()) });
  await nats.flush();
  const device = await connect(bench, url, { protocolVersion });
  await device.client.subscribeAsync("answers/asker");
  const properties = { responseTopic: "answers/asker", correlationData: Buffer.from([0, 255, 7]) };
  await device.client.publishAsync("service/upper", "quiet", { properties });
  checkEqual(await device.got(1), ["answers/asker QUIET 0"], "the answer");
  checkEqual(device.packets[0].properties.correlationData, properties.correlationData, "its correlation data");
}

const behaviours = [];
for (const scheme of ["mqtt", "ws"]) {
  for (const version of [4, 5]) {
    for (const behaviour of [with_nats, session_and_retained, ...(version === 5 ? [request_to_a_nats_service] : [])]) {
      const name = `${behaviour.name}, ${version === 5 ? "5" : "3.1.1"}, ${scheme}://`;
      behaviours.push(Object.defineProperty((bench) => behaviour(bench, scheme, version), "name", { value: name }));
    }
  }
}
await runAll("mqttjs", behaviours);
