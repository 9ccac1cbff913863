// Logins with the tokens of a real OpenID Connect provider (the package oidc-provider), which only Trunkline has.

import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { AuthorizationError } from "@nats-io/transport-node";
import Provider from "oidc-provider";
import { check, checkEqual, collect } from "./bench.js";

const AUDIENCE = "urn:example:trunkline";
const SECRET = "s3cret";
/** The provider's clients, each with the claims that its tokens have. */
const CLAIMS = {
  admin: { groups: ["staff", "operators"] },
  ann: { groups: ["staff", "support"], region: "eu" },
  guest: { groups: ["visitors"] },
};

const configuration = (issuer) => `
jetstream { store_dir: store }
accounts { SHOP { jetstream: enabled } }
authorization {
  oidc: [{
    issuer: "${issuer}"
    audience: "${AUDIENCE}"
    rules: [
      { claims { groups: operators }, account: SHOP }
      { claims { groups: [support, sales] }, account: SHOP, permissions {
          publish: "chat.{{name}}.>"
          streams { ORDERS: { read: "orders.{{claim(region)}}.>" } }
      } }
    ]
  }]
}
`;

/** Lets a provider answer on this listener. It gives JWT access tokens for client credentials, for any audience. */
function provide(listener) {
  const issuer = `http://127.0.0.1:${listener.address().port}`;
  const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });
  const provider = new Provider(issuer, {
    // Such tokens need no storage, and the package warns of its default one.
    adapter: class {},
    cookies: { keys: [randomUUID()] },
    jwks: { keys: [privateKey.export({ format: "jwk" })] },
    clients: Object.keys(CLAIMS).map((name) => ({
      client_id: name,
      client_secret: SECRET,
      grant_types: ["client_credentials"],
      redirect_uris: [],
      response_types: [],
    })),
    features: {
      devInteractions: { enabled: false },
      clientCredentials: { enabled: true },
      resourceIndicators: {
        enabled: true,
        getResourceServerInfo: (_, audience) => ({ audience, scope: "", accessTokenFormat: "jwt" }),
      },
    },
    extraTokenClaims: (_, token) => CLAIMS[token.clientId],
    ttl: { ClientCredentials: 600 },
  });
  listener.on("request", provider.callback());
  return issuer;
}

async function tokenOf(issuer, client, audience = AUDIENCE) {
  const response = await fetch(`${issuer}/token`, {
    method: "POST",
    headers: { authorization: `Basic ${btoa(`${client}:${SECRET}`)}` },
    body: new URLSearchParams({ grant_type: "client_credentials", resource: audience }),
  });
  const answer = await response.json();
  check(response.ok, `the provider gives a token, not ${JSON.stringify(answer)}`);
  return answer.access_token;
}

/** The error with which a promise fails, or undefined. */
const errorOf = (promise) => promise.then(() => undefined, (error) => error);

async function logins(bench, server, issuer) {
  const admin = await bench.connect(server, { token: await tokenOf(issuer, "admin") });
  await (await jetstreamManager(admin)).streams.add({ name: "ORDERS", subjects: ["orders.>"] });
  for (const region of ["eu", "us"]) await jetstream(admin).publish(`orders.${region}.1`, `for ${region}`);
  const chat = collect(admin, "chat.>");
  await admin.flush();

  const ann = await bench.connect(server, { user: "anyone", pass: await tokenOf(issuer, "ann") });
  ann.publish("chat.bob.hello", "as another");
  ann.publish("chat.ann.hello", "as herself");
  await chat.count(1, "a message under the name in the token");
  checkEqual(chat.strings(), ["as herself"], "what the rule lets through");

  const { streams } = await jetstreamManager(ann, { checkAPI: false });
  const lastOf = (region) => streams.getMessage("ORDERS", { last_by_subj: `orders.${region}.1` });
  checkEqual((await lastOf("eu")).string(), "for eu", "a message within the grant");
  const denied = await errorOf(lastOf("us"));
  checkEqual(denied?.status, 403, `the refusal of a message outside the grant (${denied})`);

  const refused = {
    "another audience": await tokenOf(issuer, "admin", "urn:example:another"),
    "claims that fit no rule": await tokenOf(issuer, "guest"),
  };
  for (const [what, token] of Object.entries(refused)) {
    const error = await errorOf(bench.connect(server, { token }));
    check(error instanceof AuthorizationError, `a token with ${what} is refused, not: ${error ?? "accepted"}`);
  }
}

/** The configuration names only the issuer, so the server must find the keys by discovery. */
export async function oidc_provider(bench) {
  const folder = mkdtempSync(join(tmpdir(), "trunkline-clients-"));
  const listener = createServer().listen(0, "127.0.0.1");
  try {
    await once(listener, "listening");
    const issuer = provide(listener);
    const file = join(folder, "oidc.conf");
    writeFileSync(file, configuration(issuer));
    await logins(bench, await bench.server({ flags: ["-c", file] }), issuer);
  } finally {
    listener.close();
    listener.closeAllConnections();
    rmSync(folder, { recursive: true });
  }
}
