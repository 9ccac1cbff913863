// The file with the definitions of streams and consumers. It has the configurations as the
// JetStream API has them: `{"streams": [{"config": {…}, "consumers": [{…}]}]}`.

import { textOf } from "./files.js";
import { reason } from "./format.js";
import { exactly } from "./jetstream.js";

/** @typedef {import("./format.js").Row} Row */
/** The configuration of a stream, or with `consumer` that of one of its consumers. @typedef {{stream: string, consumer?: string, config: Row}} Definition */

// Strings are matched too, so that nothing within them is taken for a comment or a comma.
const STRING_OR_COMMENT = /("(?:[^"\\\n]|\\.)*")|\/\/[^\r\n]*|\/\*[^]*?\*\//g;
const STRING_OR_LAST_COMMA = /("(?:[^"\\\n]|\\.)*")|,(?=\s*[\]}])/g;

/** @type {(value: any) => boolean} */
export const isObject = value => value?.constructor === Object;

/** A configuration without what the server has added. A pause is a state, and no part of a definition. @type {(config: Row) => Row} */
export function definitionOf(config) {
  // The server names the fault of metadata that is no object.
  if (config.metadata && !isObject(config.metadata)) return config;
  const own = Object.entries(config.metadata ?? {}).filter(([key]) => !key.startsWith("_nats."));
  return { ...config, metadata: own.length ? Object.fromEntries(own) : undefined, pause_until: undefined };
}

/** @type {(account: string | null, streams: {config: Row, consumers: Row[]}[]) => string} */
export const writeDefinitions = (account, streams) => `${JSON.stringify({ account: account ?? undefined, streams }, null, 2)}\n`;

/** JSON, in which an editor may have left comments and commas at the end of a list. @type {(text: string) => any} */
function parse(text) {
  if (!text.trim()) throw new Error("The file is empty.");
  // Blanks take their place, so that an error names the right line and column.
  const blank = (/** @type {string} */ all, /** @type {string=} */ string) => string ?? all.replace(/[^\r\n]/g, " ");
  try {
    return JSON.parse(text.replace(STRING_OR_COMMENT, blank).replace(STRING_OR_LAST_COMMA, blank), exactly);
  } catch (error) {
    if (/^\}\s*\{/m.test(text)) throw new Error("The file has several JSON objects, one after the other. Put them into an array, as in [{…}, {…}].");
    throw new Error(`The file is not JSON: ${reason(error)}`);
  }
}

/** @type {(value: any, what: string) => Row[]} */
function listOf(value, what) {
  if (!Array.isArray(value ?? []) || !(value ?? []).every(isObject)) throw new Error(`${what} must be a list of objects, as in [{…}, {…}].`);
  return value ?? [];
}

/** A key that is misspelled must not drop definitions unnoticed. @type {(object: Row, known: string[], where: string) => void} */
function checkKeys(object, known, where) {
  const unknown = Object.keys(object).find(key => !known.includes(key));
  if (unknown !== undefined) throw new Error(`${where} has the unknown key "${unknown}". It may have: ${known.join(", ")}.`);
}

/** @type {(name: unknown, what: string) => string} */
function nameIn(name, what) {
  if (typeof name !== "string" || !name) throw new Error(`${what} has no name.`);
  return name;
}

/** @type {(stream: string, entry: Row, what: string) => Definition} */
function consumerIn(stream, entry, what) {
  const config = definitionOf(isObject(entry.config) ? entry.config : entry);
  return { stream, consumer: nameIn(config.durable_name || config.name, what), config };
}

/** A stream with its consumers, a stream's bare configuration, or what `nats … info --json` prints. @type {(entry: Row, index: number) => Definition[]} */
function definitionsIn(entry, index) {
  const what = `Entry ${index + 1} of the file`;
  if (entry.stream_name !== undefined) return [consumerIn(nameIn(entry.stream_name, `The stream of entry ${index + 1}`), entry, what)];
  const { consumers, ...bare } = entry;
  const config = definitionOf(isObject(entry.config) ? entry.config : bare);
  if (config.durable_name || config.ack_policy) throw new Error(`${what} is a consumer without its stream. Write it as {"stream_name": "…", "config": {…}}.`);
  const stream = nameIn(config.name, what);
  if (entry.config && !entry.state) checkKeys(entry, ["config", "consumers"], `Stream ${stream}`);
  const own = listOf(consumers, `The consumers of stream ${stream}`);
  return [{ stream, config }, ...own.map((one, at) => consumerIn(stream, one, `Consumer ${at + 1} of stream ${stream}`))];
}

/** @type {(data: Uint8Array) => {account?: string, definitions: Definition[]}} */
export function readDefinitions(data) {
  const all = parse(textOf(data));
  const isWhole = isObject(all) && "streams" in all;
  if (isWhole) checkKeys(all, ["account", "streams"], "The file");
  else if (!Array.isArray(all) && !all?.config && !all?.name && !all?.durable_name) throw new Error('The file has no definitions. An export has a list "streams".');
  const definitions = listOf(isWhole ? all.streams : [all].flat(), "The streams").flatMap(definitionsIn);
  if (!definitions.length) throw new Error("The file has no definitions.");
  const seen = new Set();
  for (const { stream, consumer } of definitions) {
    const title = consumer ? `consumer ${consumer} of stream ${stream}` : `stream ${stream}`;
    if (seen.has(title)) throw new Error(`The file defines ${title} twice.`);
    seen.add(title);
  }
  return { account: isWhole ? all.account : undefined, definitions };
}
