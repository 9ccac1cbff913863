// The login: a NATS connection of this page, to the WebSocket listener. The credentials are only in
// memory, and go nowhere else.

import { html, useEffect, useState } from "./vendor/views.js";
import { Ask, Field } from "./dialogs.js";
import { plain, reason } from "./format.js";

/** @typedef {import("./format.js").Row} Row */
/** @typedef {import("./vendor/views.js").View} View */
/**
 * `account` is null if the user may not ask for it. `refusal` is the last one of the server.
 * @typedef {{connection: import("./vendor/nats.js").Connection, nats: typeof import("./vendor/nats.js"), user: string, account: string | null, refusal?: Error}} Session
 */

/** @type {Session | null} */
let session = null;
let farewell = "";
const changes = new EventTarget();

/** @type {(next: Session | null, why?: string) => void} */
function become(next, why = "") {
  [session, farewell] = [next, why];
  changes.dispatchEvent(new Event("change"));
}

/** @type {() => Session | null} */
export function useSession() {
  const [, redraw] = useState(0);
  useEffect(() => {
    const follow = () => redraw(count => count + 1);
    changes.addEventListener("change", follow);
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
    ? `You are logged in to account ${plain(own.account)}. Log in to ${plain(account)} to ${to}.`
    : `Log in to ${to}.`}</p>`;
}

/** @type {(values: Row) => Promise<void>} */
async function logIn({ address, user, password, token, file, prefix }) {
  // Most visits need no login, and so not this library.
  const nats = await import("./vendor/nats.js");
  /** @type {Row} */
  const options = { servers: address.trim(), name: "console", timeout: 5000, ignoreClusterUpdates: true, inboxPrefix: prefix.trim() || undefined };
  if (file.size) {
    const text = (await file.text()).trim().replaceAll("\r\n", "\n");
    const authenticator = text.startsWith("SU") ? nats.nkeyAuthenticator : nats.credsAuthenticator;
    options.authenticator = authenticator(new TextEncoder().encode(text.startsWith("SU") ? text : `${text}\n`));
  } else if (token) options.token = token;
  else if (user) Object.assign(options, { user, pass: password });
  const connection = await nats.wsconnect(options).catch(error => {
    const isRefusal = /Authorization|Authentication/.test(error?.name);
    throw new Error(isRefusal ? "The server refuses these credentials." : `No connection to ${options.servers}: ${reason(error)}`);
  });
  const known = await connection.request("$SYS.REQ.USER.INFO", "", { timeout: 2000 }).then(reply => reply.json().data, () => null);
  /** @type {Session} */
  const own = { connection, nats, user: user || known?.user_name || (token ? "token" : known?.user) || "anonymous", account: known?.account ?? null };
  become(own);
  connection.closed().then(error => session === own && become(null, error ? `Logged out: ${reason(error)}` : ""));
  (async () => {
    for await (const status of connection.status()) own.refusal = status.error ?? own.refusal;
  })();
}

/** @type {() => View} */
export function Login() {
  const own = useSession();
  if (own) {
    return html`<span>${plain(own.user)} ${own.account && html`<span class="quiet">in ${plain(own.account)}</span>`}</span>
      <button type="button" onClick=${() => own.connection.close()}>Log out</button>`;
  }
  const address = (document.body.dataset.websocket ?? "").replace("//:", `//${location.hostname}:`);
  const isExposed = address.startsWith("ws:") && !["localhost", "127.0.0.1", "[::1]"].includes(location.hostname);
  return html`${farewell && html`<span class="warning" role="alert">${farewell}</span>`}
    <${Ask} title="Log in as a NATS user" verb="Log in" run=${logIn}>
      <p class="quiet">The console can then do what this user may do, and nothing else.</p>
      ${!address && html`<p class="warning">This server has no WebSocket listener. Add <code>websocket { port: 8443, tls { … } }</code> to its configuration, or name that of another server below.</p>`}
      ${isExposed && html`<p class="warning">The listener has no TLS, so others on the network can read a password.</p>`}
      <${Field} label="User" name="user" autocomplete="username" />
      <${Field} label="Password" name="password" type="password" autocomplete="current-password" />
      <${Field} label="Or a token" name="token" type="password" />
      <label>Or a file with credentials or an nkey seed<input type="file" name="file" /></label>
      <details open=${!address}><summary>Connection</summary>
        <${Field} label="WebSocket address" name="address" value=${address} required />
        <${Field} label="Inbox prefix" name="prefix" placeholder="_INBOX" />
      </details>
    <//>`;
}
