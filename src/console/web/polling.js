// Loads the data of all pages, and keeps it current while the page is visible.

import { useEffect, useRef, useState } from "./vendor/views.js";
import { query } from "./address.js";
import { plain, reason, some } from "./format.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {{data?: Row, error?: string}} Answer The last data of the same resource stays while there is an error. */

const EVERY_MS = 5000;
const ANSWER_WITHIN_MS = 10_000;
/** The arguments that choose how a list is shown, and not what it is about. */
const VIEW_KEYS = ["sort", "reverse", "search", "grouped", "offset", "limit", "history", "again", "inboxes"];
const changes = new EventTarget();
let changedAt = -Infinity;
/** In operator mode: the names of the accounts that lists have had, by their public keys. @type {Map<string, string>} */
const accountNames = new Map();

/** An account as people know it. @type {(account: string) => string} */
export const accountName = account => plain(accountNames.get(account) ?? account);

/** @type {(row: Row) => void} */
export function noteAccountName({ account, account_name }) {
  if (account_name) accountNames.set(account, account_name);
}

/** Whether the server shows this only to its users. @type {(answer: {data?: unknown, error?: string}) => boolean} */
export const needsLogin = ({ error = "" }) => error.startsWith("Log in ");

/** @type {(path: string) => string} */
export const urlOf = path => `${document.body.dataset.base}/dashboard/${path}`;

/** The operator has changed something, or tried to: everything on the page is loaded again. */
export function refresh() {
  changedAt = performance.now();
  changes.dispatchEvent(new Event("change"));
}

/** The credentials for the lists, as HTTP has them. `sign` makes new ones for a nonce. @type {{text: string, sign?: (nonce: string) => string} | null} */
let credentials = null;

/** @type {(next: typeof credentials) => void} */
export function setCredentials(next) {
  credentials = next;
  changes.dispatchEvent(new Event("change"));
}

/** @type {(url: string, signal: AbortSignal) => Promise<Response>} */
async function get(url, signal) {
  const own = credentials;
  const send = () => fetch(url, { signal, headers: own ? { "Nats-Authorization": own.text } : {} });
  const response = await send();
  const nonce = response.headers.get("WWW-Authenticate")?.match(/^Nkey nonce="(.*)"/)?.[1];
  if (!nonce || !own?.sign) return response;
  own.text = own.sign(nonce);
  return send();
}

/** The text of a page. An error has the `status` of a refusal. @type {(path: string, values: Record<string, unknown>) => Promise<string>} */
export async function askText(path, values) {
  const response = await get(`${urlOf(path)}?${query(values)}`, AbortSignal.timeout(ANSWER_WITHIN_MS));
  if (!response.ok) throw Object.assign(new Error(await response.text()), { status: response.status });
  return response.text();
}

/** Follows server-sent events until they end. `EventSource` cannot send credentials. @type {(path: string, signal: AbortSignal, take: (event: Row) => void) => Promise<void>} */
export async function follow(path, signal, take) {
  const response = await get(urlOf(path), signal);
  if (!response.ok || !response.body) throw new Error(await response.text());

  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    const events = (rest + chunk.value).split("\n\n");
    rest = events.pop() ?? "";
    for (const event of events) if (event.startsWith("data: ")) take(JSON.parse(event.slice("data: ".length)));
  }
}

/** @type {(path: string, values: Record<string, unknown>) => Promise<Row>} */
export async function ask(path, values) {
  const fresh = performance.now() - changedAt < 2 * EVERY_MS;
  const data = JSON.parse(await askText(path, { ...values, fresh }));
  for (const row of data.rows ?? []) noteAccountName(row);
  return data;
}

/**
 * The result of `load`. `resource` says what it is about, and the data of another one is never
 * returned. It loads again after each action, when `version` changes, and with `isPolled` regularly.
 * @type {(load: () => Promise<Row>, resource: unknown[], options?: {version?: unknown, isPolled?: boolean}) => Answer}
 */
export function useLoaded(load, resource, { version, isPolled } = {}) {
  const [loaded, set] = useState(/** @type {{answer: Answer, of?: unknown[]}} */ ({ answer: {} }));
  /** @type {(state: typeof loaded) => Answer} */
  const own = ({ answer, of }) => of?.every((part, index) => part === resource[index]) ? answer : {};
  useEffect(() => {
    let timer = 0;
    // Only the answer to the last question counts.
    let asked = 0;
    async function poll() {
      clearTimeout(timer);
      const number = ++asked;
      if (isPolled && document.hidden) return;
      const next = await load().then(data => ({ data }), error => ({ error: reason(error) }));
      if (number !== asked) return;
      // A dialog would close with its message or key, and so hide its result. Closing it loads again.
      const isHeld = !isPolled && document.querySelector("dialog[open]");
      set(last => isHeld && own(last).data ? last : { of: resource, answer: needsLogin(next) ? next : { data: own(last).data, ...next } });
      if (isPolled) timer = window.setTimeout(poll, EVERY_MS);
    }
    poll();
    changes.addEventListener("change", poll);
    if (isPolled) document.addEventListener("visibilitychange", poll);
    return () => {
      asked++;
      clearTimeout(timer);
      changes.removeEventListener("change", poll);
      document.removeEventListener("visibilitychange", poll);
    };
  }, [...resource, version]);
  return own(loaded);
}

/** The rows stay while another order, search or page of them loads. @type {(path: string, values?: Record<string, unknown>) => Answer} */
export function usePolling(path, values = {}) {
  const resource = Object.entries(values).filter(([key]) => !VIEW_KEYS.includes(key));
  return useLoaded(() => ask(path, values), [path, query(Object.fromEntries(resource))], { version: query(values), isPolled: true });
}

/**
 * A list of the whole cluster. The trouble of a missing server stands for those that follow from it,
 * unless the user searches.
 * @type {(of: string, values?: Record<string, unknown>) => Answer}
 */
export const useList = (of, values = {}) => usePolling("list", { of, grouped: of === "troubles" && !values.search, ...values });

/**
 * A list with the one row that a page is about. The row stays while its server may only be late, or
 * the page would say that it is gone, and close its dialog.
 * @type {(of: string, values: Record<string, unknown>) => Answer}
 */
export function useRow(of, values) {
  const answer = useList(of, { ...values, limit: 1 });
  const last = useRef(answer.data);
  const { rows = [], silent = 0 } = answer.data ?? {};
  if (silent && !rows.length && last.current?.rows.length) {
    return { data: last.current, error: answer.error ?? `no answer from ${some(silent, "server")}.` };
  }
  last.current = answer.data;
  return answer;
}
