// The file with the definitions of streams and consumers. It has the configurations as the
// JetStream API has them: `{"streams": [{"config": {…}, "consumers": [{…}]}]}`. Only the server
// reads the configurations themselves. Like it, this file ignores the case of a key.
//
// Sizes are in bytes, and durations in nanoseconds. An import also accepts the `--json` output of
// `nats stream info` and `nats consumer info`, a bare stream configuration, or an array of these,
// in UTF-8 or UTF-16, with comments and trailing commas.

import { textOf } from "./files.js";
import { reason } from "./format.js";
import { exactly } from "./jetstream.js";

/** @typedef {import("./format.js").Row} Row */
/** The configuration of a stream, or with `consumer` that of one of its consumers. @typedef {{stream: string, consumer?: string, config: Row}} Definition */

// Strings are matched too, so that nothing within them is taken for a comment or a comma.
const STRING_OR_COMMENT = /("(?:[^"\\\n]|\\.)*")|\/\/[^\r\n]*|\/\*[^]*?\*\//g;
const STRING_OR_LAST_COMMA = /("(?:[^"\\\n]|\\.)*")|,(?=\s*[\]}])/g;
const STRING_BRACE_OR_LINE = /("(?:[^"\\\n]|\\.)*")(\s*:)?|[{}]|\r\n?|\n/g;
/** The keys that hold definitions. If one is repeated, some of these would be dropped. */
const HOLDERS = ["streams", "consumers", "config"];

/** @type {(value: any) => boolean} */
const isObject = value => Boolean(value) && Object.getPrototypeOf(value) === Object.prototype;

/** The value of a key in any case. @type {(object: Row, name: string) => any} */
function field(object, name) {
  const [key, other] = Object.keys(object).filter(one => one.toLowerCase() === name);
  if (other !== undefined) throw new Error(`An entry of the file has both "${key}" and "${other}". Remove one of them.`);
  return key === undefined ? undefined : object[key];
}

/** A configuration without what the server has added. A pause is a state, and no part of a definition. @type {(config: Row) => Row} */
export function definitionOf(config) {
  const own = Object.entries(config.metadata ?? {}).filter(([key]) => !key.startsWith("_nats."));
  return { ...config, metadata: own.length ? Object.fromEntries(own) : undefined, pause_until: undefined };
}

/** @type {(account: string | null, streams: {config: Row, consumers: Row[]}[]) => string} */
export const writeDefinitions = (account, streams) => `${JSON.stringify({ account: account ?? undefined, streams }, null, 2)}\n`;

/** A sentence for each key that an object of this JSON repeats. `JSON.parse` takes the last value without a word, as the server does. @type {(json: string) => string[]} */
function repeatedKeys(json) {
  /** @type {Set<string>[]} */
  const objects = [];
  const sentences = [];
  let line = 1;
  for (const [token, string, colon] of json.matchAll(STRING_BRACE_OR_LINE)) {
    if (token === "{") objects.push(new Set());
    else if (token === "}") objects.pop();
    else if (!string) line++;
    else if (colon) {
      const [key, seen] = [JSON.parse(string), objects[objects.length - 1]];
      if (seen.has(key) && HOLDERS.includes(key.toLowerCase())) throw new Error(`Line ${line} repeats the key ${string}. Join the two, or remove one.`);
      if (seen.has(key)) sentences.push(`Line ${line} repeats the key ${string}, and only its last value counts.`);
      seen.add(key);
      line += colon.match(/\r\n?|\n/g)?.length ?? 0;
    }
  }
  return sentences;
}

