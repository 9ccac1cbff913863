// Follows a subject, and publishes or requests.

import { html, useEffect, useState } from "./vendor/views.js";
import { change, link } from "./address.js";
import { Field, Form } from "./dialogs.js";
import { plain, reason, some, span } from "./format.js";
import { checkedSubject, optionsOf, publish, received } from "./jetstream.js";
import { LoginHint, useSession } from "./login.js";
import { MessageView } from "./messages.js";

/** @typedef {import("./jetstream.js").Message} Message */
/** @typedef {import("./login.js").Session} Session */
/** @typedef {import("./vendor/views.js").View} View */

const SHOWN = 50;
const DRAW_EVERY_MS = 250;
/** A browser that gets more would be a slow consumer, and could slow the publishers down. */
const A_SECOND_MAX = 5000;

/** Nothing is followed before the operator says so: an address alone must not subscribe. @type {(props: {session: Session, subject: string}) => View} */
function Follow({ session, subject }) {
  const [followed, follow] = useState("");
  const [seen, see] = useState({ subject: "", messages: /** @type {Message[]} */ ([]), total: 0, error: "" });
  useEffect(() => {
    if (!followed) return;
    /** @type {Message[]} */
    const messages = [];
    let [total, drawn] = [0, 0];
    const draw = (error = "") => see({ subject: followed, messages: messages.slice(-SHOWN).reverse(), total: drawn = total, error });
    /** @type {(error: unknown) => void} */
    const stop = error => {
      draw(reason(error));
      follow("");
    };
    draw();
    try {
      const subscription = session.connection.subscribe(checkedSubject(followed, true), {
        callback(error, message) {
          if (error) return stop(error);
          messages.push({ ...received(message), time: new Date().toISOString() });
          if (messages.length > 2 * SHOWN) messages.splice(0, SHOWN);
          if (++total - drawn < A_SECOND_MAX) return;
          subscription.unsubscribe();
          stop("Stopped: messages arrive faster than the browser can show them. Subscribe to a narrower subject.");
        },
      });
      const timer = setInterval(() => total > drawn && draw(), DRAW_EVERY_MS);
      return () => {
        clearInterval(timer);
        subscription.unsubscribe();
      };
    } catch (error) {
      stop(error);
    }
  }, [session, followed]);
  /** @type {(values: Record<string, string>) => void} */
  function submit(values) {
    const wanted = values.subject.trim();
    change({ subject: wanted });
    follow(followed ? "" : wanted);
  }
  const isSubscribed = followed && followed === seen.subject;
  return html`<section aria-label="Subscribe">
    <h2>Subscribe to a subject</h2>
    <${Form} class="row" run=${submit}>
      <label>Subject <input name="subject" placeholder="orders.>" required spellcheck="false" readonly=${Boolean(followed)} defaultValue=${subject} /></label>
      <button class="main">${followed ? "Stop" : "Subscribe"}</button>
      ${(isSubscribed || seen.total > 0) && html`<span class="quiet">${some(seen.total, "message")}, the newest first</span>`}
    <//>
    ${seen.error && html`<p class="critical" role="alert">${seen.error}</p>`}
    ${seen.messages.map((message, age) => html`<${MessageView} key=${seen.total - age} message=${message} />`)}
  </section>`;
}

/** @type {(text: string) => string[][]} */
const headersOf = text => text.split("\n").filter(line => line.trim()).map(line => {
  if (!line.includes(":")) throw new Error(`A header needs a colon: ${line}`);
  return line.split(/:(.*)/, 2).map(part => part.trim());
});

/** @type {(props: {session: Session}) => View} */
function Publish({ session }) {
  const [outcome, tell] = useState(/** @type {View} */ (null));
  /** @type {(values: Record<string, string>) => Promise<void>} */
  async function submit(values) {
    tell(null);
    try {
      const [subject, options] = [checkedSubject(values.subject.trim()), optionsOf(session, headersOf(values.headers))];
      const began = performance.now();
      if (values.request) {
        const reply = { ...received(await session.connection.request(subject, values.payload, options)), time: new Date().toISOString() };
        return tell(html`<p class="good">Reply received after ${span((performance.now() - began) / 1000)}.</p><${MessageView} message=${reply} />`);
      }
      const refusal = await publish(session, subject, values.payload, options);
      if (refusal) throw refusal;
      tell(html`<p class="good">Published to ${plain(subject)}. Only a request shows whether a stream has stored it. ${link("Where did it go?", "trace", { subject })}</p>`);
    } catch (error) {
      tell(html`<p class="critical" role="alert">${reason(error)}</p>`);
    }
  }
  return html`<section aria-label="Publish">
    <h2>Publish or request</h2>
    <${Form} class="fields" run=${submit}>
      <${Field} label="Subject" name="subject" required />
      <${Field} label="Headers (one per line)" name="headers" rows=${2} placeholder="Name: value" />
      <${Field} label="Payload" name="payload" rows=${5} />
      <div class="row"><button class="main">Publish</button><button name="request" value="yes">Request</button></div>
    <//>
    <div role="status">${outcome}</div>
  </section>`;
}

/** @type {(props: {place: import("./address.js").Place}) => View} */
export function Live({ place }) {
  const session = useSession();
  if (!session) return html`<h2>Messages</h2><${LoginHint} to="subscribe, publish and send requests" />`;
  return html`<div class="columns"><${Follow} session=${session} subject=${place.subject ?? ""} /><${Publish} session=${session} /></div>`;
}
