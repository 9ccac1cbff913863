// The login: a NATS connection of this page, to the console's own port or to the WebSocket listener.
// The credentials are only in memory, and go nowhere else.

import { html, useEffect, useState } from "./vendor/views.js";
import { Ask, Field } from "./dialogs.js";
import { plain, reason } from "./format.js";
import { accountName, noteAccountName, setCredentials } from "./polling.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/**
 * `account` is null if the user may not ask for it. `refusal` is the last one of the server. `link`
 * is aborted when the requests that are under way can get no response any more.
 * @typedef {{connection: import("./vendor/nats.js").Connection, nats: typeof import("./vendor/nats.js"), user: string, account: string | null, link: AbortController, refusal?: Error}} Session
 */

/** For the connection, and for the name of its account. A busy browser or a narrow link needs long. */
const LOGIN_WITHIN_MS = 20_000;

const { websocket = "", console: ownPort = "", guests } = document.body.dataset;
/** On the console's own port, the server names only a path: a proxy may stand before it. */
const isOnOwnPort = websocket.startsWith("/");
/** Where the login goes. Empty if the server has no WebSocket for this page. */
const ADDRESS = isOnOwnPort ? location.origin.replace("http", "ws") + websocket : websocket.replace("//:", `//${location.hostname}:`);

/** @type {Session | null} */
let session = null;
let farewell = "";
const changes = new EventTarget();

/** @type {(next: Session | null, why?: string) => void} */
function become(next, why = "") {
  [session, farewell] = [next, why];
  if (!next) setCredentials(null);
  changes.dispatchEvent(new Event("change"));
}

/** @type {() => Session | null} */
export function useSession() {
  const [, redraw] = useState(0);
  const drawn = session;
  useEffect(() => {
    const follow = () => redraw(count => count + 1);
    changes.addEventListener("change", follow);
    // An effect runs some time after the page is drawn, and a login may have ended by then.
    if (session !== drawn) follow();
    return () => changes.removeEventListener("change", follow);
  }, []);
  return session;
}

/** The session, unless it is known to be in another account. @type {(account?: string) => Session | null} */
export function useSessionIn(account) {
  const own = useSession();
  return own && (!account || own.account === null || own.account === account) ? own : null;
}

/** Says why there are no actions. @type {(props: {account?: string, to: string}) => View} */
export function LoginHint({ account, to }) {
  const own = useSession();
  return html`<p class="quiet">${own
    ? `You are logged in to account ${accountName(own.account ?? "")}. Log in to ${accountName(account ?? "")} to ${to}.`
    : `Log in to ${to}.`}</p>`;
}

/** A browser does not tell why a WebSocket has failed. The console's port answers a plain request with its reason. @type {(address: string) => Promise<string>} */
async function adviceFor(address) {
  if (isOnOwnPort && address === ADDRESS) {
    const answer = await fetch(websocket, { method: "POST", signal: AbortSignal.timeout(5000) }).catch(() => null);
    if (!answer) return "The server is not responding. Check that it is running.";
    if (answer.status === 403) return `The request was rejected: ${(await answer.text()).trim()}.`;
    return "Check that the server is below max_connections, and that any proxy in front of it forwards WebSocket requests.";
  }
  if (location.protocol === "https:" && address.startsWith("ws:")) return "A page with HTTPS needs an address that begins with wss://.";
  const trust = address.startsWith("ws:") ? "" : ", that this browser trusts its certificate";
  return `Check that a WebSocket listener is at this address${trust}, and that it allows the origin ${location.origin}.`;
}

/**
 * Connects, or fails as soon as the server refuses. Unless the credentials are the reason, the library
 * would drop the server's error, and wait for its timeout.
 * @type {(nats: Session["nats"], options: Row) => Promise<Session["connection"]>}
 */
const connect = (nats, options) => new Promise((resolve, reject) => {
  /** @type {(event: MessageEvent) => void} */
  function hear({ data }) {
    const refusal = /^-ERR '(?!Auth)(.*)'\r$/m.exec(new TextDecoder().decode(data))?.[1];
    if (refusal) reject(Object.assign(new Error(refusal), { name: "Refusal" }));
  }
  const listening = new AbortController();
  /** @type {(url: string) => Promise<Row>} */
  async function wsFactory(url) {
    const socket = new WebSocket(url);
    socket.addEventListener("message", hear, { signal: listening.signal });
    return { socket, encrypted: url.startsWith("wss:") };
  }
  // The library changes the options that it gets.
  nats.wsconnect({ ...options, wsFactory }).then(resolve, reject).finally(() => listening.abort());
});

/** @type {(error: Row, options: Row) => Promise<string>} */
async function whyNot(error, { servers, user, token, authenticator }) {
  if (error?.name === "Refusal") return `The server rejected the login: ${error.message}.`;
  if (!/Authorization|Authentication/.test(error?.name)) {
    return `No connection to ${servers}${error?.message ? ` (${error.message})` : ""}. ${await adviceFor(servers)}`;
  }
  if (/timeout/i.test(error.message)) return "The login took longer than the server allows. Try again, or raise the timeout in its authorization block.";
  return user || token || authenticator ? "The server rejected these credentials." : "This server needs credentials: a user and password, a token, or a file.";
}

