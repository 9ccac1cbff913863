//! Every listener against every way to log in, and against every rule of a connection.

use super::callouts::{Service, callout_config};
use super::doors::Outcome::{Closed, Denied, Full, Published, Rejected, TooLarge};
use super::doors::{Door, House, SUBJECT, TlsOptions, Visitor};
use super::realm::{FOR_EVER, Realm, WITHIN, admitted, knock};
use crate::support::tokens::{free, token};
use crate::support::websocket::WebSocket;
use crate::support::{Certificates, Launch};
use nkeys::KeyPair;
use serde_json::{Value, json};

on_both_servers!(
    a_user_of_certificates_needs_one_on_every_listener,
    passwords_tokens_and_nkeys_count_on_every_listener,
    rules_of_configured_users_hold_on_every_listener,
    rules_of_tokens_hold_on_every_listener,
    a_callout_decides_on_every_listener,
    operators_count_beside_a_token_of_the_websocket_port,
    a_client_without_connect_passes_the_same_checks,
);

const MAP: &str = "verify_and_map: true";

fn house<'a>(launch: &Launch, certificates: &'a Certificates, config: &str) -> House<'a> {
    House::start(launch, certificates, TlsOptions::all(""), config)
}

fn named(user: &str, password: &str) -> Visitor<'static> {
    Visitor::saying(json!({"user": user, "pass": password}))
}

fn a_user_of_certificates_needs_one_on_every_listener(launch: Launch) {
    let certificates = Certificates::create();
    certificates.issue_client("svc", "svc@example.com");
    certificates.issue_client("eve", "eve@example.com");
    let users = r#"authorization { timeout: 60, users: [ { user: "svc@example.com" } ] }"#;
    let none = TlsOptions::all("");
    for (tls, mapping) in [
        // A gateway beside this client port is refused with the configuration.
        (
            TlsOptions {
                client: MAP,
                gateway: None,
                ..none
            },
            &[Door::Tls][..],
        ),
        (
            TlsOptions {
                websocket: MAP,
                ..none
            },
            &[Door::Websocket, Door::WebsocketOverHttp2],
        ),
        (
            TlsOptions {
                gateway: Some(MAP),
                ..none
            },
            &[Door::Gateway],
        ),
        (
            TlsOptions {
                console: MAP,
                ..none
            },
            &[Door::Console],
        ),
    ] {
        if matches!(mapping, [Door::Gateway | Door::Console]) && !launch.is_trunkline() {
            continue;
        }
        let house = House::start(&launch, &certificates, tls, users);
        for (certificate, where_mapped) in [
            (None, Closed),
            (Some("eve"), Rejected),
            (Some("svc"), Published),
        ] {
            let visitor = Visitor {
                certificate,
                ..named("svc@example.com", "")
            };
            house.expect_each(&format!("{certificate:?}"), &visitor, |door| {
                if mapping.contains(&door) {
                    where_mapped
                } else {
                    Rejected
                }
            });
        }
    }
}

fn passwords_tokens_and_nkeys_count_on_every_listener(launch: Launch) {
    let certificates = Certificates::create();
    let key = KeyPair::new_user();
    let stranger = KeyPair::new_user();
    let hash = bcrypt::hash("p", 4).expect("a hash");
    let by_token = |token: &str| Visitor::saying(json!({"auth_token": token}));
    let by_key = |signer| Visitor::signing(json!({"nkey": key.public_key()}), signer);
    for (rule, right, wrong) in [
        (
            "user: ann, password: p".to_owned(),
            named("ann", "p"),
            named("ann", ""),
        ),
        ("token: p".to_owned(), by_token("p"), by_token("q")),
        (
            format!("users: [ {{ user: ann, password: {hash:?} }} ]"),
            named("ann", "p"),
            named("ann", "q"),
        ),
        (
            format!("users: [ {{ nkey: {} }} ]", key.public_key()),
            by_key(&key),
            by_key(&stranger),
        ),
    ] {
        let house = house(
            &launch,
            &certificates,
            &format!("authorization {{ timeout: 60, {rule} }}"),
        );
        house.expect(&rule, &right, Published);
        house.expect(&rule, &wrong, Rejected);
        house.expect(&rule, &Visitor::default(), Rejected);
    }
}

