//! Which responses of a callout count, what its service learns, and what its users are.

use super::realm::{
    FOR_EVER, Realm, UPDATE, WITHIN, admitted, is_admitted, knock, may_publish, member_of, unix_now,
};
use crate::links::mesh::poll;
use crate::support::tokens::{free, token};
use crate::support::websocket::WebSocket;
use crate::support::{Launch, RawClient, Server};
use nkeys::{KeyPair, XKey};
use serde_json::{Value, json};
use trunkline::claims::unverified_claims;

on_both_servers!(
    only_a_clear_response_of_the_issuer_counts,
    an_encrypted_response_needs_no_known_signer,
    a_response_for_a_foreign_account_is_refused,
    an_empty_name_among_the_auth_users_skips_nothing,
    the_request_has_the_cluster_and_the_default_user,
    the_request_has_the_sentinel_and_the_name_of_the_client,
    a_client_without_connect_is_delegated,
    a_sentinel_without_subscriptions_is_refused,
    a_sentinel_must_still_hold_when_the_service_answers,
    a_user_without_a_name_keeps_that_of_its_client,
);

/// The service, with the request that it has read last.
pub(super) struct Service {
    client: RawClient,
    issuer: KeyPair,
    reply: String,
    request: Value,
}

impl Service {
    fn on(mut client: RawClient, issuer: KeyPair) -> Service {
        client.subscribe("$SYS.REQ.USER.AUTH");
        Service {
            client,
            issuer,
            reply: String::new(),
            request: Value::Null,
        }
    }

    /// The service of a server with [`callout_config`].
    pub(super) fn of_config(server: &Server, issuer: KeyPair) -> Service {
        Service::on(
            admitted(knock(server, json!({"user": "auth", "pass": "p"}), None)),
            issuer,
        )
    }

    pub(super) fn read(&mut self) -> Value {
        let message = self.client.message().expect("a request");
        self.take(message.reply, &message.body)
    }

    fn take(&mut self, reply: String, body: &[u8]) -> Value {
        self.reply = reply;
        self.request =
            unverified_claims(&String::from_utf8_lossy(body)).expect("claims")["nats"].take();
        self.request.clone()
    }

    fn token(&self, signer: &KeyPair, kind: &str, nats: Value, base: Value) -> String {
        let user = KeyPair::from_public_key(self.request["user_nkey"].as_str().expect("a key"));
        token(signer, &user.expect("a key"), kind, nats, base)
    }

    /// A user of `APP`, or in operator mode of the account of the service.
    fn user(&self, nats: Value, mut base: Value) -> String {
        base["aud"] = json!("APP");
        self.token(&self.issuer, "user", nats, base)
    }

    fn response(&self, signer: &KeyPair, nats: Value) -> String {
        let base = json!({"aud": self.request["server_id"]["id"]});
        self.token(signer, "authorization_response", nats, base)
    }

    fn send(&mut self, body: impl AsRef<[u8]>) {
        self.client.publish(&self.reply, body.as_ref());
    }

    pub(super) fn respond(&mut self, nats: Value) {
        self.send(self.response(&self.issuer, nats));
    }

    pub(super) fn grant(&mut self, nats: Value, base: Value) {
        self.respond(json!({"jwt": self.user(nats, base)}));
    }
}

