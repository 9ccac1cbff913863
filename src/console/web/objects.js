// The objects of an object store: their list, uploads, downloads and deletions.

import { html } from "./vendor/views.js";
import { streamLink } from "./address.js";
import { deleteObject, findObject, getObject, infoOf, nameOf, putObject } from "./chunks.js";
import { Ask, Doubt, Field } from "./dialogs.js";
import { saveFile } from "./files.js";
import { bytes, plain, time } from "./format.js";
import { changeStream } from "./jetstream.js";
import { accountName } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./dialogs.js").Work} Work */
/** @typedef {import("./vendor/views.js").View} View */

/** A name may be a path, of which the last part names the file. @type {(name: string) => string} */
const fileNameOf = name => plain(name).split(/[/\\]/).filter(Boolean).at(-1) ?? "object";

/** @type {(session: import("./login.js").Session, stream: Row, bucket: string) => import("./stores.js").Listing} */
export function ofObjects(session, stream, bucket) {
  const { mirror } = stream.detail.config;
  const latest = () => changeStream(session, stream, `STREAM.INFO.${stream.name}`);
  /** @type {(values: Row, confirmed: Doubt | null, work: Work) => Promise<void>} */
  async function upload({ file, name, description }, confirmed, work) {
    const object = { bucket, name: name.trim() || file.name, description: description.trim() || undefined };
    const { config } = await latest();
    const old = await findObject(session, bucket, object.name);
    if (!old.info.deleted && !confirmed) {
      throw new Doubt(`This replaces the ${old.info.options?.link ? "link" : `${bytes(Number(old.info.size ?? 0))} of the object`} ${object.name}.`);
    }
    await putObject(session, config, old, object, file, work);
  }
  /** @type {(entry: Row) => View} */
  function about(entry) {
    const { name, description, deleted, options } = infoOf(entry);
    const link = !deleted && options?.link;
    const target = String(link?.bucket || bucket);
    return html`${plain(name)}
      ${link && html`<p class="quiet">Link to ${link.name && `${plain(link.name)} in `}bucket ${streamLink(stream.account, `OBJ_${target}`, target)}</p>`}
      ${description && html`<p class="quiet">${plain(description)}</p>`}`;
  }
  /** @type {(entry: Row) => View} */
  function sizeOf(entry) {
    const { deleted, options, size = 0 } = infoOf(entry);
    return deleted ? "deleted" : options?.link ? "link" : bytes(Number(size));
  }
  /** @type {(entry: Row) => View} */
  function actions(entry) {
    const info = infoOf(entry);
    if (info.deleted || mirror) return null;
    const [shown, link] = [plain(info.name), info.options?.link];
    /** @type {(values: Row, confirmed: Doubt | null, work: Work) => Promise<void>} */
    async function download(_values, _confirmed, work) {
      await latest();
      saveFile(fileNameOf(info.name), await getObject(session, bucket, entry.subject, work));
    }
    const remove = () => latest().then(() => deleteObject(session, bucket, { subject: entry.subject, seq: entry.seq, info }));
    return html`<div class="row">
      ${(!link || link.name) && html`<${Ask} atOnce verb="Download" title="Download ${shown}" run=${download} />`}
      <${Ask} danger label="Delete" verb="Delete object" title="Delete object ${shown}?" run=${remove}>
        <p>This deletes ${link ? "the link" : "object"} ${shown} in bucket ${plain(bucket)} of account ${accountName(stream.account)}.</p>
      <//>
    </div>`;
  }
  return {
    prefix: `$O.${mirror ? "*" : bucket}.M.`,
    nameOf,
    tools: html`<${Ask} verb="Upload" title="Upload to ${plain(bucket)}" run=${upload}>
      <label>File<input type="file" name="file" required /></label>
      <${Field} label="Name (defaults to the file name)" name="name" />
      <${Field} label="Description" name="description" />
    <//>`,
    columns: [
      { title: "Object", cell: about },
      { title: "Size", kind: "number", cell: sizeOf },
      { title: "Changed", kind: "short", cell: entry => time(entry.time) },
      { title: "Actions", cell: actions },
    ],
  };
}