fn rules_of_configured_users_hold_on_every_listener(launch: Launch) {
    let certificates = Certificates::create();
    let config = format!(
        "authorization {{ timeout: 60 }}
         no_auth_user: guest
         accounts {{
           A {{
             limits {{ max_payload: 10 }}
             users: [
               {{ user: ann, password: p }}
               {{ user: guest, permissions: {{ publish: {{ deny: {SUBJECT} }} }} }}
               {{ user: web, password: p, allowed_connection_types: [WEBSOCKET] }}
               {{ user: app, password: p, allowed_connection_types: [STANDARD] }}
               {{ user: far, password: p, proxy_required: true }}
             ]
           }}
           B {{ limits {{ max_connections: 1 }}, users: [ {{ user: bob, password: p }} ] }}
         }}"
    );
    let house = house(&launch, &certificates, &config);
    let sending = |bytes| Visitor {
        bytes,
        ..named("ann", "p")
    };
    house.expect("at max_payload", &sending(10), Published);
    house.expect("above max_payload", &sending(11), TooLarge);
    house.expect("permissions", &Visitor::default(), Denied);
    house.expect("proxy_required", &named("far", "p"), Rejected);
    house.expect_each("WEBSOCKET", &named("web", "p"), |door| {
        if door.is_websocket() {
            Published
        } else {
            Rejected
        }
    });
    house.expect_each("STANDARD", &named("app", "p"), |door| match door {
        Door::Plain | Door::Tls | Door::UnixSocket => Published,
        _ => Rejected,
    });
    let _first = admitted(knock(
        &house.server,
        json!({"user": "bob", "pass": "p"}),
        None,
    ));
    house.expect("max_connections", &named("bob", "p"), Full);
}

fn rules_of_tokens_hold_on_every_listener(launch: Launch) {
    let certificates = Certificates::create();
    let realm = Realm::new();
    let [user, revoked] = [(); 2].map(|()| KeyPair::new_user());
    let account = realm.account(json!({"revocations": {revoked.public_key(): FOR_EVER}}));
    let house = house(&launch, &certificates, &realm.config());
    let jwt = |user: &KeyPair, rules: &Value, base: Value| {
        let mut nats = free();
        for (name, value) in rules.as_object().into_iter().flatten() {
            nats[name] = value.clone();
        }
        json!({"jwt": token(&account, user, "user", nats, base)})
    };
    for (rules, expected) in [
        (json!({}), Published),
        (json!({"pub": {"deny": [SUBJECT]}}), Denied),
        (json!({"payload": 4}), TooLarge),
        (json!({"src": ["192.0.2.0/24"]}), Rejected),
        (
            json!({"times": [{"start": "03:00:00", "end": "03:00:00"}]}),
            Rejected,
        ),
        (json!({"allowed_connection_types": ["MQTT"]}), Rejected),
        (
            json!({"allowed_connection_types": ["UNHEARD_OF"]}),
            Rejected,
        ),
        (json!({"proxy_required": true}), Rejected),
    ] {
        let visitor = Visitor {
            bytes: 5,
            ..Visitor::signing(jwt(&user, &rules, json!({})), &user)
        };
        house.expect(&rules.to_string(), &visitor, expected);
    }
    let plain = |user| jwt(user, &Value::Null, json!({}));
    let expired = jwt(&user, &Value::Null, json!({"exp": 1}));
    let bearer = jwt(&user, &json!({"bearer_token": true}), json!({}));
    house.expect("a bearer", &Visitor::saying(bearer), Published);
    for (what, visitor) in [
        ("no token", Visitor::default()),
        ("no signature", Visitor::saying(plain(&user))),
        (
            "another's signature",
            Visitor::signing(plain(&user), &revoked),
        ),
        ("revoked", Visitor::signing(plain(&revoked), &revoked)),
        ("expired", Visitor::signing(expired, &user)),
    ] {
        house.expect(what, &visitor, Rejected);
    }
}