/** JSON, in which an editor may have left comments and commas at the end of a list. @type {(text: string) => {all: any, hints: string[]}} */
function parse(text) {
  if (!text.trim()) throw new Error("The file is empty.");
  // Blanks take their place, so that an error names the right line and column.
  const blank = (/** @type {string} */ all, /** @type {string=} */ string) => string ?? all.replace(/[^\r\n]/g, " ");
  const json = text.replace(STRING_OR_COMMENT, blank).replace(STRING_OR_LAST_COMMA, blank);
  try {
    return { all: JSON.parse(json, exactly), hints: repeatedKeys(json) };
  } catch (error) {
    if (!(error instanceof SyntaxError)) throw error;
    if (/^\}\s*\{/m.test(text)) throw new Error("The file has several JSON objects, one after the other. Put them into an array, as in [{…}, {…}].", { cause: error });
    throw new Error(`The file is not JSON: ${reason(error)}`, { cause: error });
  }
}

/** @type {(value: any, what: string) => Row[]} */
function listOf(value, what) {
  if (!Array.isArray(value ?? []) || !(value ?? []).every(isObject)) throw new Error(`${what} must be a list of objects, as in [{…}, {…}].`);
  return value ?? [];
}

/** A key that is misspelled must not drop definitions unnoticed. @type {(object: Row, known: string[], where: string) => void} */
function checkKeys(object, known, where) {
  const unknown = Object.keys(object).find(key => !known.includes(key.toLowerCase()));
  if (unknown !== undefined) throw new Error(`${where} has the unknown key "${unknown}". It may have: ${known.join(", ")}.`);
}

/** @type {(name: unknown, what: string) => string} */
function nameIn(name, what) {
  if (typeof name !== "string" || !name) throw new Error(`${what} has no name.`);
  return name;
}

/** @type {(entry: Row) => Row | undefined} */
const configIn = entry => [field(entry, "config")].find(isObject);

/** @type {(stream: string, entry: Row, what: string) => Definition} */
function consumerIn(stream, entry, what) {
  const config = configIn(entry) ?? entry;
  return { stream, consumer: nameIn(field(config, "durable_name") || field(config, "name"), what), config };
}

/** A stream with its consumers, a stream's bare configuration, or what `nats … info --json` prints. @type {(entry: Row, index: number) => Definition[]} */
function definitionsIn(entry, index) {
  const what = `Entry ${index + 1} of the file`;
  const ofStream = field(entry, "stream_name");
  if (ofStream !== undefined) return [consumerIn(nameIn(ofStream, `The stream of entry ${index + 1}`), entry, what)];
  const config = configIn(entry) ?? Object.fromEntries(Object.entries(entry).filter(([key]) => key.toLowerCase() !== "consumers"));
  if (field(config, "durable_name") || field(config, "ack_policy")) throw new Error(`${what} is a consumer without its stream. Write it as {"stream_name": "…", "config": {…}}.`);
  const stream = nameIn(field(config, "name"), what);
  if (configIn(entry) && !field(entry, "state")) checkKeys(entry, ["config", "consumers"], `Stream ${stream}`);
  const own = listOf(field(entry, "consumers"), `The consumers of stream ${stream}`);
  return [{ stream, config }, ...own.map((one, at) => consumerIn(stream, one, `Consumer ${at + 1} of stream ${stream}`))];
}

/** `hints` are about the file as a whole. @type {(data: Uint8Array) => {account?: string, definitions: Definition[], hints: string[]}} */
export function readDefinitions(data) {
  const { all, hints } = parse(textOf(data));
  const has = (/** @type {string} */ name) => isObject(all) && field(all, name) !== undefined;
  const isWhole = has("streams");
  if (isWhole) checkKeys(all, ["account", "streams"], "The file");
  else if (!Array.isArray(all) && !["config", "name", "durable_name"].some(has)) throw new Error('The file has no definitions. An export has a list "streams".');
  const definitions = listOf(isWhole ? field(all, "streams") : [all].flat(), "The streams").flatMap(definitionsIn);
  if (!definitions.length) throw new Error("The file has no definitions.");
  const seen = new Set();
  for (const { stream, consumer } of definitions) {
    const title = consumer ? `consumer ${consumer} of stream ${stream}` : `stream ${stream}`;
    if (seen.has(title)) throw new Error(`The file defines ${title} twice.`);
    seen.add(title);
  }
  return { account: isWhole ? field(all, "account") : undefined, definitions, hints };
}