pub(super) fn callout_config(issuer: &KeyPair, more: &str) -> String {
    format!(
        "accounts {{
           AUTH {{ users: [ {{ user: auth, password: p }} ] }}
           APP {{
             default_permissions {{ publish: {{ deny: [secret] }} }}
             users: [ {{ user: guest, password: gp }} ]
           }}
         }}
         authorization {{
           timeout: 60
           auth_callout {{ issuer: {}, account: AUTH, auth_users: [auth, \"\"], {more} }}
         }}",
        issuer.public_key()
    )
}

fn start(launch: Launch, more: &str) -> (Server, Service) {
    let issuer = KeyPair::new_account();
    let server = launch.config_line(&callout_config(&issuer, more)).start();
    let server = server.expect("the server starts");
    let service = Service::of_config(&server, issuer);
    (server, service)
}

/// A server in operator mode, its service, and the token of its default sentinel.
fn start_with_operator(
    launch: Launch,
    realm: &Realm,
    signer: &KeyPair,
) -> (Server, Service, String) {
    let [own, sentinel] = [(); 2].map(|()| KeyPair::new_user());
    let account = realm.account(json!({
        "authorization": {"auth_users": [own.public_key()]},
        "signing_keys": [signer.public_key()],
        "default_permissions": {"pub": {"deny": ["secret"]}},
    }));
    let mut bearer = free();
    bearer["bearer_token"] = json!(true);
    let sentinel = token(&account, &sentinel, "user", bearer, json!({}));
    let server = realm.start(launch.config_line(&format!("default_sentinel: {sentinel}")));
    let jwt = token(&account, &own, "user", free(), json!({}));
    let service = Service::on(
        admitted(knock(&server, json!({ "jwt": jwt }), Some(&own))),
        account,
    );
    (server, service, sentinel)
}

fn ann(server: &Server) -> RawClient {
    knock(server, json!({"user": "ann"}), None)
}

fn only_a_clear_response_of_the_issuer_counts(launch: Launch) {
    let (server, mut service) = start(launch, "");
    let stranger = KeyPair::new_account();
    for (is_own, mut nats, expected) in [
        (true, json!({}), true),
        (false, json!({}), false),
        (
            false,
            json!({"issuer_account": service.issuer.public_key()}),
            false,
        ),
        (true, json!({"Error": "no"}), false),
        (true, json!({"error": {"code": 403}}), false),
        (true, json!({"issuer_account": "nonsense"}), false),
    ] {
        let client = ann(&server);
        let case = format!("{is_own} {nats}");
        service.read();
        nats["jwt"] = json!(service.user(json!({}), json!({})));
        service.send(service.response(if is_own { &service.issuer } else { &stranger }, nats));
        assert_eq!(is_admitted(client), expected, "{case}");
    }
}

fn an_encrypted_response_needs_no_known_signer(launch: Launch) {
    let own = XKey::new();
    let issuer = KeyPair::new_account();
    let config = callout_config(&issuer, &format!("xkey: {}", own.public_key()));
    let server = launch
        .config_line(&config)
        .start()
        .expect("the server starts");
    let connect = json!({"user": "auth", "pass": "p", "headers": true});
    let mut service = Service::on(admitted(knock(&server, connect, None)), issuer);
    for is_encrypted in [false, true] {
        let client = ann(&server);
        let message = service.client.message().expect("a request");
        let end = memchr::memmem::find(&message.body, b"\r\n\r\n").expect("headers");
        let headers = String::from_utf8_lossy(&message.body[..end]).into_owned();
        let theirs =
            XKey::from_public_key(headers.rsplit(' ').next().expect("a key")).expect("a key");
        service.take(
            message.reply,
            &own.open(&message.body[end + 4..], &theirs)
                .expect("our box"),
        );
        let nats = json!({"jwt": service.user(json!({}), json!({}))});
        let response = service.response(&KeyPair::new_account(), nats);
        if is_encrypted {
            service.send(own.seal(response.as_bytes(), &theirs).expect("a box"))
        } else {
            service.send(response)
        }
        assert_eq!(is_admitted(client), is_encrypted);
    }
}

fn a_response_for_a_foreign_account_is_refused(launch: Launch) {
    let realm = Realm::new();
    let signer = KeyPair::new_account();
    let stranger = KeyPair::new_account();
    let (server, mut service, _) = start_with_operator(launch, &realm, &signer);
    let own = service.issuer.public_key();
    for (signer, account, expected) in [
        (&signer, own.clone(), true),
        (&signer, stranger.public_key(), false),
        (&stranger, own, false),
    ] {
        let client = ann(&server);
        service.read();
        let nats = json!({"jwt": service.user(free(), json!({})), "issuer_account": account});
        service.send(service.response(signer, nats));
        assert_eq!(is_admitted(client), expected, "{account}");
    }
}

fn an_empty_name_among_the_auth_users_skips_nothing(launch: Launch) {
    let (server, mut service) = start(launch.clone(), "");
    let client = knock(&server, json!({"pass": "only"}), None);
    assert_eq!(service.read()["connect_opts"]["pass"], "only");
    service.grant(json!({}), json!({}));
    admitted(client);

    // The token of the WebSocket port does not get a client past the service.
    let issuer = KeyPair::new_account();
    let config = format!(
        "websocket {{ listen: \"127.0.0.1:-1\", no_tls: true, authorization {{ token: t }} }}
         authorization {{
           user: auth, password: p, timeout: 60
           auth_callout {{ issuer: {}, auth_users: [auth, \"\"] }}
         }}",
        issuer.public_key()
    );
    let server = launch
        .config_line(&config)
        .start()
        .expect("the server starts");
    let mut service = Service::of_config(&server, issuer);
    let mut client = WebSocket::connect(server.websocket(), "");
    client.line();
    client.say("CONNECT {\"verbose\":false,\"auth_token\":\"t\"}\r\nPING\r\n");
    service.read();
    service.respond(json!({"error": "no"}));
    assert_eq!(client.line(), "-ERR 'Authorization Violation'");
}

fn the_request_has_the_cluster_and_the_default_user(launch: Launch) {
    let more = "no_auth_user: guest\ncluster { name: east, listen: \"127.0.0.1:-1\" }";
    let (server, mut service) = start(launch.config_line(more), "");
    let _client = knock(&server, json!({}), None);
    let request = service.read();
    assert_eq!(request["server_id"]["cluster"], "east");
    assert_eq!(request["client_info"]["user"], "guest");
    assert_eq!(
        request["connect_opts"],
        json!({"user": "guest", "pass": "gp", "protocol": 0})
    );
}

fn the_request_has_the_sentinel_and_the_name_of_the_client(launch: Launch) {
    let realm = Realm::new();
    let (server, mut service, sentinel) =
        start_with_operator(launch, &realm, &KeyPair::new_account());
    let client = ann(&server);
    let request = service.read();
    assert_eq!(request["client_info"]["user"], "ann");
    assert_eq!(request["connect_opts"]["jwt"], sentinel);
    service.grant(free(), json!({}));
    // The default permissions in the token of an account do hold for the users of a callout.
    assert!(!may_publish(&mut admitted(client), "secret"));
}

fn a_client_without_connect_is_delegated(launch: Launch) {
    let (server, mut service) = start(launch.config_line("no_auth_user: guest"), "");
    for (expires_in, expected) in [(None, "-ERR 'Authorization Violation'"), (Some(4), "PONG")] {
        let mut client = server.connect();
        client.patience(WITHIN).line().expect("the server greets");
        client.send(b"PING\r\n").expect("the server reads");
        assert_eq!(service.read()["client_info"]["user"], "guest");
        match expires_in {
            Some(seconds) => service.grant(json!({}), json!({"exp": unix_now() + seconds})),
            None => service.respond(json!({"error": "no"})),
        }
        client.expect_line(expected);
        if expires_in.is_some() {
            client.expect_line("-ERR 'User Authentication Expired'");
        }
    }
}

fn a_user_without_a_name_keeps_that_of_its_client(launch: Launch) {
    let (server, mut service) = start(launch, "");
    let client = ann(&server);
    service.read();
    service.grant(json!({}), json!({"name": ""}));
    let mut client = admitted(client);
    assert_eq!(client.ask("$SYS.REQ.USER.INFO", "")["data"]["user"], "ann");
    assert!(
        may_publish(&mut client, "secret"),
        "default permissions are for configured users"
    );
}

fn a_sentinel_must_still_hold_when_the_service_answers(launch: Launch) {
    let realm = Realm::new();
    let server = realm.start(launch);
    let mut admin = member_of(&server, &realm.system);
    for case in ["unchanged", "revoked", "signer", "expired"] {
        let [own, sentinel] = [(); 2].map(|()| KeyPair::new_user());
        let signer = KeyPair::new_account();
        let mut nats = json!({
            "authorization": {"auth_users": [own.public_key()]},
            "signing_keys": [signer.public_key()],
        });
        let account = realm.account(nats.clone());
        let jwt = token(&account, &own, "user", free(), json!({}));
        let client = admitted(knock(&server, json!({ "jwt": jwt }), Some(&own)));
        let mut service = Service::on(client, account);
        let mut rights = free();
        rights["issuer_account"] = json!(service.issuer.public_key());
        let expires = if case == "expired" { unix_now() + 4 } else { 0 };
        let jwt = token(&signer, &sentinel, "user", rights, json!({"exp": expires}));
        let mut client = knock(&server, json!({ "jwt": jwt }), Some(&sentinel));
        service.read();
        match case {
            "revoked" => nats["revocations"] = json!({sentinel.public_key(): FOR_EVER}),
            "signer" => nats["signing_keys"] = json!([]),
            _ => nats["tags"] = json!(["new"]),
        }
        let pushed = admin.ask(UPDATE, &realm.token(&service.issuer, nats));
        assert_eq!(pushed["data"]["code"], 200);
        assert!(poll(|| unix_now() > expires));
        service.grant(free(), json!({}));
        // nats-server closes some of these connections without a word.
        let is_let_in = match client.line() {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => false,
            line => !line.expect("an answer").starts_with(b"-ERR"),
        };
        assert_eq!(is_let_in, case == "unchanged", "{case}");
    }
}

#[test]
fn a_user_that_has_ended_before_it_is_let_in_does_nothing() {
    let realm = Realm::new();
    let account = realm.account(json!({}));
    let user = KeyPair::new_user();
    let server = realm.start(Launch::trunkline(1));
    let jwt = token(&account, &user, "user", free(), json!({"exp": -5}));
    let mut client = knock(&server, json!({ "jwt": jwt }), Some(&user));
    client.expect_line("-ERR 'User Authentication Expired'");
}

fn a_sentinel_without_subscriptions_is_refused(launch: Launch) {
    let realm = Realm::new();
    let user = KeyPair::new_user();
    let (server, service, _) = start_with_operator(launch, &realm, &KeyPair::new_account());
    let mut rights = free();
    rights["subs"] = json!(0);
    let jwt = token(&service.issuer, &user, "user", rights, json!({}));
    let mut client = knock(&server, json!({ "jwt": jwt }), Some(&user));
    client.expect_line("-ERR 'maximum subscriptions exceeded'");
}
