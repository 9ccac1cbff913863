// Collects the definitions of an account's streams and durable consumers.
//
// It omits consumer positions, ephemeral consumers, pauses, `_nats.*` metadata, MQTT streams,
// offline streams, and whatever the user may not list.

import { definitionOf } from "./definitions-file.js";
import { reason } from "./format.js";
import { api } from "./jetstream.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */

/** All pages of a list, sorted by name, and the names that are offline. @type {(session: Session, call: string, field: string, signal: AbortSignal) => Promise<{infos: Row[], offline: string[]}>} */
async function wholeList(session, call, field, signal) {
  const [infos, missing] = [new Map(), new Set()];
  for (let offset = 0, total = 1; offset < total;) {
    signal.throwIfAborted();
    const page = await api(session, call, { offset });
    for (const info of page[field] ?? []) infos.set(info.name ?? info.config.name, info);
    for (const name of page.missing ?? []) missing.add(name);
    // Offline entries may take places of a page. Then the next page overlaps, and skips nothing.
    offset += page[field]?.length || page.limit || Infinity;
    total = page.total;
  }
  return { infos: [...infos.keys()].sort().map(name => infos.get(name)), offline: [...missing].filter(name => !infos.has(name)) };
}

/** The server makes the streams of MQTT, and the consumers that feed mirrors and sources, by itself. @type {(info: Row) => boolean} */
const isUsersStream = ({ config }) => !config.name.startsWith("$MQTT_");
/** @type {(info: Row) => boolean} */
const isUsersDurable = ({ config }) => Boolean(config.durable_name) && !config.direct && !config.sourcing;

/** `gaps` names what could not be read. @type {(session: Session, work: import("./dialogs.js").Work) => Promise<{streams: {config: Row, consumers: Row[]}[], gaps: string[]}>} */
export async function collectDefinitions(session, { signal, report }) {
  report(0, "Listing the streams");
  const { infos, offline } = await wholeList(session, "STREAM.LIST", "streams", signal);
  const own = infos.filter(isUsersStream);
  const streams = [];
  const gaps = offline.map(name => `stream ${name} (offline)`);
  for (const { config, state } of own) {
    report(streams.length / own.length, `${streams.length} of ${own.length} streams`);
    const found = !state.consumer_count ? null : await wholeList(session, `CONSUMER.LIST.${config.name}`, "consumers", signal).catch(error => {
      signal.throwIfAborted();
      gaps.push(`the consumers of ${config.name} (${reason(error)})`);
    });
    gaps.push(...(found?.offline ?? []).map(name => `consumer ${name} of ${config.name} (offline)`));
    streams.push({ config: definitionOf(config), consumers: (found?.infos ?? []).filter(isUsersDurable).map(info => definitionOf(info.config)) });
  }
  return { streams, gaps };
}
