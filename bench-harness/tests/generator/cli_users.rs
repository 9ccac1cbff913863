//! `trunkline-bench run` as a restricted user, with each NATS authentication method.

use crate::broker::{api, api_with, start, start_with_jetstream};
use crate::command::{Ran, SHORT, ran};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bench_harness::server::RunningServer;
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::fs;
use tempfile::TempDir;

fn run(server: &RunningServer, arguments: &[&str]) -> Ran {
    let address = server.address.to_string();
    ran(&[&["run", "--server", &address][..], &SHORT, arguments].concat())
}

fn write(folder: &TempDir, name: &str, text: &str) -> String {
    let file = folder.path().join(name);
    fs::write(&file, text).unwrap();
    file.display().to_string()
}

const SERVERS: [&str; 2] = ["trunkline", "nats-server"];

#[test]
fn a_restricted_user_chooses_subjects_that_it_may_use() {
    const CONFIG: &str = r#"authorization { users: [{ user: ann, password: p, permissions: {
        publish: { allow: ["orders.eu.>", "alarms", "_INBOX_ann.>"] }
        subscribe: { allow: ["orders.eu.>", "alarms", "_INBOX_ann.>"] }
    } }] }"#;
    let folder = tempfile::tempdir().unwrap();
    for name in SERVERS {
        let server = start(name, folder.path(), CONFIG);
        let run = |arguments: &[&str]| {
            run(
                &server,
                &[&["--user", "ann", "--password", "p"][..], arguments].concat(),
            )
        };
        let rejected = run(&[]);
        assert_eq!(rejected.code, Some(2), "{rejected:?}");
        for told in ["Permissions Violation", "--prefix"] {
            assert!(rejected.err.contains(told), "{name}: {rejected:?}");
        }
        let prefix = ["--prefix", "orders.eu"];
        for more in [
            &["--subjects", "20", "--depth", "4", "--wildcards", "0.5"][..],
            &["--idle", "2", "--churn", "100", "--depth", "1"],
            &["--request", "--inbox-prefix", "_INBOX_ann"],
        ] {
            let ran = run(&[&prefix[..], more].concat());
            assert_eq!(ran.code, Some(0), "{name}: {more:?}: {ran:?}");
        }
        let exactly = run(&["--subject", "alarms", "--json", "-"]);
        assert_eq!(exactly.code, Some(0), "{name}: {exactly:?}");
        let record = exactly.json();
        assert_eq!(record["scenario"]["subjects"]["name"], "alarms");
        assert!(record["delivered"]["messages"].as_u64().unwrap() > 0);
    }
}

