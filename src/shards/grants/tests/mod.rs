//! Tests the whole API, and every way in which a request can reach other data.

use super::*;
use trunkline_configuration::model::{self, builtin_accounts};
use trunkline_routing::auth::{InspectedConsumer, InspectedStream};

mod imports;

/// Whether user `ann` with these grants may send a message. Stream `S` has `s.>`, and `W` is a work
/// queue. Consumers are named after their properties.
fn ruling(
    tags: &str,
    subject: &str,
    reply: &str,
    headers: &str,
    body: &str,
) -> Option<GrantDecision> {
    let [subject, reply, headers, body] = [subject, reply, headers, body].map(str::as_bytes);
    let attempt = PublishAttempt {
        subject,
        reply,
        headers,
        body,
    };
    ruling_in(&builtin_accounts(), AccountId::GLOBAL, tags, attempt)
}

/// Authorizes an attempt by a user of the account `own`, whose grants are in `tags`.
fn ruling_in(
    accounts: &[model::Account],
    own: AccountId,
    tags: &str,
    attempt: PublishAttempt<'_>,
) -> Option<GrantDecision> {
    let tags: Vec<_> = tags
        .split(' ')
        .map(|it| format!("trunkline.grant:{it}"))
        .collect();
    let grants = Grants::from_tags(&tags).expect("valid").expect("grants");
    let mut written = model::Permissions::default().with_grants(grants);
    written.publish.allow = Some(vec!["open.>".to_owned(), "$JS.>".to_owned()]);
    let permissions = Permissions::new(&written.for_user("ann").expect("valid"));
    let accounts = Accounts::compile(accounts, AccountId::SYSTEM).expect("valid");
    let account = accounts.get(own).expect("it is there");
    let options = Options::default();
    let mut asked = Vec::new();
    loop {
        let judge = Authorizer {
            lookups: &asked,
            ..Authorizer::new(&permissions, account, &accounts, &options).expect("grants")
        };
        match judge.authorize(attempt) {
            Err(NotAllowed::NeedsLookup(topic)) => asked.push((topic.clone(), answer(&topic))),
            judged => return judged.ok(),
        }
    }
}

fn answer(topic: &LookupTarget) -> GrantLookupResult {
    let stream = |name: &str| {
        GrantLookupResult::Stream(Box::new(InspectedStream {
            name: name.to_owned(),
            subjects: vec![format!("{}.>", name.to_lowercase())],
            is_work_queue: name == "W",
            ..InspectedStream::default()
        }))
    };
    match topic {
        LookupTarget::Stream(name) => stream(name),
        LookupTarget::StreamForSubject(subject) if subject.starts_with("open.") => {
            GrantLookupResult::Failed(404, 10059, String::new())
        }
        LookupTarget::StreamForSubject(_) => stream("S"),
        LookupTarget::StoredSubject(..) => GrantLookupResult::StoredSubject(None),
        LookupTarget::List(..) => GrantLookupResult::Page(Vec::new()),
        LookupTarget::Consumer(_, name) if name == "new" => {
            GrantLookupResult::Failed(404, 10014, String::new())
        }
        LookupTarget::Consumer(_, name) if name == "silent" => GrantLookupResult::NoResponse,
        LookupTarget::Consumer(_, name) => GrantLookupResult::Consumer(InspectedConsumer {
            has_acks: false,
            is_durable: !name.contains("ephemeral"),
            filters: Vec::from_iter(name.contains("narrow").then(|| "s.ann".to_owned())),
            deliver_subject: String::new(),
            owner: ["ann", "bob"]
                .into_iter()
                .find(|it| name.contains(it))
                .map(str::to_owned),
        }),
    }
}

fn is_allowed(tags: &str, request: &str, body: &str) -> bool {
    ruling(tags, &format!("$JS.API.{request}"), "_INBOX.x", "", body).is_some()
}

#[test]
fn every_request_needs_a_grant_on_its_own_stream() {
    const ALL: &str = "read+consume+write+manage";
    for pattern in Call::patterns() {
        let request = pattern.replacen('*', "S", 1).replace(['*', '>'], "ann");
        let body = match &*request {
            "STREAM.SNAPSHOT.S" => r#"{"deliver_subject":"_INBOX.y"}"#,
            _ => "{}",
        };
        let names_stream = pattern.contains('*');
        let others = format!("stream:T:{ALL} bucket:S:{ALL} object_store:S:{ALL}");
        assert_eq!(
            is_allowed(&others, &request, body),
            !names_stream,
            "{request}"
        );
        let is_unchecked = request.starts_with("STREAM.RESTORE") || request == "STREAM.FILL.S";
        let needs_second_stream = request.starts_with("STREAM.REPUBLISH");
        assert_eq!(
            is_allowed(&format!("stream:S:{ALL}"), &request, body),
            !is_unchecked && !needs_second_stream,
            "{request}"
        );
        let is_for_writers = !names_stream || request == "STREAM.INFO.S";
        assert_eq!(
            is_allowed("stream:S:write", &request, body),
            is_for_writers,
            "{request}"
        );
    }
    for unknown in [
        "$JS.API.NEW.S",
        "$JS.API.META.LEADER.STEPDOWN",
        "$JS.other.API.INFO",
        "$JS.M.x",
    ] {
        assert_eq!(
            ruling(&format!("stream:*:{ALL}"), unknown, "", "", ""),
            None,
            "{unknown}"
        );
    }
}

