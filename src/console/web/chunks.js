// Reads and writes objects as the client libraries store them: the content as chunks under a random
// subject, and then one message with the object's name, size and digest, its *info*.
//
// An upload keeps the old object until the new one is stored. A failed upload purges its chunks, or
// shows the subject to purge, but closing the tab leaves them. A download follows links, buffers
// the whole object, and verifies its size and digest.

import { sha256 } from "./vendor/sha256.js";
import { bytesOf } from "./files.js";
import { bytes, reason } from "./format.js";
import { api, checkedName, checkedSubject, decoded, getMessage, store, WRONG_SEQUENCE } from "./jetstream.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./dialogs.js").Work} Work */
/** The last message about a name. @typedef {{subject: string, seq?: number, info: Row}} Entry */

const CHUNK_BYTES = 128 * 1024;
/** The most chunks that are sent before their acks are awaited. An upload begins with one. */
const CHUNKS_AT_ONCE = 8;
/** The next round has twice the chunks if this one took less, and otherwise half. So a slow line shows progress. */
const ROUND_MS = 2000;
/** For each chunk of a round, because a chunk waits behind those before it. */
const CHUNK_WITHIN_MS = 30_000;
const DIGEST = "SHA-256=";

/** Base64 for URLs, with padding. @type {(data: Uint8Array) => string} */
const encoded = data => data.toBase64({ alphabet: "base64url" });
/** @type {(bucket: string, name: string) => string} */
const infoSubject = (bucket, name) => `$O.${checkedName(bucket)}.M.${encoded(new TextEncoder().encode(name))}`;
/** @type {(bucket: string, nuid: string) => string} */
const chunkSubject = (bucket, nuid) => checkedSubject(`$O.${bucket}.C.${nuid}`);
/** Whether a message that failed is certainly not stored. One without an answer may be. @type {(error: any) => boolean} */
const isRefusal = error => typeof error.code === "number" || /permissions violation|max_payload/i.test(error.message);

/** The name in the subject of an info. @type {(subject: string) => string} */
export function nameOf(subject) {
  try {
    return new TextDecoder().decode(decoded(subject.slice(subject.lastIndexOf(".") + 1)));
  } catch {
    return subject;
  }
}

/** A message that is no info counts as a deleted object. @type {(message: Row) => Row} */
export function infoOf({ subject, data }) {
  try {
    return { name: nameOf(subject), ...JSON.parse(new TextDecoder().decode(data)) };
  } catch {
    return { name: nameOf(subject), deleted: true };
  }
}

/** @type {(session: Session, bucket: string, subject: string) => Promise<Entry>} */
async function entryAt(session, bucket, subject) {
  const message = await getMessage(session, `OBJ_${bucket}`, { last_by_subj: subject });
  return { subject, seq: message?.seq, info: message ? infoOf(message) : { deleted: true } };
}

/** A name that was never used counts as deleted. @type {(session: Session, bucket: string, name: string) => Promise<Entry>} */
export const findObject = (session, bucket, name) => entryAt(session, bucket, infoSubject(bucket, name));

/** A change of another client meanwhile is refused, not overwritten. @type {(session: Session, old: Entry, info: Row) => Promise<Row>} */
const putInfo = (session, old, info) =>
  store(session, old.subject, JSON.stringify(info), [["Nats-Rollup", "sub"], ["Nats-Expected-Last-Subject-Sequence", String(old.seq ?? 0)]]).catch(error => {
    if (error.code === WRONG_SEQUENCE) error.message = "Another client has changed this object. Refresh the list, and try again.";
    throw error;
  });

/** Returns "", or a sentence about the chunks that stay. @type {(session: Session, bucket: string, nuid?: string) => Promise<string>} */
async function purgeChunks(session, bucket, nuid) {
  try {
    // A link may have no nuid.
    if (nuid) await api(session, `STREAM.PURGE.OBJ_${bucket}`, { filter: chunkSubject(bucket, nuid) });
    return "";
  } catch (error) {
    return `Its chunks could not be removed (${reason(error)}). Purge the subject $O.${bucket}.C.${nuid} to free their space.`;
  }
}

/** @type {(session: Session, bucket: string, old: Entry) => Promise<void>} */
export async function deleteObject(session, bucket, old) {
  await putInfo(session, old, { ...old.info, deleted: true, size: 0, chunks: 0, digest: "" });
  const left = await purgeChunks(session, bucket, old.info.nuid);
  if (left) throw new Error(`The object is deleted. ${left}`);
}

/**
 * Stores a file in place of `old`, which stays whole until the new object is. After a failure, the
 * new chunks are removed. `config` is that of the bucket's stream.
 * @type {(session: Session, config: Row, old: Entry, object: {bucket: string, name: string, description?: string}, file: Blob, work: Work) => Promise<void>}
 */
