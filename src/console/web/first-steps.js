// The first steps on a server without streams: create one, publish a message, and read it back.

import { html, useEffect, useState } from "./vendor/views.js";
import { streamLink } from "./address.js";
import { Form } from "./dialogs.js";
import { PROGRAMS, STREAM, SUBJECT, SUBJECTS } from "./first-programs.js";
import { reason } from "./format.js";
import { api, getMessage, store } from "./jetstream.js";
import { LoginHint, useSession } from "./login.js";
import { MessageView } from "./messages.js";
import { refresh, useList } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./jetstream.js").Message} Message */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {(props: {session: Session}) => View} */
function Steps({ session }) {
  const [isCreated, setCreated] = useState(false);
  const [message, setMessage] = useState(/** @type {Message | null} */ (null));
  const [error, setError] = useState("");
  /** @type {(step: Promise<void>) => Promise<void>} */
  const attempt = step => step.then(() => setError(""), failure => setError(reason(failure))).then(refresh);
  async function create() {
    await api(session, `STREAM.CREATE.${STREAM}`, { name: STREAM, subjects: [SUBJECTS] });
    setCreated(true);
  }
  /** @type {(payload: string) => Promise<void>} */
  async function publishAndRead(payload) {
    const { stream, seq } = await store(session, SUBJECT, payload);
    setMessage(await getMessage(session, stream, { seq }));
  }
  return html`
    <h3>1. Create a stream</h3>
    <div class="row">
      <span>The stream <code>${STREAM}</code> stores each message whose subject matches <code>${SUBJECTS}</code></span>
      ${isCreated
        ? html`<span class="good" role="status">Created</span>`
        : html`<button type="button" class="main" onClick=${() => attempt(create())}>Create stream</button>`}
    </div>
    <h3>2. Publish a message</h3>
    <${Form} class="row" run=${(/** @type {Record<string, string>} */ { payload }) => attempt(publishAndRead(payload))}>
      <label>To <code>${SUBJECT}</code> <input name="payload" autocomplete="off" defaultValue="Hello, world" /></label>
      <button class=${isCreated && !message ? "main" : undefined} disabled=${!isCreated}>Publish</button>
    <//>
    ${error && html`<p class="critical" role="alert">${error}</p>`}
    <h3>3. Read it from the stream</h3>
    ${message
      ? html`<${MessageView} message=${message}>${session.account && streamLink(session.account, STREAM, `All messages of ${STREAM}`)}<//>`
      : html`<p class="quiet">The stored message appears here.</p>`}`;
}

/** Asks whether the cluster has streams. It is shown only until the answer is certain. @type {(props: {tell: (isEmpty: boolean) => void}) => View} */
function Probe({ tell }) {
  const { data } = useList("streams", { limit: 1 });
  useEffect(() => {
    if (data && (data.total || !data.silent)) tell(!data.total);
  }, [data]);
  return null;
}

/** The steps stay until the user leaves the page, although the first one makes a stream. @type {(props: {servers: Row[]}) => View} */
export function FirstSteps({ servers }) {
  const [wasEmpty, tell] = useState(/** @type {boolean | null} */ (null));
  const session = useSession();
  if (wasEmpty === null) return html`<${Probe} tell=${tell} />`;
  if (!wasEmpty || !servers.length) return null;
  if (!servers.some(server => server.stores)) return html`<p class="quiet">JetStream is off. To store messages in streams, start the server with <code>-js</code>.</p>`;
  return html`<section aria-label="First steps">
    <h2>First steps</h2>
    ${session ? html`<${Steps} session=${session} />` : html`<${LoginHint} to="create a stream, publish a message and read it back" />`}
    <h3>Example programs</h3>
    <p class="quiet">These connect to <code>127.0.0.1:4222</code> without credentials. Change that if your server differs.</p>
    ${PROGRAMS.map(({ language, file, command, code }) => html`<details>
      <summary>${language}</summary>
      <p class="quiet">Save this as <code>${file}</code> in an empty directory, and run <code>${command}</code></p>
      <pre class="program" aria-label=${`The program in ${language}`} role="figure">${code}</pre>
    </details>`)}
  </section>`;
}
