// Requests of the logged-in user, as any client makes them.

import { useEffect, useState } from "./vendor/views.js";
import { reason } from "./format.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {{subject: string, headers: string[][], data: Uint8Array, seq?: number, time?: string, reply?: string}} Message */

export const ANSWER_WITHIN_MS = 5000;
const NO_MESSAGE = 10037;
export const WRONG_SEQUENCE = 10071;
const TOO_LARGE = "The console cannot show messages with a sequence above 2^53. Use a NATS client.";

/** @type {(subject: string, mayHaveWildcards?: boolean) => string} */
export function checkedSubject(subject, mayHaveWildcards = false) {
  const isBad = (/** @type {string} */ token) => !token || /\s/.test(token) || !mayHaveWildcards && ["*", ">"].includes(token);
  if (subject.split(".").some(isBad)) throw new Error(`"${subject}" is not a subject${mayHaveWildcards ? "" : " without wildcards"}.`);
  return subject;
}

/** The subjects in a field. A comma may come before a space. @type {(text: string) => string[]} */
export const subjectsIn = text => text.split(/,?\s+/).filter(Boolean);

/** @type {(text?: string) => string} */
export function checkedName(text) {
  if (!text || /[\s.*>/\\]/.test(text)) throw new Error("A name is needed, without spaces and without . * > / \\");
  return text;
}

/** @type {(session: Session, headers: string[][]) => object} */
export function optionsOf({ nats }, headers) {
  const all = nats.headers();
  for (const [key, value] of headers) all.append(key, value);
  return { timeout: ANSWER_WITHIN_MS, headers: headers.length ? all : undefined };
}

/** @type {(message: import("./vendor/nats.js").Message) => Message} */
export const received = ({ subject, reply, headers, data }) =>
  ({ subject, reply, data, headers: [...headers ?? []].flatMap(([key, values]) => values.map(value => [key, value])) });

/** A number of JavaScript has 53 bits. Larger ones keep their digits, to be sent back. @type {(key: string, value: unknown, context?: {source?: string}) => unknown} */
export const exactly = (_, value, context) =>
  typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER && context?.source ? Reflect.get(JSON, "rawJSON")(context.source) : value;

/** Sends a message that JetStream answers, and throws its refusal. @type {(session: Session, subject: string, data: Uint8Array | string, headers?: string[][], timeout?: number) => Promise<Row>} */
export async function store(session, subject, data, headers = [], timeout = ANSWER_WITHIN_MS) {
  const reply = await session.connection.request(subject, data, { ...optionsOf(session, headers), timeout });
  const answer = JSON.parse(new TextDecoder().decode(reply.data), exactly);
  if (answer.error) throw Object.assign(new Error(answer.error.description), { code: answer.error.err_code });
  return answer;
}

/** @type {(session: Session, call: string, body?: Row) => Promise<Row>} */
export const api = (session, call, body) => store(session, `$JS.API.${call}`, body ? JSON.stringify(body) : "");

/**
 * Changes a stream of a list, or one of its consumers. If the user's account is not known, it may
 * have another stream of this name, which must stay as it is.
 * @type {(session: Session, stream: Row, call: string, body?: Row) => Promise<Row>}
 */
export async function changeStream(session, stream, call, body) {
  if (session.account === null && (await api(session, `STREAM.INFO.${stream.name}`)).created !== stream.created) {
    throw new Error("This stream is in another account than your login.");
  }
  return api(session, call, body);
}

/** The bytes of base64, in either alphabet. @type {(text?: string) => Uint8Array<ArrayBuffer>} */
export function decoded(text = "") {
  const letters = atob(text.replaceAll("-", "+").replaceAll("_", "/"));
  const data = new Uint8Array(letters.length);
  for (let at = 0; at < data.length; at++) data[at] = letters.charCodeAt(at);
  return data;
}

/** A stored message. Null if there is none. @type {(session: Session, stream: string, which: Row) => Promise<Message | null>} */
export async function getMessage(session, stream, which) {
  if (which.seq > Number.MAX_SAFE_INTEGER) throw new Error(TOO_LARGE);
  const { message } = await api(session, `STREAM.MSG.GET.${stream}`, which).catch(error => {
    if (error.code === NO_MESSAGE) return { message: null };
    throw error;
  });
  if (!message) return null;
  if (!Number.isSafeInteger(message.seq)) throw new Error(TOO_LARGE);
  const lines = new TextDecoder().decode(decoded(message.hdrs)).split("\r\n").slice(1);
  const headers = lines.filter(line => line.includes(":")).map(line => line.split(/:\s*(.*)/s, 2));
  return { ...message, headers, data: decoded(message.data) };
}

/** @type {(message: Message, key: string) => string | undefined} */
export const headerOf = ({ headers }, key) => headers.find(([own]) => own === key)?.[1];

/** The result of `load`, which runs again when an input changes. The last result stays meanwhile. @type {(load: () => Promise<Row>, inputs: unknown[]) => import("./polling.js").Answer & {isLoading?: boolean, reload: () => void}} */
export function useLoaded(load, inputs) {
  const [answer, set] = useState({});
  const [round, setRound] = useState(0);
  useEffect(() => {
    let isWanted = true;
    set(last => ({ ...last, isLoading: true }));
    load().then(data => ({ data }), error => ({ error: reason(error) })).then(next => isWanted && set(next));
    return () => void (isWanted = false);
  }, [...inputs, round]);
  return { ...answer, reload: () => setRound(last => last + 1) };
}
