// What a new configuration of a stream would destroy, for the question before it is saved.

import { some } from "./format.js";
import { getMessage, readingsOf } from "./jetstream.js";
import { shortDurations } from "./units.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */

/** The API's numbers above 2^53 are kept as raw JSON, which cannot be compared. @type {(row: Row) => Row} */
const rounded = row => JSON.parse(JSON.stringify(row));

/** Whether a limit is new or lower. @type {(before: Row, after: Row, key: string) => boolean} */
const isLower = (before, after, key) => after[key] > 0 && !(before[key] > 0 && before[key] <= after[key]);

/** About how many messages are older than a time. @type {(session: Session, info: Row, time: number) => Promise<number>} */
async function olderThan(session, { config, state }, time) {
  if (Date.parse(state.first_ts) >= time) return 0;
  // A user who may not read messages is told the worst case.
  const kept = await getMessage(session, config.name, { start_time: new Date(time).toISOString() }).catch(() => null);
  const share = kept?.seq ? (kept.seq - state.first_seq) / (state.last_seq - state.first_seq + 1) : 1;
  return Math.ceil(state.messages * share);
}

/** A sentence about the messages that an update would destroy, or "" if there are none. `stored` is what the server makes of it. @type {(session: Session, exactInfo: Row, stored: Row) => Promise<string>} */
export async function lossBy(session, exactInfo, stored) {
  const [info, after] = [exactInfo, stored].map(rounded);
  const { config: before, state } = info;
  if (!state.messages) return "";
  const all = some(state.messages, "message");
  if (after.retention !== before.retention) return `A new retention may delete all ${all} of this stream.`;
  const byCount = isLower(before, after, "max_msgs") ? state.messages - after.max_msgs : 0;
  const byBytes = isLower(before, after, "max_bytes") ? Math.ceil(state.messages * (1 - after.max_bytes / state.bytes)) : 0;
  const byAge = isLower(before, after, "max_age") ? await olderThan(session, info, Date.now() - after.max_age / 1e6) : 0;
  const lost = Math.max(byCount, byBytes, byAge);
  // Each subject keeps at least one message.
  const bySubject = isLower(before, after, "max_msgs_per_subject") ? state.messages - Math.max(state.num_subjects ?? 0, after.max_msgs_per_subject) : 0;
  if (bySubject > 0) return `This deletes up to ${Math.min(state.messages, bySubject + Math.max(lost, 0)).toLocaleString()} of the stream's ${all}.`;
  if (lost <= 0) return "";
  return `This deletes ${lost === byCount || lost === state.messages ? "" : "about "}${lost.toLocaleString()} of the stream's ${all}.`;
}

/** The same for a configuration as a user has written it, with hints about what is probably not meant. It throws if the server cannot read it. @type {(session: Session, info: Row, edited: Row) => Promise<string>} */
export async function lossOf(session, info, edited) {
  const [{ config, error, isTooLarge, hints }] = await readingsOf([{ kind: "stream", config: edited, existing: info.config }]);
  if (isTooLarge) return "This configuration is too large for the console to tell whether the change deletes messages.";
  if (!config) throw new Error(error);
  return [await lossBy(session, info, config), ...hints, ...shortDurations(config)].filter(Boolean).join(" ");
}

/** Only the hints, for a consumer or a new stream. The server names its own refusals when it is saved. @type {(kind: "stream" | "consumer") => (edited: Row) => Promise<string>} */
export const hintsFor = kind => async edited => {
  const [{ config, hints }] = await readingsOf([{ kind, config: edited }]);
  return [...hints, ...shortDurations(config ?? {})].join(" ");
};
