// Starts the parts of the page. A part that is not on the screen sends no requests.

import { accounts } from "./accounts.js";
import { cluster } from "./cluster.js";
import { connections, limits, slowConsumers } from "./connections.js";
import { details } from "./details.js";
import { edges } from "./edges.js";
import { at } from "./figures.js";
import { isAsked } from "./questions.js";
import { replicas } from "./replicas.js";
import { look, show, tellLost, tellPaused } from "./server.js";
import { Stream } from "./stream.js";
import { streams } from "./streams.js";
import { refresh } from "./subjects.js";

let paused = false;

const stream = new Stream(event => {
  if (paused) return;
  limits(event);
  show(event);
  slowConsumers(event);
}, why => { if (!paused) tellLost(why); });

// Repeats a request while the part is on the screen. Part and request have the same name.
function whileSeen(part, seconds, question) {
  let seen = false;
  const ask = () => { if (seen && !paused && !document.hidden && !isAsked(part)) question(); };
  // Rates need two readings. The second one comes early.
  const begin = () => { ask(); if (seconds) setTimeout(ask, 1000); };
  new IntersectionObserver(entries => {
    seen = entries.at(-1).isIntersecting;
    begin();
  }).observe(at(part));
  document.addEventListener("visibilitychange", begin);
  at("pause").addEventListener("click", begin);
  if (seconds) setInterval(ask, seconds * 1000);
}

at("pause").addEventListener("click", () => {
  paused = !paused;
  at("pause").setAttribute("aria-pressed", String(paused));
  tellPaused(paused);
}, { capture: true });

// Settings are kept in the browser, if it allows that.
const chosen = {
  read(name) { try { return localStorage.getItem("trunkline." + name); } catch { return null; } },
  keep(name, value) { try { localStorage.setItem("trunkline." + name, value); } catch { /* Then they last as long as the page. */ } },
};

const theme = document.documentElement.dataset;
if (["light", "dark"].includes(chosen.read("theme"))) theme.theme = chosen.read("theme");
const dark = matchMedia("(prefers-color-scheme: dark)");
at("theme").addEventListener("click", () => {
  theme.theme = (theme.theme || (dark.matches ? "dark" : "light")) === "dark" ? "light" : "dark";
  chosen.keep("theme", theme.theme);
});

const past = at("past");
if ([...past.options].some(option => option.value === chosen.read("past"))) past.value = chosen.read("past");
past.addEventListener("change", () => { look(Number(past.value)); chosen.keep("past", past.value); });
look(Number(past.value));

// Speech input sometimes produces single letters by accident.
at("keys").checked = chosen.read("keys") !== "off";
at("keys").addEventListener("change", () => chosen.keep("keys", at("keys").checked ? "on" : "off"));

document.addEventListener("keydown", event => {
  if (!at("keys").checked || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.matches("select, input:not([type=checkbox])")) return;
  const keys = { p: () => at("pause").click(), t: () => at("theme").click(), s: () => at("sort").focus(), "/": () => at("search").focus() };
  const act = keys[event.key.toLowerCase()];
  if (act) { event.preventDefault(); act(); }
});

document.addEventListener("visibilitychange", () => {
  if (document.hidden) stream.shut(); else stream.open();
});

stream.open();
whileSeen("cluster", 2, cluster);
whileSeen("edges", 2, edges);
whileSeen("replicas", 2, replicas);
whileSeen("connections", 3, connections);
whileSeen("accounts", 2, accounts);
whileSeen("streams", 2, streams);
whileSeen("details", 2, details);
let looked = false;
whileSeen("subjects", 0, () => { if (!looked) { looked = true; refresh(); } });