#[test]
fn a_narrowed_reader_names_its_subjects() {
    for (request, body, expected) in [
        ("DIRECT.GET.S.s.ann", "", true),
        ("DIRECT.GET.S.s.*", "", false),
        ("DIRECT.GET.S", r#"{"seq":1}"#, false),
        (
            "DIRECT.GET.S",
            r#"{"seq":1,"batch":9,"next_by_subj":"s.ann"}"#,
            true,
        ),
        ("DIRECT.GET.S", r#"{"multi_last":["s.ann"]}"#, true),
        ("DIRECT.GET.S", r#"{"multi_last":["s.ann","s.bob"]}"#, false),
        ("DIRECT.GET.S", r#"{"multi_last":["s.ann",""]}"#, false),
        ("STREAM.MSG.GET.S", r#"{"last_by_subj":"s.ann"}"#, true),
        (
            "STREAM.MSG.GET.S",
            r#"{"last_by_subj":"s.ann","seq":1}"#,
            false,
        ),
        (
            "STREAM.MSG.GET.S",
            r#"{"multi_last":["s.ann"],"seq":1}"#,
            false,
        ),
        (
            "STREAM.MSG.GET.S",
            r#"{"last_by_subj":"s.ann","LAST_BY_SUBJ":"s.bob"}"#,
            false,
        ),
        ("STREAM.INFO.S", r#"{"subjects_filter":">"}"#, false),
        (
            "CONSUMER.CREATE.S",
            r#"{"config":{"filter_subject":"s.ann"}}"#,
            true,
        ),
        ("CONSUMER.CREATE.S", r#"{"config":{}}"#, false),
        ("CONSUMER.CREATE.S.new.s.ann", r#"{"config":{}}"#, false),
        (
            "CONSUMER.CREATE.S",
            r#"{"config":{"filter_subjects":["s.ann","s.bob"]}}"#,
            false,
        ),
        ("CONSUMER.MSG.NEXT.S.ann-narrow-ephemeral", "", true),
        ("CONSUMER.MSG.NEXT.S.ann-ephemeral", "", false),
        ("CONSUMER.MSG.NEXT.S.ann-narrow", "", false),
    ] {
        assert_eq!(
            is_allowed("stream:S:read:s.ann", request, body),
            expected,
            "{request} {body}"
        );
    }
}

#[test]
fn a_consumer_is_its_owners_or_shared() {
    const TAG: &str = "stream:S:read+consume";
    for (name, may_use, may_change) in [
        ("ann", true, true),
        ("shared", true, false),
        ("bob", false, false),
        ("ephemeral", false, false),
        ("silent", false, false),
    ] {
        let ack = ruling(TAG, &format!("$JS.ACK.S.{name}.1.1.1.1.0"), "", "", "");
        let answer = ruling(TAG, &format!("$JS.FC.S.{name}.1"), "", "", "");
        assert_eq!(
            [ack.is_some(), answer.is_some()],
            [may_use, may_use || name == "ephemeral"],
            "{name}"
        );
        for (request, expected) in [
            ("MSG.NEXT", may_use),
            ("INFO", may_use),
            ("DELETE", may_change),
            ("PAUSE", may_change),
            ("RESET", may_change),
        ] {
            let request = format!("CONSUMER.{request}.S.{name}");
            assert_eq!(is_allowed(TAG, &request, ""), expected, "{request}");
        }
        let update = format!(r#"{{"action":"update","config":{{"durable_name":"{name}"}}}}"#);
        assert_eq!(
            is_allowed(TAG, &format!("CONSUMER.CREATE.S.{name}"), &update),
            may_change
        );
        let unnamed = format!(r#"{{"config":{{"name":"{name}"}}}}"#);
        assert_eq!(
            is_allowed(TAG, "CONSUMER.CREATE.S", &unnamed),
            may_use,
            "{name}"
        );
    }
    let body = r#"{"config":{"durable_name":"new","metadata":{"trunkline.owner":"bob"}}}"#;
    let Some(GrantDecision::Rewrite(sent)) =
        ruling(TAG, "$JS.API.CONSUMER.CREATE.S.new", "", "", body)
    else {
        panic!("it may create a consumer");
    };
    let sent: serde_json::Value = serde_json::from_slice(&sent).expect("JSON");
    assert_eq!(sent["config"]["metadata"]["trunkline.owner"], "ann");
    assert_eq!(sent["action"], "create");
}

#[test]
fn no_setting_leads_to_other_data() {
    const TAG: &str = "stream:S:read+manage stream:T:read stream:W:read";
    for (config, expected) in [
        (r#""subjects":["s.>"]"#, true),
        (r#""subjects":["_INBOX.>"]"#, false),
        (r#""subjects":["*.x"]"#, false),
        (r#""subjects":["$JS.EVENT.>"]"#, false),
        (r#""subjects":["$KV.b.>"]"#, false),
        (r#""sources":[{"name":"T"}]"#, true),
        (r#""sources":[{"name":"U"}]"#, false),
        (r#""sources":[{"name":"W"}]"#, false),
        (
            r#""sources":[{"name":"T","external":{"api":"$JS.x.API"}}]"#,
            false,
        ),
        (r#""mirror":{"name":"T"}"#, false),
        (r#""republish":{"dest":"open.{{wildcard(1)}}"}"#, true),
        (r#""republish":{"dest":"t.>"}"#, false),
        (r#""republish":{"dest":"$KV.b.k"}"#, false),
    ] {
        assert_eq!(
            is_allowed(TAG, "STREAM.UPDATE.S", &format!("{{{config}}}")),
            expected,
            "{config}"
        );
    }
    for (stream, config, expected) in [
        ("T", r#""deliver_subject":"_INBOX.x""#, true),
        ("T", r#""deliver_subject":"open.x""#, true),
        ("T", r#""deliver_subject":"s.x""#, false),
        ("T", r#""deliver_subject":"$JS.API.STREAM.DELETE.U""#, false),
        (
            "T",
            r#""metadata":{"trunkline.dead_letter_subject":"open.x"}"#,
            true,
        ),
        (
            "T",
            r#""metadata":{"trunkline.dead_letter_subject":"$KV.b.k"}"#,
            false,
        ),
        ("T", r#""direct":true"#, false),
        ("T", r#""ack_policy":"explicit""#, true),
        ("W", r#""ack_policy":"explicit""#, false),
    ] {
        let body = format!(r#"{{"config":{{{config}}}}}"#);
        assert_eq!(
            is_allowed(TAG, &format!("CONSUMER.CREATE.{stream}"), &body),
            expected,
            "{config}"
        );
    }
}

#[test]
fn a_writer_stays_on_its_subjects() {
    const TAG: &str = "stream:S:write bucket:b:write:{{name}}.>";
    for (subject, reply, header, expected) in [
        ("s.x", "_INBOX.x", "", true),
        ("t.x", "", "", false),
        ("$KV.b.ann.k", "_INBOX_ann.x", "Nats-Rollup: sub", true),
        ("$KV.b.ann.*", "", "Nats-Rollup: sub", true),
        ("$KV.b.*.k", "", "Nats-Rollup: sub", false),
        ("open.*", "", "Nats-Rollup: sub", false),
        ("$KV.b.bob.k", "", "", false),
        ("$KV.c.ann.k", "", "", false),
        ("$KV.b.ann.k", "", "Nats-Rollup: all", false),
        ("$KV.b.ann.k", "$KV.b.bob.k", "", false),
        ("open.x", "t.x", "", false),
        ("s.x", "", "Nats-Schedule-Target: s.y", true),
        ("s.x", "", "Nats-Schedule-Target: t.y", false),
        ("s.x", "", "Nats-Schedule-Source: s.y", false),
    ] {
        let headers = format!("NATS/1.0\r\n{header}\r\n\r\n");
        let found = ruling(TAG, subject, reply, &headers, "");
        assert_eq!(found.is_some(), expected, "{subject} {reply} {header}");
        // A pass for the subject must not let a rejected message through.
        let is_plain = is_plain_envelope(reply.as_bytes(), headers.as_bytes(), b"_INBOX_ann.");
        assert!(expected || !is_plain || ruling(TAG, subject, "", "", "").is_none());
    }
}

#[test]
fn a_snapshot_needs_manage_and_read_on_the_whole_stream() {
    for (tags, expected) in [
        ("stream:S:manage+read", true),
        ("stream:S:manage", false),
        ("stream:S:manage+consume+write", false),
        ("stream:S:read+consume+write", false),
        ("stream:S:manage stream:S:read:s.ann", false),
        ("stream:S:manage:s.> stream:S:read", false),
        ("stream:S:manage stream:T:manage+read", false),
    ] {
        let body = r#"{"deliver_subject":"_INBOX.y"}"#;
        let begins = is_allowed(tags, "STREAM.SNAPSHOT.S", body);
        let ack = ruling(tags, "$JS.SNAPSHOT.ACK.S.id.1024.1", "", "", "");
        assert_eq!([begins, ack.is_some()], [expected; 2], "{tags}");
    }
}

#[test]
fn a_snapshot_goes_only_where_its_user_may_read_or_publish() {
    const TAG: &str = "stream:S:read+write+manage bucket:b:write";
    for (to, expected) in [
        ("_INBOX.y", true),
        ("_INBOX_ann.y", true),
        ("open.y", true),
        ("_INBOX_bob.y", false),
        ("t.y", false),
        ("s.y", false),
        ("$KV.b.k", false),
        ("$JS.API.STREAM.DELETE.T", false),
        ("$SYS.REQ.ACCOUNT.PING.CONNZ", false),
    ] {
        let body = format!(r#"{{"deliver_subject":"{to}"}}"#);
        assert_eq!(
            is_allowed(TAG, "STREAM.SNAPSHOT.S", &body),
            expected,
            "{to}"
        );
    }
    for twice in [
        r#"{"deliver_subject":"_INBOX.y","DELIVER_SUBJECT":"t.y"}"#,
        r#"{"DELIVER_SUBJECT":"t.y","deliver_subject":"_INBOX.y"}"#,
    ] {
        assert!(!is_allowed(TAG, "STREAM.SNAPSHOT.S", twice), "{twice}");
    }
}

#[test]
fn a_writer_of_objects_reads_their_descriptions_and_not_their_chunks() {
    const WRITER: &str = "object_store:x:write";
    for (request, body) in [
        ("DIRECT.GET.OBJ_x.$O.x.@.a", ""),
        ("DIRECT.GET.OBJ_x.$O.x.@.>", ""),
        (
            "DIRECT.GET.OBJ_x",
            r#"{"batch":9,"next_by_subj":"$O.x.@.>"}"#,
        ),
        (
            "DIRECT.GET.OBJ_x",
            r#"{"multi_last":["$O.x.M.a","$O.x.@.>"]}"#,
        ),
        ("STREAM.MSG.GET.OBJ_x", r#"{"last_by_subj":"$O.x.@.a"}"#),
    ] {
        for (part, expected) in [("M", true), ("C", false), ("*", false)] {
            let [request, body] = [request, body].map(|it| it.replace('@', part));
            assert_eq!(
                is_allowed(WRITER, &request, &body),
                expected,
                "{request} {body}"
            );
            assert!(
                is_allowed("object_store:x:read", &request, &body),
                "{request} {body}"
            );
        }
    }
    for (request, body) in [
        ("DIRECT.GET.OBJ_x", r#"{"seq":1}"#),
        ("STREAM.MSG.GET.OBJ_x", r#"{"seq":1}"#),
        ("STREAM.INFO.OBJ_x", r#"{"subjects_filter":"$O.x.C.>"}"#),
        (
            "CONSUMER.CREATE.OBJ_x",
            r#"{"config":{"filter_subject":"$O.x.C.>"}}"#,
        ),
    ] {
        assert!(!is_allowed(WRITER, request, body), "{request}");
        assert!(
            is_allowed("object_store:x:read", request, body),
            "{request}"
        );
    }
    // The pass for one object's metadata admits that of the others, but no chunks.
    let descriptions = Pass::Prefix("$JS.API.DIRECT.GET.OBJ_x.$O.x.M.".as_bytes().into());
    assert_eq!(
        ruling(WRITER, "$JS.API.DIRECT.GET.OBJ_x.$O.x.M.a", "", "", ""),
        Some(GrantDecision::RouteAndCache(descriptions, None))
    );
}

#[test]
fn a_writer_of_objects_puts_and_purges_in_its_own_store() {
    for (subject, body, expected) in [
        ("$O.x.C.a", "", true),
        ("$O.x.M.a", "", true),
        ("$O.y.C.a", "", false),
        (
            "$JS.API.STREAM.PURGE.OBJ_x",
            r#"{"filter":"$O.x.C.a"}"#,
            true,
        ),
        ("$JS.API.STREAM.PURGE.OBJ_x", "", false),
        (
            "$JS.API.STREAM.PURGE.OBJ_y",
            r#"{"filter":"$O.y.C.a"}"#,
            false,
        ),
    ] {
        let found = ["write", "read"].map(|right| {
            ruling(&format!("object_store:x:{right}"), subject, "", "", body).is_some()
        });
        assert_eq!(found, [expected, false], "{subject} {body}");
    }
}