#[test]
fn an_existing_stream_on_the_chosen_subjects_is_reported() {
    for name in SERVERS {
        let folder = tempfile::tempdir().unwrap();
        let server = start_with_jetstream(name, folder.path(), "");
        let address = server.address;
        let stored = || api(address, "STREAM.INFO.orders")["state"]["messages"].take();
        api_with(
            address,
            "STREAM.CREATE.orders",
            r#"{"name":"orders","subjects":["orders.>","ev.*"]}"#,
        );

        let refused = run(&server, &["stream-publish-window", "--prefix", "orders.eu"]);
        assert_eq!(refused.code, Some(2), "{name}: {refused:?}");
        assert!(refused.err.contains(r#"stream "orders""#), "{refused:?}");
        assert_eq!(stored(), 0);

        for line in [
            "--prefix ev --depth 1",
            "--prefix orders --js-domain other",
            "--request --inbox-prefix orders.inbox",
        ] {
            let refused = run(&server, &Vec::from_iter(line.split(' ')));
            assert!(refused.err.contains("would fill it"), "{name}: {refused:?}");
        }
        // Only the response to the check itself has reached the chosen inbox.
        assert_eq!(stored(), 1);

        for (subjects, is_stored) in [
            (["--prefix", "orders.eu"], true),
            (["--subject", "orders.new"], true),
            (["--prefix", "loadtest"], false),
        ] {
            let arguments = [&subjects[..], &["--rate", "1k"]].concat();
            if is_stored {
                let before = stored();
                let refused = run(&server, &arguments);
                assert_eq!(refused.code, Some(2), "{name}: {refused:?}");
                assert_eq!(stored(), before);
            }

            let ran = run(
                &server,
                &[&arguments[..], &["--fill-existing-stream"]].concat(),
            );
            assert_eq!(ran.code, Some(0), "{name}: {ran:?}");
            let has_warning = ran.out.contains(r#"stream "orders""#);
            assert_eq!(has_warning, is_stored, "{name}: {ran:?}");
        }
    }
}

#[test]
fn an_nkey_user_signs_in() {
    let folder = tempfile::tempdir().unwrap();
    let ann = KeyPair::new_user();
    let eve = KeyPair::new_user();
    let config = format!(
        "authorization {{ users: [{{ nkey: {} }}] }}",
        ann.public_key()
    );
    let seed = write(&folder, "ann.nk", &ann.seed().unwrap());
    let other = write(&folder, "eve.nk", &eve.seed().unwrap());
    for name in SERVERS {
        let server = start(name, folder.path(), &config);
        let ran = run(&server, &["--nkey", &seed, "--publishers", "3"]);
        assert_eq!(ran.code, Some(0), "{name}: {ran:?}");
        let rejected = run(&server, &["--nkey", &other]);
        assert_eq!(rejected.code, Some(2), "{name}: {rejected:?}");
        assert!(
            rejected.err.contains("Authorization Violation"),
            "{rejected:?}"
        );
    }
    let open = start("nats-server", folder.path(), "");
    let rejected = run(&open, &["--nkey", &seed]);
    assert_eq!(rejected.code, Some(2), "{rejected:?}");
    assert!(
        rejected.err.contains("sent no nonce to sign"),
        "{rejected:?}"
    );
}

/// Builds a signed NATS JWT.
fn jwt(claims: &Value, issuer: &KeyPair) -> String {
    let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let header = json!({"typ": "JWT", "alg": "ed25519-nkey"});
    let signed = format!("{}.{}", part(&header), part(claims));
    let signature = issuer.sign(signed.as_bytes()).unwrap();
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
}

#[test]
fn the_user_of_a_credentials_file_signs_in() {
    let folder = tempfile::tempdir().unwrap();
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let user = KeyPair::new_user();
    let claims = |issuer: &KeyPair, subject: &KeyPair, nats: Value| {
        let claims = json!({
            "iss": issuer.public_key(), "sub": subject.public_key(), "name": "x", "iat": 1, "jti": "x", "nats": nats,
        });
        jwt(&claims, issuer)
    };
    let of_operator = claims(
        &operator,
        &operator,
        json!({"type": "operator", "version": 2}),
    );
    let limits = json!({
        "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1, "leaf": -1,
    });
    let of_account = json!({"type": "account", "version": 2, "limits": limits});
    let of_account = claims(&operator, &account, of_account);
    let may = json!({"allow": ["orders.eu.>"]});
    let of_user = json!({
        "type": "user", "version": 2, "pub": may, "sub": may, "subs": -1, "data": -1, "payload": -1,
    });
    let of_user = claims(&account, &user, of_user);
    let config = format!(
        "operator: {of_operator}\nresolver: MEMORY\nresolver_preload: {{ {}: {of_account} }}\n",
        account.public_key()
    );
    let creds = format!(
        "-----BEGIN NATS USER JWT-----\n{of_user}\n------END NATS USER JWT------\n\n\
         -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
        user.seed().unwrap()
    );
    let creds = write(&folder, "ann.creds", &creds);
    let server = start("nats-server", folder.path(), &config);
    let welcome = run(&server, &["--creds", &creds, "--prefix", "orders.eu"]);
    assert_eq!(welcome.code, Some(0), "{welcome:?}");
    let rejected = run(&server, &["--creds", &creds]);
    assert!(
        rejected.err.contains("Permissions Violation"),
        "{rejected:?}"
    );
}

#[test]
fn files_and_options_that_do_not_fit_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let empty = write(&folder, "empty", "");
    let seed = write(&folder, "ann.nk", &KeyPair::new_user().seed().unwrap());
    for (arguments, expected) in [
        (&["--nkey", "no-such-file"][..], "no-such-file: No such"),
        (&["--nkey", &empty], "contains no nkey seed"),
        (&["--creds", &seed], "use --nkey"),
        (&["--nkey", &seed, "--user", "ann"], "cannot be used with"),
        (
            &["--nkey", &seed, "--protocol", "mqtt"],
            "MQTT has no nkeys",
        ),
        (&["--prefix", "orders.>"], "`prefix` is \"orders.>\""),
        (&["--subject", "10k"], "looks like a number"),
        (
            &["--subject", "a", "--subjects", "2"],
            "cannot be used with",
        ),
        (&["--json", "-", "--csv", "-"], "the same file"),
    ] {
        let ran = ran(&[&["run"][..], arguments].concat());
        assert_eq!((ran.code, &*ran.out), (Some(2), ""), "{ran:?}");
        assert!(ran.err.contains(expected), "{arguments:?}: {ran:?}");
    }
}
