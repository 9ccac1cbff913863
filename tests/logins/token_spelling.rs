//! A token says the same to this server as to one in Go, however its JSON is written.

use super::realm::{
    FOR_EVER, Realm, UPDATE, admitted, is_admitted, knock, may_publish, member_of, user_of,
};
use crate::support::tokens::{sign, token};
use crate::support::{Launch, RawClient, Server};
use nkeys::KeyPair;
use serde_json::json;

on_both_servers!(
    restrictions_of_users_hold_in_any_spelling,
    restrictions_of_accounts_hold_in_any_spelling,
    warnings_about_a_token_hide_no_error,
    the_last_of_equal_options_counts_in_a_request,
);

/// A token with further fields at its top and in `nats`, each followed by a comma.
fn written(signer: &KeyPair, subject: &KeyPair, kind: &str, top: &str, nats: &str) -> String {
    let issuer = signer.public_key();
    let subject = subject.public_key();
    let claims = format!(
        r#"{{{top}"iss":"{issuer}","sub":"{subject}","nats":{{{nats}"type":"{kind}","version":2}}}}"#
    );
    sign(signer, r#"{"typ":"JWT","alg":"ed25519-nkey"}"#, &claims)
}

fn user_with(server: &Server, account: &KeyPair, top: &str, nats: &str) -> RawClient {
    let user = KeyPair::new_user();
    let nats = format!(r#""subs":-1,"payload":-1,{nats}"#);
    knock(
        server,
        json!({"jwt": written(account, &user, "user", top, &nats)}),
        Some(&user),
    )
}

fn restrictions_of_users_hold_in_any_spelling(launch: Launch) {
    let realm = Realm::new();
    let account = realm.account(json!({}));
    let server = realm.start(launch);
    for (nats, is_allowed) in [
        (r#""Pub":{"Deny":["x"]},"#, false),
        (r#""PUB":{"allow":["y"]},"#, false),
        (r#""pub":{"deny":["x"]},"pub":{"allow":[">"]},"#, false),
        (r#""pub":{"deny":["x"]},"Pub":null,"#, false),
        (r#""pub":{"deny":["z"],"DENY":["x"]},"#, false),
        (r#""pub":{"DENY":["x"],"deny":["z"]},"#, true),
        (r#""pub":{"deny":["x"],"deny":null},"#, true),
        (r#""Pub":{"deny":["X"]},"unheard_of":{"a":[[1]]},"#, true),
    ] {
        let mut client = admitted(user_with(&server, &account, "", nats));
        assert!(may_publish(&mut client, "y"), "{nats}");
        assert_eq!(may_publish(&mut client, "x"), is_allowed, "{nats}");
    }
    for nats in [r#""ſub":{"deny":["x"]},"#, r#""sub":{"deny":["x\t"]},"#] {
        let mut client = admitted(user_with(&server, &account, "", nats));
        client
            .send(b"SUB x 1\r\nPING\r\n")
            .expect("the server reads");
        client.expect_line("-ERR 'Permissions Violation for Subscription to \"x\"'");
    }
    for (top, nats) in [
        (r#""Exp":1,"#, ""),
        (r#""exp":1,"exp":null,"#, ""),
        (r#""NBF":4000000000,"#, ""),
        (r#""exp":"1","#, ""),
        (r#""type":5,"#, ""),
        ("", r#""Src":["192.0.2.0/24"],"#),
        ("", r#""Times":[{"Start":"03:00:00","End":"03:00:00"}],"#),
        ("", r#""Allowed_Connection_Types":["MQTT"],"#),
        ("", r#""PROXY_REQUIRED":true,"#),
        ("", r#""pub":[],"#),
        ("", r#""pub":{"deny":"x"},"#),
        ("", r#""pub":{"deny":"x","deny":[]},"#),
        ("", r#""pub":{"deny":["x",null]},"#),
    ] {
        assert!(
            !is_admitted(user_with(&server, &account, top, nats)),
            "{top}{nats}"
        );
    }
}

fn restrictions_of_accounts_hold_in_any_spelling(launch: Launch) {
    let realm = Realm::new();
    let account_with = |nats: &str| {
        let account = KeyPair::new_account();
        let nats = format!(r#""limits":{{"conn":-1,"subs":-1,"payload":-1}},{nats}"#);
        realm.write(
            &account,
            &written(&realm.operator, &account, "account", "", &nats),
        );
        account
    };
    let user = KeyPair::new_user();
    let role = KeyPair::new_account();
    let key = user.public_key();
    let revoking = account_with(&format!(
        r#""Revocations":{{"{key}":{FOR_EVER}}},"revocations":{{"U":1}},"#
    ));
    let no_bearers = account_with(r#""Limits":{"Disallow_Bearer":true},"#);
    let restricting = account_with(&format!(
        r#""Default_Permissions":{{"Pub":{{"Deny":["x"]}}}},"Mappings":{{"Old":[{{"Subject":"New"}}]}},
           "signing_keys":[{{"kind":"user_scope","key":"{}","Template":{{"Pub":{{"Deny":["y"]}}}}}}],"#,
        role.public_key()
    ));
    let server = realm.start(launch);

    let jwt = written(&revoking, &user, "user", "", r#""subs":-1,"#);
    assert!(!is_admitted(knock(
        &server,
        json!({ "jwt": jwt }),
        Some(&user)
    )));
    assert!(is_admitted(user_of(&server, &revoking)));
    assert!(!is_admitted(user_with(
        &server,
        &no_bearers,
        "",
        r#""bearer_token":true,"#
    )));
    assert!(is_admitted(user_of(&server, &no_bearers)));

    let mut client = member_of(&server, &restricting);
    assert!(!may_publish(&mut client, "x"));
    client.subscribe("New");
    client.publish("Old", b"");
    assert_eq!(client.message().expect("a message").subject, "New");
    let nats = format!(r#""Issuer_Account":"{}","#, restricting.public_key());
    let jwt = written(&role, &user, "user", "", &nats);
    assert!(!may_publish(
        &mut admitted(knock(&server, json!({ "jwt": jwt }), Some(&user))),
        "y"
    ));
}

fn warnings_about_a_token_hide_no_error(launch: Launch) {
    let realm = Realm::new();
    let shop = KeyPair::new_account();
    let other = KeyPair::new_account();
    let exports = json!([{"subject": "rates", "type": "stream", "token_req": true}]);
    let bank = realm.account(json!({ "exports": exports }));
    let server = realm.start(launch);
    let import = |subject: String| json!({"account": bank.public_key(), "subject": subject, "type": "stream", "to": "old"});
    // Each `to` is worth a warning. The last import has the activation token of another account.
    let mut imports: Vec<_> = (0..60).map(|number| import(format!("s{number}"))).collect();
    let mut stolen = import("rates".to_owned());
    let allowed = json!({"subject": "rates", "kind": "stream"});
    stolen["token"] = json!(token(&bank, &other, "activation", allowed, json!({})));
    imports.push(stolen);
    let text = realm.token(&shop, json!({ "imports": imports }));
    let answer = member_of(&server, &realm.system).ask(UPDATE, &text);
    assert_eq!(answer["error"]["code"], 500, "{answer}");
}

fn the_last_of_equal_options_counts_in_a_request(launch: Launch) {
    let realm = Realm::new();
    let server = realm.start(launch);
    let mut admin = member_of(&server, &realm.system);
    for body in [r#"{"LIMIT":5,"limit":7}"#, r#"{"limit":7,"limit":null}"#] {
        assert_eq!(
            admin.ask("$SYS.REQ.SERVER.PING.CONNZ", body)["data"]["limit"],
            7,
            "{body}"
        );
    }
}
