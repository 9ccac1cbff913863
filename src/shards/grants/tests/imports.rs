//! Tests that neither `publish.allow` nor a grant gives access to an imported JetStream.

use super::*;
use trunkline_configuration::model::{
    Export, ExportKind, Import, ImportKind, RESPONSE_THRESHOLD, ResponseKind,
};

/// Builds accounts linked by a `chain` of imports, the last being the user's. Each imports a
/// service from the previous one, given as the exported and the local subject.
fn importing(chain: &[(&str, &str)]) -> Vec<model::Account> {
    let named = |number: usize| model::Account {
        name: format!("A{number}"),
        ..model::Account::default()
    };
    let mut all = builtin_accounts();
    all.push(named(all.len()));
    for (there, here) in chain {
        let exporter = all.len() - 1;
        all[exporter].exports.push(Export {
            subject: (*there).to_owned(),
            accounts: None,
            account_token_position: 0,
            kind: ExportKind::Service {
                responses: ResponseKind::Singleton,
                response_threshold: RESPONSE_THRESHOLD,
                latency: None,
            },
            allow_trace: false,
        });
        let mut importer = named(all.len());
        importer.imports.push(Import {
            from: AccountId::from_index(exporter).expect("they are few"),
            subject: (*there).to_owned(),
            kind: ImportKind::Service {
                to: Some((*here).to_owned()),
                share: false,
            },
            allow_trace: false,
        });
        all.push(importer);
    }
    all
}

/// The decision for a user with all rights on its own account's streams.
fn ruling_with(
    chain: &[(&str, &str)],
    subject: &str,
    reply: &str,
    body: &str,
) -> Option<GrantDecision> {
    let all = importing(chain);
    let own = AccountId::from_index(all.len() - 1).expect("they are few");
    let attempt = PublishAttempt {
        subject: subject.as_bytes(),
        reply: reply.as_bytes(),
        headers: b"",
        body: body.as_bytes(),
    };
    ruling_in(&all, own, "stream:*:read+consume+write+manage", attempt)
}

/// Chains of imports, and whether `open.far.x` leads to JetStream through them.
const CHAINS: [(&[(&str, &str)], bool); 7] = [
    (&[("help.>", "open.far.>")], false),
    (&[("help.>", "on.>"), ("on.>", "open.far.>")], false),
    (&[("$JS.API.>", "open.far.>")], true),
    (&[("$JS.API.STREAM.PURGE.S", "open.far.x")], true),
    (&[("$JS.ACK.>", "open.far.>")], true),
    (&[("$KV.b.>", "open.far.>")], true),
    (&[("$JS.API.>", "on.>"), ("on.>", "open.far.>")], true),
];

#[test]
fn no_message_goes_to_imported_jetstream() {
    for (chain, is_closed) in CHAINS {
        for (to, expected) in [("open.far.x", !is_closed), ("open.near.x", true)] {
            let push = format!(r#"{{"config":{{"deliver_subject":"{to}"}}}}"#);
            let letters = format!(r#""trunkline.dead_letter_subject":"{to}""#);
            let letters = format!(r#"{{"config":{{"metadata":{{{letters}}}}}}}"#);
            let backup = format!(r#"{{"deliver_subject":"{to}"}}"#);
            let republish = format!(r#"{{"republish":{{"dest":"{to}"}}}}"#);
            for (subject, reply, body) in [
                (to, "", ""),
                ("$JS.API.INFO", to, ""),
                ("$JS.API.CONSUMER.CREATE.S", "", push.as_str()),
                ("$JS.API.CONSUMER.CREATE.S", "", letters.as_str()),
                ("$JS.API.STREAM.SNAPSHOT.S", "", backup.as_str()),
                ("$JS.API.STREAM.UPDATE.S", "", republish.as_str()),
            ] {
                let found = ruling_with(chain, subject, reply, body).is_some();
                assert_eq!(found, expected, "{chain:?} {subject} {reply} {body}");
            }
        }
    }
}

#[test]
fn no_pass_covers_imported_jetstream() {
    let pass = |chain: &[(&str, &str)], subject: &str| match ruling_with(chain, subject, "", "") {
        Some(GrantDecision::RouteAndCache(pass, _)) => Some(pass),
        _ => None,
    };
    let exactly = |subject: &str| Some(Pass::Literal(subject.as_bytes().into()));
    let below = |stem: &str| Some(Pass::Prefix(stem.as_bytes().into()));
    for (chain, is_closed) in CHAINS {
        let expected = if is_closed {
            exactly("open.near.x")
        } else {
            below("open.")
        };
        assert_eq!(pass(chain, "open.near.x"), expected, "{chain:?}");
        assert_eq!(pass(chain, "s.x"), below("s."), "{chain:?}");
    }

    // The import lies within the subjects of the user's own stream.
    let within_stream = [("$JS.API.>", "s.far.>")];
    assert_eq!(pass(&within_stream, "s.x"), exactly("s.x"));
    assert_eq!(pass(&within_stream, "s.far.INFO"), None);

    // The user chooses the first token in the other account.
    let any = [("*.*", "open.*.*")];
    assert_eq!(pass(&any, "open.help.x"), exactly("open.help.x"));
    assert_eq!(pass(&any, "open.$KV.x"), None);
}
