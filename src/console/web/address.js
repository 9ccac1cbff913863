// The address of a page is behind the `#`, so that it can be shared: `#/streams?search=orders`.

import { html, useEffect, useState } from "./vendor/views.js";
import { plain } from "./format.js";

/** @typedef {Record<string, string>} Place The arguments of a page. */
/** @typedef {import("./vendor/views.js").View} View */

/** Arguments without a value are left out. @type {(values: Record<string, unknown>) => string} */
export function query(values) {
  const given = Object.entries(values).filter(([, value]) => value);
  return String(new URLSearchParams(given.map(([key, value]) => [key, String(value)])));
}

/** @type {(page: string, values?: Record<string, unknown>) => string} */
export const href = (page, values = {}) => `#/${page}?${query(values)}`.replace(/\?$/, "");

/** @type {() => {page: string, place: Place}} */
function present() {
  const [, page, rest] = /^#?\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  return { page, place: Object.fromEntries(new URLSearchParams(rest)) };
}

/** Changes arguments of the present page, without an entry in the history. @type {(values: Record<string, unknown>) => void} */
export function change(values) {
  const { page, place } = present();
  location.replace(href(page, { ...place, ...values }));
}

/** @type {() => {page: string, place: Place}} */
export function useAddress() {
  const [address, set] = useState(present);
  useEffect(() => {
    const follow = () => set(present());
    addEventListener("hashchange", follow);
    // An effect runs some time after the page is drawn, and the address may have changed by then.
    follow();
    return () => removeEventListener("hashchange", follow);
  }, []);
  return address;
}

/** @type {(text: string, page: string, values: Record<string, unknown>) => View} */
export const link = (text, page, values) => html`<a href=${href(page, values)}>${plain(text)}</a>`;
/** @type {(acc: string, stream: string, text?: string) => View} */
export const streamLink = (acc, stream, text = stream) => link(text, "stream", { acc, stream });
/** @type {(acc: string, stream: string, consumer: string) => View} */
export const consumerLink = (acc, stream, consumer) => link(consumer, "consumer", { acc, stream, consumer });

/** Names a stream or one of its consumers, with a link to its page. @type {(props: {account: string, stream: string, consumer?: string}) => View} */
export const Resource = ({ account, stream, consumer }) => consumer
  ? html`Consumer ${consumerLink(account, stream, consumer)} of ${plain(stream)}`
  : html`Stream ${streamLink(account, stream)}`;
