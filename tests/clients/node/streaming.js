// node-nats-streaming against a server binary. go/streaming.go has the same behaviours.
//
// Usage: node streaming.js SERVER_BINARY [server flags...]
//
// Each behaviour gets a server of its own. The output is that of suite.js.

import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import stan from "node-nats-streaming";
import { check, checkEqual, eventually, numbers, runAll } from "./bench.js";

const SETTINGS = `streaming {
  cluster_id: shop, store: file, dir: store
  hb_interval: "100ms"
  store_limits { max_channels: 2 }
}`;

async function start(bench) {
  const folder = mkdtempSync(join(tmpdir(), "trunkline-clients-"));
  bench.connections.push({ close: async () => rmSync(folder, { recursive: true }) });
  writeFileSync(join(folder, "conf"), SETTINGS);
  const server = await bench.server({ flags: ["-c", join(folder, "conf")] });
  await serves(server, 1);
  return server;
}

function serves(server, starts) {
  const count = () => readFileSync(server.logPath, "utf8").split("Streaming Server is ready").length - 1;
  return eventually(() => count() >= starts, "the server takes streaming clients");
}

async function connect(bench, server, id, options = {}) {
  const url = `nats://127.0.0.1:${server.port}`;
  const client = stan.connect("shop", id, { url, connectTimeout: 10_000, reconnect: false, ...options });
  bench.connections.push({ close: async () => client.closeWithError("error", new Error("the behaviour is over")) });
  // An error without a listener would end the whole suite.
  await once(client.on("error", () => {}), "connect");
  return client;
}

function publish(client, text, channel = "orders") {
  return new Promise((resolve, reject) => client.publish(channel, text, (error) => (error ? reject(error) : resolve())));
}

async function send(client, ...texts) {
  for (const text of texts) await publish(client, text);
}

/** Calls a method such as `close`, and waits for the event that confirms it. */
function finish(emitter, method, event) {
  const confirmed = once(emitter, event);
  emitter[method]();
  return confirmed;
}

/** Collects the messages of subscriptions. */
class Deliveries {
  messages = [];

  async subscribe(client, adjust = (options) => options, group = undefined, channel = "orders") {
    const options = adjust(client.subscriptionOptions().setManualAckMode(true));
    const subscription = client.subscribe(channel, group, options);
    await once(subscription.on("message", (message) => this.messages.push(message)), "ready");
    return subscription;
  }

  async next() {
    if (this.messages.length === 0) await eventually(() => this.messages.length > 0, "a delivery");
    return this.messages.shift();
  }

  /** Acknowledges the next messages, and gives their texts. */
  async work(count) {
    const texts = [];
    while (texts.length < count) {
      const message = await this.next();
      message.ack();
      texts.push(message.getData());
    }
    return texts;
  }
}

async function publish_and_replay(bench) {
  const client = await connect(bench, await start(bench), "me");
  await send(client, "a", "b", "c");
  const starts = [
    ["abcd", (options) => options.setDeliverAllAvailable()],
    ["abcd", (options) => options.setStartAtTimeDelta(3_600_000)],
    ["bcd", (options) => options.setStartAtSequence(2)],
    ["cd", (options) => options.setStartWithLastReceived()],
    ["d", (options) => options],
  ].map(([wanted, adjust]) => ({ wanted, adjust, seen: new Deliveries() }));
  for (const { seen, adjust } of starts) await seen.subscribe(client, adjust);
  await send(client, "d");
  for (const { seen, wanted } of starts) checkEqual(await seen.work(wanted.length), [...wanted], "the messages");
  await send(client, "e");
  const last = await starts[0].seen.next();
  checkEqual([last.getSequence(), last.getSubject()], [5, "orders"], "the last message");
  check(Math.abs(last.getTimestamp() - Date.now()) < 60_000, `its time is ${last.getTimestamp()}`);
  await finish(client, "close", "close");
}

async function publish_5000_at_once(bench) {
  const client = await connect(bench, await start(bench), "me");
  const seen = new Deliveries();
  await seen.subscribe(client);
  const [texts] = await Promise.all([seen.work(5000), ...numbers(5000).map((text) => publish(client, text))]);
  checkEqual(texts, numbers(5000), "the messages");
}

