// The page with a trouble's remedy, and the buttons that silence a trouble or dismiss a loss.

import { html } from "./vendor/views.js";
import { link } from "./address.js";
import { Ask, Field } from "./dialogs.js";
import { plain, some } from "./format.js";
import { store } from "./jetstream.js";
import { useSession } from "./login.js";
import { askText, useLoaded } from "./polling.js";
import { Pending } from "./table.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */

/** @type {Record<string, number>} */
const SILENCES = { "1 hour": 3600, "8 hours": 8 * 3600, "1 day": 86_400, "7 days": 7 * 86_400, "30 days": 30 * 86_400 };

/** The buttons for troubles that are alike. The server decides whether the user may. @type {(props: {troubles: Row[]}) => View} */
export function Silencing({ troubles }) {
  const session = useSession();
  const [first] = troubles;
  if (!session || first.level === "notice" && !first.silenced_until) return null;
  /** @type {(seconds?: number) => Promise<void>} */
  const order = async seconds => {
    for (const trouble of troubles) await store(session, "$TRUNKLINE.SILENCE", JSON.stringify({ ...trouble, seconds }));
  };
  const what = troubles.length > 1 ? some(troubles.length, "alert") : "this alert";
  const ofAll = troubles.length > 1 ? ` all ${troubles.length}` : "";
  if (first.silenced_until) return html`<${Ask} atOnce verb=${`Unsilence${ofAll}`} title="Unsilence ${what}" run=${() => order(0)} />`;
  return html`
    ${troubles.every(trouble => trouble.last_loss) && html`<${Ask} verb=${`Dismiss${ofAll}`} title="Dismiss ${what}?" run=${() => order()}>
      <p>This applies to all users and to the metrics. Lost messages are still counted, and another loss raises the alert again.</p>
    <//>`}
    <${Ask} verb=${`Silence${ofAll}`} title="Silence ${what}?" run=${(/** @type {Row} */ { time }) => order(SILENCES[time])}>
      <p>This applies to all users and to the metrics. A silenced warning reappears if it becomes critical.</p>
      <${Field} label="Duration" name="time" options=${Object.keys(SILENCES)} />
    <//>`;
}

/** Code, emphasis and links are all the Markdown that a remedy has. @type {(text: string) => View} */
const inline = text => text.split(/(`[^`]+`|\*+[^*]+\*+|\[[^\]]+\]\([^)]+\))/).map(part => {
  const [, title, target] = /^\[([^\]]+)\]\(([^)]+)\)$/.exec(part) ?? [];
  if (target?.startsWith("#")) return link(title.replaceAll("`", "").replaceAll("\n", " "), "remedy", { kind: target.slice(1) });
  if (target) return html`${inline(title)} <span class="quiet">(${target.startsWith("../") ? `docs/${target.slice(3)}` : `docs/reference/${target}`})</span>`;
  if (part.startsWith("*")) return html`<em>${part.replaceAll("*", "")}</em>`;
  return part.startsWith("`") ? html`<code>${part.slice(1, -1)}</code>` : part;
});

/** The manual's section on a kind of trouble, which the server has built in. @type {(props: {place: import("./address.js").Place}) => View} */
export function Remedy({ place: { kind } }) {
  const answer = useLoaded(async () => ({ text: await askText("troubles.md", {}) }), []);
  /** @type {string[][]} */
  const sections = (answer.data?.text ?? "").split(/^#+ /m).map((/** @type {string} */ section) => section.trim().split(/(?:\r?\n){2}/));
  const [, ...paragraphs] = sections.find(([heading]) => heading === `\`${kind}\``) ?? ["", "This server's manual has no such alert."];
  return html`<section aria-label="Runbook">
    <h2>Runbook: <code>${plain(kind)}</code></h2>
    <${Pending} answer=${answer} />
    ${answer.data && paragraphs.map(paragraph => html`<p>${inline(paragraph)}</p>`)}
  </section>`;
}
