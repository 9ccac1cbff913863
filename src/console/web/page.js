// The frame of the console: its heading, which says whether anything is wrong, and its pages.

import { html, render, useEffect, useRef } from "./vendor/views.js";
import { Account, Accounts } from "./accounts.js";
import { href, query, useAddress } from "./address.js";
import { Alerts, countActive } from "./alerts.js";
import { Connection, Connections } from "./connections.js";
import { Consumer, Consumers } from "./consumers.js";
import { Failures } from "./failures.js";
import { plain, some } from "./format.js";
import { HistoryPage } from "./history.js";
import { Letters } from "./letters.js";
import { Live } from "./live.js";
import { Login } from "./login.js";
import { Overview } from "./overview.js";
import { needsLogin, urlOf, useList } from "./polling.js";
import { Server } from "./server.js";
import { Stores } from "./stores.js";
import { Stream, Streams } from "./streams.js";
import { Topology } from "./topology.js";
import { TracePage } from "./trace.js";
import { Remedy } from "./trouble-actions.js";

/** @typedef {import("./vendor/views.js").View} View */

/** Address, view, and title. One without a title belongs to the page before it. @type {[string, Function, string?][]} */
const PAGES = [
  ["", Overview, "Overview"],
  ["troubles", Alerts, "Alerts"], ["remedy", Remedy],
  ["history", HistoryPage, "History"],
  ["failures", Failures, "Failures"],
  ["streams", Streams, "Streams"], ["stream", Stream],
  ["consumers", Consumers, "Consumers"], ["consumer", Consumer],
  ["stores", Stores, "Stores"],
  ["letters", Letters, "Dead letters"],
  ["messages", Live, "Messages"],
  ["trace", TracePage, "Trace"],
  ["connections", Connections, "Connections"], ["connection", Connection],
  ["accounts", Accounts, "Accounts"], ["account", Account],
  ["topology", Topology, "Topology"],
  ["server", Server, "This server"],
];
/** Troubles on the first page. */
const TROUBLES_SHOWN = 100;

const root = /** @type {HTMLElement} */ (document.getElementById("console"));
const heading = plain(root.querySelector("h1")?.textContent);
const main = () => /** @type {HTMLElement} */ (document.querySelector("main"));

/** A browser may forbid storage. Then the theme lasts as long as the page. @type {(use: (storage: Storage) => void) => void} */
function withStorage(use) {
  try {
    use(localStorage);
  } catch (error) {
    if (!(error instanceof DOMException)) throw error;
  }
}

function switchTheme() {
  const present = document.documentElement.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
  const next = present === "dark" ? "light" : "dark";
  document.documentElement.dataset.theme = next;
  withStorage(storage => storage.setItem("theme", next));
}

/** The word and the colour of the heading. @type {(troubles: import("./polling.js").Answer) => [string, string]} */
function stateOf({ data, error }) {
  if (needsLogin({ error })) return ["not logged in", "quiet"];
  if (error) return ["no connection", "critical"];
  if (!data) return ["loading", "quiet"];
  const active = countActive(data);
  if (active) return [some(active, "alert"), data.rows[0].level];
  if (data.silent) return ["status incomplete", "warning"];
  return data.total ? [some(data.total, "notice"), "notice"] : ["no alerts", "good"];
}

/** @type {() => View} */
function Console() {
  const { page, place } = useAddress();
  const troubles = useList("troubles", { limit: TROUBLES_SHOWN, varied: true });
  const [word, level] = stateOf(troubles);
  const index = Math.max(0, PAGES.findIndex(([address]) => address === page));
  const [current, , title] = PAGES.slice(0, index + 1).filter(([, , text]) => text).at(-1) ?? PAGES[0];
  useEffect(() => {
    document.title = `${level === "good" ? "" : `(${word}) `}${title} – ${heading} – Trunkline`;
  }, [word, title]);
  // A page is made anew for another stream or connection, but not for another order or search.
  const { acc, stream, consumer, server, cid, failure, subject } = place;
  // On the History page, the account is a filter whose control must keep the focus.
  const key = page === "history" ? page : query({ page, acc, stream, consumer, server, cid, failure, subject: page === "letters" && subject });
  const shownKey = useRef(key);
  useEffect(() => {
    // The link that has led here is gone, and has taken the focus with it.
    if (shownKey.current !== key && document.activeElement === document.body) main().focus({ preventScroll: true });
    shownKey.current = key;
  }, [key]);
  return html`
    <header>
      <button type="button" class="skip" onClick=${() => main().focus()}>Skip to content</button>
      <div class="row">
        <h1><span class="product">Trunkline</span> ${heading}</h1>
        <span role="status"><a class="badge ${level}" href=${href("")}>${word}</a></span>
        <div class="row end"><${Login} /><button type="button" onClick=${switchTheme}>Toggle theme</button></div>
      </div>
      <nav aria-label="Pages">${PAGES.map(([address, , text]) => text && html`<a href=${href(address)} aria-current=${address === current ? "page" : undefined}>${text}</a>`)}</nav>
    </header>
    <main tabindex="-1"><${PAGES[index][1]} key=${key} place=${place} troubles=${troubles} /></main>
    <footer class="quiet">${document.body.dataset.home && html`<a href=${document.body.dataset.home}>Monitoring endpoints</a> · `}<a href=${urlOf("vendor/LICENSES.txt")}>Licences</a></footer>`;
}

addEventListener("keydown", event => {
  const search = /** @type {HTMLElement | null} */ (document.querySelector("input[type=search]"));
  const isTyping = event.target instanceof Element && event.target.closest("input, textarea, select, dialog");
  if (event.key !== "/" || isTyping || !search) return;
  event.preventDefault();
  search.focus();
});
withStorage(({ theme }) => theme && (document.documentElement.dataset.theme = theme));
root.replaceChildren();
render(html`<${Console} />`, root);
