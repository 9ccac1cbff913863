// The largest streams, the consumers that are behind, and the store.

import { at, bytes, count, fill, Rates, rateText, row, span } from "./figures.js";
import { ask } from "./questions.js";

const rates = new Rates("key", 10);

// Deliveries that were repeated are marked: a client fails, or is too slow.
const marked = number => [count(number), number ? "bad" : ""];

let before = { writes: 0, write_seconds: 0 };

// The time of a flush is the mean since the last answer.
function showStore(store) {
  const writes = store.writes - before.writes;
  const flush = writes > 0 ? `A flush takes ${span((store.write_seconds - before.write_seconds) / writes)}.` : "Nothing is written.";
  before = store;
  at("store_state").textContent =
    `${flush} Not on the disk yet: ${bytes(store.waiting_bytes)}. Cache: ${bytes(store.cache_bytes)} of ${bytes(store.cache_max_bytes)}.`;
  at("store_failures").textContent = store.failures ? `Errors of the disk: ${count(store.failures)}. See the log.` : "";
}

export async function streams() {
  const page = await ask("streams", "/dashboard/streams");
  if (!page) return;
  const keyed = page.streams.map(one => ({ key: JSON.stringify([one.account, one.name]), ...one }));
  const rate = rates.read(Date.parse(page.now) / 1000, keyed);
  fill("stream_rows", keyed.map(one => row([
    [one.name, "left long"], [one.account, "left long"], count(one.messages), bytes(one.bytes), rateText(rate(one, one => one.last_seq)), count(one.consumers),
  ])));
  fill("consumer_rows", page.consumers.map(one => row([
    [one.name, "left long"], [one.stream, "left long"], count(one.pending), count(one.ack_pending), marked(one.redelivered), count(one.waiting),
  ])));
  const shown = (list, total, order) => total > list.length ? `the ${order} ${list.length} of ${count(total)}` : "";
  at("streams_shown").textContent = shown(page.streams, page.total, "largest");
  at("consumers_shown").textContent = shown(page.consumers, page.consumers_total, "last");
  at("no_streams").hidden = page.total > 0;
  if (page.store) showStore(page.store);
}