fn a_callout_decides_on_every_listener(launch: Launch) {
    let certificates = Certificates::create();
    let issuer = KeyPair::new_account();
    let house = house(&launch, &certificates, &callout_config(&issuer, ""));
    let mut service = Service::of_config(&house.server, issuer);
    let requests = 2 * house.doors.len();
    let serving = std::thread::spawn(move || {
        for _ in 0..requests {
            if service.read()["connect_opts"]["pass"] == "right" {
                service.grant(json!({"pub": {"deny": [SUBJECT]}}), json!({}))
            } else {
                service.respond(json!({"error": "no"}))
            }
        }
        service
    });
    house.expect("granted", &named("ann", "right"), Denied);
    house.expect("a configured user", &named("guest", "gp"), Rejected);
    serving.join().expect("the service is asked each time");
}

fn operators_count_beside_a_token_of_the_websocket_port(launch: Launch) {
    let realm = Realm::new();
    let user = KeyPair::new_user();
    let block = r#"websocket { listen: "127.0.0.1:-1", no_tls: true, authorization { token: t, timeout: 60 } }"#;
    let mut bearer = free();
    bearer["bearer_token"] = json!(true);
    let jwt = token(&realm.account(json!({})), &user, "user", bearer, json!({}));
    let server = realm.start(launch.config_line(block));
    let mut client = WebSocket::connect(server.websocket(), "");
    client.line();
    client.say("CONNECT {\"verbose\":false,\"auth_token\":\"t\"}\r\nPING\r\n");
    assert_eq!(client.line(), "-ERR 'Authorization Violation'");
    WebSocket::join(
        server.websocket(),
        "",
        &json!({"verbose": false, "jwt": jwt}).to_string(),
    );
}

fn a_client_without_connect_passes_the_same_checks(launch: Launch) {
    let certificates = Certificates::create();
    let config = "no_auth_user: guest\nauthorization { timeout: 60 }
        accounts { A { limits { max_payload: 2 }, users: [ { user: guest } ] } }";
    let launch = launch.config_line(config);
    let mapping = launch
        .clone()
        .config_line("allow_non_tls: true")
        .config_line(&certificates.block(MAP));
    for (launch, expected) in [
        (launch, "-ERR 'Maximum Payload Violation'"),
        (mapping, "-ERR 'Authorization Violation'"),
    ] {
        let server = launch.start().expect("the server starts");
        let mut client = server.connect();
        client.patience(WITHIN).line().expect("the server greets");
        client.publish(SUBJECT, b"abc");
        client.expect_line(expected);
    }
}

#[test]
fn grants_in_tags_hold_on_every_listener() {
    let certificates = Certificates::create();
    let realm = Realm::new();
    let user = KeyPair::new_user();
    let to_key = json!([{"subject": format!("$KV.b.{SUBJECT}")}]);
    let account = realm.account(json!({"mappings": {SUBJECT: to_key}}));
    let house = house(&Launch::trunkline(2), &certificates, &realm.config());
    for (grant, expected) in [
        (format!("bucket:b:write:{SUBJECT}"), Published),
        ("stream:s:read".to_owned(), Denied),
        ("stream:s:everything".to_owned(), Rejected),
    ] {
        let mut nats = free();
        nats["tags"] = json!([format!("trunkline.grant:{grant}")]);
        let jwt = token(&account, &user, "user", nats, json!({}));
        house.expect(
            &grant,
            &Visitor::signing(json!({"jwt": jwt}), &user),
            expected,
        );
    }
}

#[test]
fn pinned_certificates_and_the_limit_of_connections_hold_on_every_listener() {
    let certificates = Certificates::create();
    let launch = Launch::trunkline(2);
    certificates.issue_client("eve", "eve@example.com");
    let pins = format!("verify: true, pinned_certs: [{:?}]", "ab".repeat(32));
    let pinning = House::start(&launch, &certificates, TlsOptions::all(&pins), "");
    let visitor = Visitor {
        certificate: Some("eve"),
        ..Visitor::default()
    };
    pinning.expect_each("pinned_certs", &visitor, |door| match door {
        Door::Plain | Door::UnixSocket => Published,
        _ => Closed,
    });

    let full = house(&launch, &certificates, "max_connections: 1");
    let _first = admitted(knock(&full.server, json!({}), None));
    for door in &full.doors {
        let outcome = full.visit(*door, &Visitor::default());
        assert!(matches!(outcome, Full | Closed), "{door:?}: {outcome:?}");
    }
}