async function durable(bench) {
  const server = await start(bench);
  const billing = (options) => options.setDurableName("billing").setDeliverAllAvailable();
  const seen = new Deliveries();
  let client = await connect(bench, server, "me");
  await send(client, "a", "b");
  await seen.subscribe(client, billing);
  checkEqual(await seen.work(1), ["a"], "before the close");
  await seen.next();
  await finish(client, "close", "close");

  client = await connect(bench, server, "me");
  await send(client, "c");
  const subscription = await seen.subscribe(client, billing);
  checkEqual(await seen.work(2), ["b", "c"], "after the close");
  await finish(subscription, "unsubscribe", "unsubscribed");
  await seen.subscribe(client, billing);
  checkEqual(await seen.work(3), ["a", "b", "c"], "after the unsubscribe");
}

async function durable_group(bench) {
  const server = await start(bench);
  const seen = new Deliveries();
  const billing = (options) => options.setDurableName("billing").setMaxInFlight(5);
  const member = async (id) => seen.subscribe(await connect(bench, server, id), billing, "workers");
  const members = [await member("one"), await member("two")];
  const served = new Set();
  for (const one of members) one.on("message", () => served.add(one));
  const publisher = await connect(bench, server, "publisher");
  await send(publisher, ...numbers(100));
  checkEqual((await seen.work(100)).sort(), numbers(100).sort(), "the messages of the group");
  checkEqual(served.size, 2, "the members that have got messages");
  for (const one of members) await finish(one, "close", "closed");
  await send(publisher, "later");
  await member("three");
  checkEqual(await seen.work(1), ["later"], "what a new member gets");
}

async function redelivery(bench) {
  const client = await connect(bench, await start(bench), "me");
  const seen = new Deliveries();
  await seen.subscribe(client, (options) => options.setAckWait(1000).setMaxInFlight(1));
  await send(client, "a", "b");
  const both = [await seen.next(), await seen.next()];
  checkEqual(both.map((message) => `${message.getData()} ${message.isRedelivered()}`), ["a false", "a true"], "two deliveries");
  both[1].ack();
  while ((await seen.next()).getSequence() !== 2);
}

async function refusals(bench) {
  const server = await start(bench);
  const client = await connect(bench, server, "me");
  const says = async (attempt, text) => checkEqual(await attempt.catch((error) => error.message ?? error), text, "the error");
  await says(connect(bench, server, "me"), "stan: clientID already registered");
  const seen = new Deliveries();
  const billing = (options) => options.setDurableName("billing");
  await seen.subscribe(client, billing);
  await says(seen.subscribe(client, billing), "stan: duplicate durable registration");
  await says(seen.subscribe(client, billing, undefined, "orders.*"), "stan: invalid subject");
  await publish(client, "", "second");
  await says(publish(client, "", "third"), "too many channels");
}

async function replaced_client(bench) {
  const server = await start(bench);
  const old = await connect(bench, server, "me", { stanPingInterval: 1000, stanMaxPingOut: 20 });
  const lost = new Promise((resolve) => old.on("connection_lost", resolve));
  old.nc.unsubscribe(old.hbSubscription);
  await new Promise((resolve) => old.nc.flush(resolve));
  await send(await connect(bench, server, "me"), "a");
  const reason = await lost;
  checkEqual(reason.message ?? reason, "client has been replaced or is no longer registered", "the reason");
}

async function killed_server(bench) {
  const server = await start(bench);
  const client = await connect(bench, server, "me", { reconnect: true, reconnectTimeWait: 50, maxReconnectAttempts: -1 });
  const seen = new Deliveries();
  await seen.subscribe(client, (options) => options.setAckWait(1000));
  await send(client, "a");
  await seen.next();
  const back = new Promise((resolve) => client.on("reconnect", resolve));
  await server.kill();
  await server.start();
  await Promise.all([serves(server, 2), back]);
  await send(client, "b");
  for (const texts = new Set(); !(texts.has("a") && texts.has("b")); ) texts.add((await seen.work(1))[0]);
  await finish(client, "close", "close");
}

await runAll("stanjs", [
  publish_and_replay,
  publish_5000_at_once,
  durable,
  durable_group,
  redelivery,
  refusals,
  replaced_client,
  killed_server,
]);