/** The credentials of a login, as the HTTP gateway takes them. @type {(options: Row) => Parameters<typeof setCredentials>[0]} */
function forHttp({ user, pass = "", token, authenticator }) {
  /** @type {(nonce: string) => string} */
  const sign = nonce => `Nkey ${Object.entries({ nonce, ...authenticator(nonce) }).map(([name, value]) => `${name}="${value}"`).join(", ")}`;
  const bytesOf = (/** @type {string} */ text) => String.fromCharCode(...new TextEncoder().encode(text));
  if (authenticator) return { text: "Nkey", sign };
  return { text: token ? `Bearer ${bytesOf(token)}` : user ? `Basic ${btoa(bytesOf(`${user}:${pass}`))}` : "" };
}

/** @type {(values: Row) => Promise<void>} */
async function logIn({ address, user, password, token, file, prefix = "" }) {
  if (!address.trim()) throw new Error("This port has no login. Follow the advice above, or enter the address of a WebSocket listener under Connection.");
  // Most visits need no login, and so not this library.
  const nats = await import("./vendor/nats.js");
  /** @type {Row} */
  const options = { servers: address.trim(), name: "console", timeout: LOGIN_WITHIN_MS, ignoreClusterUpdates: true, inboxPrefix: prefix.trim() || undefined };
  if (file?.size) {
    const text = (await file.text()).trim().replaceAll("\r\n", "\n");
    const authenticator = text.startsWith("SU") ? nats.nkeyAuthenticator : nats.credsAuthenticator;
    options.authenticator = authenticator(new TextEncoder().encode(text.startsWith("SU") ? text : `${text}\n`));
  } else if (token) options.token = token;
  else if (user) Object.assign(options, { user, pass: password });
  const connection = await connect(nats, options).catch(async error => {
    throw new Error(await whyNot(error, options));
  });
  const known = await connection.request("$SYS.REQ.USER.INFO", "", { timeout: LOGIN_WITHIN_MS }).then(reply => reply.json().data, () => null);
  noteAccountName(known ?? {});
  /** @type {Session} */
  const own = { connection, nats, user: user || known?.user_name || (token ? "token" : known?.user) || "anonymous", account: known?.account ?? null, link: new AbortController() };
  // The login as a guest and that of the dialog may overlap.
  const earlier = session;
  if (isOnOwnPort && options.servers === ADDRESS) setCredentials(forHttp(options));
  become(own);
  earlier?.connection.close();
  connection.closed().then(error => session === own && become(null, error ? `Logged out: ${reason(error)}` : ""));
  (async () => {
    for await (const status of connection.status()) {
      own.refusal = status.error ?? own.refusal;
      if (!["disconnect", "reconnect"].includes(status.type)) continue;
      own.link.abort();
      own.link = new AbortController();
    }
  })();
}

/** How to get a login on a monitoring port that has none. @type {() => View} */
function NoListener() {
  const url = ownPort.replace(/\/\/(0\.0\.0\.0|\[::\]):/, `//${location.hostname}:`);
  return html`<p class="warning">This is the monitoring port, which has no login. ${url
    ? html`Open the console's own port, <a href=${url + location.hash}>${url}</a>.`
    : html`Start the server with <code>--console 8280</code>, and open <code>http://127.0.0.1:8280</code> on its machine.`}</p>`;
}

/** @type {() => View} */
export function Login() {
  const own = useSession();
  if (own) {
    return html`<span>${plain(own.user)} ${own.account && html`<span class="quiet">in ${accountName(own.account)}</span>`}</span>
      <button type="button" onClick=${() => own.connection.close()}>Log out</button>`;
  }
  const isExposed = ADDRESS.startsWith("ws:") && !["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);
  return html`${farewell && html`<span class="warning" role="alert">${farewell}</span>`}
    <${Ask} title="Log in as a NATS user" verb="Log in" run=${logIn}>
      <p class="quiet">The console acts with this user's permissions.</p>
      ${!ADDRESS && html`<${NoListener} />`}
      ${guests === "true" && html`<p>This server also lets you in without credentials. For that, leave the fields empty.</p>`}
      ${isExposed && html`<p class="warning">This connection has no TLS, so others on the network can read a password.</p>`}
      <${Field} label="User" name="user" autocomplete="username" />
      <${Field} label="Password" name="password" type="password" autocomplete="current-password" />
      <${Field} label="Or a token" name="token" type="password" />
      <label>Or a file with credentials or an nkey seed<input type="file" name="file" /></label>
      <details><summary>Connection</summary>
        <${Field} label="WebSocket address" name="address" value=${ADDRESS} />
        <${Field} label="Inbox prefix" name="prefix" placeholder="_INBOX" />
      </details>
    <//>`;
}

if (guests === "true") logIn({ address: ADDRESS }).catch(error => session || become(null, reason(error)));