export async function putObject(session, config, old, object, file, { signal, report }) {
  const { bucket } = object;
  const nuid = crypto.getRandomValues(new Uint8Array(11)).toHex();
  const limits = [CHUNK_BYTES, session.connection.info?.max_payload, config.max_msg_size];
  const chunkBytes = Math.min(...limits.filter(limit => limit > 0));
  const hash = sha256.create();
  let mayHaveChunks = false;
  /** @type {(error: unknown) => Promise<Error>} */
  async function failure(error) {
    const left = mayHaveChunks ? await purgeChunks(session, bucket, nuid) : "";
    return new Error(`The object is not stored: ${reason(error).replace(/\.?$/, ".")} ${left}`);
  }
  try {
    for (let at = 0, atOnce = 1; at < file.size;) {
      report(at / file.size, `${bytes(at)} of ${bytes(file.size)}`);
      const part = await bytesOf(file.slice(at, at + chunkBytes * atOnce));
      const began = performance.now();
      const acks = Array.from({ length: Math.ceil(part.length / chunkBytes) }, (_, index) =>
        store(session, chunkSubject(bucket, nuid), part.subarray(index * chunkBytes, (index + 1) * chunkBytes), [], (index + 1) * CHUNK_WITHIN_MS));
      hash.update(part);
      // All are awaited, so that no chunk arrives after the purge.
      const errors = (await Promise.allSettled(acks)).flatMap(ack => ack.status === "rejected" ? [ack.reason] : []);
      mayHaveChunks ||= errors.filter(isRefusal).length < acks.length;
      if (errors.length) throw errors[0];
      signal.throwIfAborted();
      at += chunkBytes * atOnce;
      atOnce = performance.now() - began < ROUND_MS ? Math.min(2 * atOnce, CHUNKS_AT_ONCE) : Math.ceil(atOnce / 2);
    }
  } catch (error) {
    throw await failure(error);
  }
  const content = { size: file.size, chunks: Math.ceil(file.size / chunkBytes), digest: DIGEST + encoded(hash.digest()) };
  await putInfo(session, old, { ...object, nuid, ...content, mtime: new Date().toISOString(), options: { max_chunk_size: chunkBytes } }).catch(async error => {
    if (isRefusal(error)) throw await failure(error);
    // The info may be stored all the same, now or later, and then it needs its chunks.
    const now = await entryAt(session, bucket, old.subject).catch(() => null);
    if (now?.info.nuid === nuid) return;
    throw new Error(`The server has not confirmed the object (${reason(error)}). If the list does not show it, purge the subject ${chunkSubject(bucket, nuid)}.`);
  });
  const left = old.info.deleted ? "" : await purgeChunks(session, bucket, old.info.nuid);
  if (left) throw new Error(`The new object is stored, and the old one is gone. ${left}`);
}

/** The object at a subject, or the one that it links to. @type {(session: Session, bucket: string, subject: string) => Promise<{bucket: string, info: Row}>} */
async function resolve(session, bucket, subject) {
  let { info } = await entryAt(session, bucket, subject);
  if (info.deleted) throw new Error("The object has been deleted.");
  for (const seen = new Set(); info.options?.link;) {
    const { name } = info.options.link;
    bucket = info.options.link.bucket || bucket;
    const target = `${name} in bucket ${bucket}`;
    if (!name) throw new Error(`This is a link to the whole bucket ${bucket}.`);
    if (seen.has(target)) throw new Error(`The links form a cycle at ${target}.`);
    seen.add(target);
    ({ info } = await findObject(session, bucket, name).catch(error => {
      throw new Error(`The link leads to ${target}: ${reason(error)}`);
    }));
    if (info.deleted) throw new Error(`The link leads to ${target}, which does not exist.`);
  }
  return { bucket, info };
}

/** The content of the object whose info has this subject, checked against its size and digest. @type {(session: Session, bucket: string, subject: string, work: Work) => Promise<Blob[]>} */
export async function getObject(session, ownBucket, subject, { signal, report }) {
  const { bucket, info } = await resolve(session, ownBucket, subject);
  const [size, hash] = [Number(info.size ?? 0), sha256.create()];
  const parts = [];
  let read = 0;
  for (let seq = 1; read < size;) {
    report(read / size, `${bytes(read)} of ${bytes(size)}`);
    const chunk = await getMessage(session, `OBJ_${bucket}`, { seq, next_by_subj: chunkSubject(bucket, info.nuid) });
    signal.throwIfAborted();
    if (!chunk?.seq) throw new Error(`Only ${read.toLocaleString()} of the object's ${size.toLocaleString()} bytes are there. It is damaged, or was replaced meanwhile.`);
    hash.update(chunk.data);
    // A browser may keep blobs on its disk.
    parts.push(new Blob([/** @type {BlobPart} */ (chunk.data)]));
    [read, seq] = [read + chunk.data.length, chunk.seq + 1];
  }
  // Libraries have differed in the padding and the alphabet.
  const unified = (/** @type {string} */ digest) => digest.replace(/=+$/, "").replaceAll("+", "-").replaceAll("/", "_").replace(/^sha-256=/i, "");
  if (read !== size || info.digest && unified(String(info.digest)) !== unified(encoded(hash.digest()))) {
    throw new Error("The object is damaged: its content does not match its size and digest.");
  }
  return parts;
}
