//! Tests that are generated from the admission table, so that a new request gets them too.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, RawClient};
use serde_json::json;
use std::fmt::Write;
use std::path::Path;
use trunkline::jetstream::admission::{Reply, Request, Senders};

const ACCOUNTS: &str = r#"system_account: SYS
    accounts {
      SYS {
        users: [
          { user: sys, password: p }
          { user: monitor, password: p, permissions: { publish: "$SYS.REQ.SERVER.PING.>" } }
        ]
        exports: [ { service: "$JS.API.>" } ]
      }
      A {
        jetstream: enabled
        users: [
          { user: a, password: p }
          { user: stranger, password: p, permissions: { streams: { OTHER: [manage] } } }
          { user: manager, password: p, permissions: { streams: { S: [read, write, consume, manage] } } }
        ]
        imports: [ { service: { account: SYS, subject: "$JS.API.>" }, to: "sys.>" } ]
      }
    }"#;

/// A cluster in which account A has the stream S with one message.
struct Rig {
    cluster: Cluster,
    server_id: String,
}

impl Rig {
    fn start() -> Rig {
        let cluster = Cluster::start_with(Launch::trunkline(2), 3, |_, member| {
            ACCOUNTS.clone_into(&mut member.accounts);
        });
        let id = cluster[0].page("/varz")["server_id"].take();
        let server_id = id.as_str().expect("an id").to_owned();
        let rig = Rig { cluster, server_id };
        let mut client = rig.client("a");
        client.add_stream("S", r#""num_replicas":3,"allow_direct":true"#);
        client.store("S", b"kept");
        rig
    }

    fn client(&self, user: &str) -> ApiClient {
        let login = format!(r#","user":"{user}","pass":"p""#);
        ApiClient::join(self.cluster[0].server(), &login)
    }

    /// The rows with such senders, each with a literal subject.
    fn rows(&self, is_wanted: impl Fn(Senders) -> bool) -> Vec<(String, Request)> {
        let rows = Request::all().filter(|(_, request)| is_wanted(request.rule().senders));
        let literal = |(pattern, request): (String, Request)| {
            let subject = match request {
                Request::JetStream(_) => pattern.replace(['*', '>'], "S"),
                Request::ServerReport => pattern.replace('*', "VARZ"),
                Request::AccountReport => pattern.replace("*.*", "A.JSZ"),
                _ => pattern.replacen('*', "A", 1).replace('*', "S"),
            };
            let id = format!(".{}.", self.server_id);
            (subject.replace(".ID.", &id), request)
        };
        let rows = Vec::from_iter(rows.map(literal));
        assert!(!rows.is_empty());
        rows
    }

    fn assert_stream_is_intact(&self) {
        // The meta leader decides the requests of one account in order.
        let answer = self.client("sys").api("ACCOUNT.PURGE.NOBODY", "");
        assert_eq!(answer["initiated"], true, "{answer}");
        assert_eq!(self.client("a").state("S")["messages"], 1);
    }
}

/// Returns the subjects of what `listener` got before the message to `end`.
fn subjects_before(listener: &mut ApiClient, end: &str) -> Vec<String> {
    let subjects = std::iter::from_fn(|| listener.next_within(TEST_TIMEOUT).map(|it| it.subject));
    let mut seen = Vec::new();
    for subject in subjects {
        if subject == end {
            return seen;
        }
        seen.push(subject);
    }
    panic!("no message to {end} after {seen:?}");
}

#[test]
fn the_server_sends_no_reply_to_a_subject_that_it_executes() {
    let rig = Rig::start();
    let rows = rig.rows(|_| true);
    let mut subjects = Vec::from_iter(rows.into_iter().map(|(subject, _)| subject));
    subjects.push("$SYS.SERVER.X.SHUTDOWN".to_owned());
    let mut listener = rig.client("sys");
    for subject in subjects.iter().map(String::as_str).chain(["end"]) {
        listener.listen(subject);
    }
    listener.request("$TRUNKLINE.FLUSH", &[], b"");
    assert_eq!(listener.next().subject, "$TRUNKLINE.FLUSH");

    let mut monitor = rig.client("monitor");
    for reply in subjects.iter().map(String::as_str).chain(["end"]) {
        monitor.send("$SYS.REQ.SERVER.PING.IDZ", reply, &[], b"");
    }
    let mut seen = subjects_before(&mut listener, "end");
    // Servers that find each other ask for statistics themselves.
    seen.retain(|subject| subject != "$SYS.REQ.SERVER.PING");
    assert_eq!(seen, [""; 0]);
    rig.assert_stream_is_intact();
}

#[test]
fn the_server_sends_no_trace_event_to_a_subject_that_it_executes() {
    let rig = Rig::start();
    let mut client = rig.client("a");
    let rows = rig.rows(|it| matches!(it, Senders::Users(_) | Senders::UsersWithoutGrants));
    client.listen("$JS.API.>");
    client.listen("end");
    for subject in rows.iter().map(|(it, _)| it.as_str()).chain(["end"]) {
        client.send("nobody", "", &[&format!("Nats-Trace-Dest: {subject}")], b"");
    }
    assert_eq!(subjects_before(&mut client, "end"), [""; 0]);
    rig.assert_stream_is_intact();
}

#[test]
fn an_ordinary_account_reaches_only_the_requests_that_are_open_to_it() {
    let rig = Rig::start();
    let mut client = rig.client("a");
    for (subject, _) in rig.rows(|it| it == Senders::AnyAccount) {
        eventually(&subject, || {
            let answer = client.request(&subject, &[], b"");
            require(answer.status().is_none(), answer.headers())
        });
    }
    for (subject, _) in rig.rows(|it| it == Senders::System) {
        assert_eq!(
            client.request(&subject, &[], b"").status(),
            Some(503),
            "{subject}"
        );
    }

    let mut client = rig.client("a");
    client.listen("answer");
    for (subject, _) in rig.rows(|it| it == Senders::SystemOnly) {
        client.send(&subject.replace("$JS.API.", "sys."), "answer", &[], b"");
    }
    client.state("S");
    rig.assert_stream_is_intact();
    client.send("answer", "", &[], b"end");
    assert_eq!(client.next().payload(), b"end");
}

#[test]
fn a_user_with_grants_needs_the_rights_of_the_row() {
    let rig = Rig::start();
    let needs_a_right = |it| matches!(it, Senders::Users([_, ..]));
    for (user, rows) in [
        ("stranger", rig.rows(needs_a_right)),
        ("manager", rig.rows(|it| it == Senders::UsersWithoutGrants)),
    ] {
        for (subject, _) in rows {
            let login = format!(r#"{{"verbose":false,"headers":true,"user":"{user}","pass":"p"}}"#);
            let mut client = RawClient::join(rig.cluster[0].address(), &login);
            client.subscribe("_INBOX.x");
            client.publish(&format!("{subject} _INBOX.x"), b"");
            // An `-ERR`, or the header or the body of a response.
            let lines = std::iter::repeat_with(|| client.line().expect(&subject));
            let mut lines = lines.map(|it| String::from_utf8_lossy(&it).to_lowercase());
            assert!(
                lines
                    .by_ref()
                    .take(4)
                    .any(|it| it.contains("permissions violation"))
            );
        }
    }
    rig.assert_stream_is_intact();
}

#[test]
fn a_request_without_a_reply_subject_ends_no_fill_session() {
    let rig = Rig::start();
    let mut client = rig.client("a");
    let config = json!({"name": "F", "metadata": {"trunkline.filling": "2020-02-02T02:02:02Z"}});
    client.must("STREAM.CREATE.F", &config.to_string());
    let session = client.must("STREAM.FILL.F", "");
    client.send("$JS.API.STREAM.FILL.F", "", &[], b"");
    client.state("F");
    let subject = session["deliver_subject"].as_str().expect("a subject");
    let answer = client.request(subject, &[], &0_u64.to_le_bytes());
    assert_eq!(answer.status(), None);
    assert!(answer.json()["error"].is_null());
}

/// `WRITE_DOCS=1` updates the page.
#[test]
fn the_manual_has_the_table() {
    const RULER: &str = "|---|---|---|---|---|\n";
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/requests.md");
    let page = std::fs::read_to_string(&path).expect("the page");
    let (head, _) = page.split_once(RULER).expect("the table");
    let mut expected = format!("{head}{RULER}");
    for (subject, request) in Request::all() {
        let rule = request.rule();
        let senders = match rule.senders {
            Senders::Users([]) => "users".to_owned(),
            Senders::Users(rights) => {
                let names = Vec::from_iter(rights.iter().map(|it| it.name()));
                format!("users: {}", names.join(", "))
            }
            Senders::UsersWithoutGrants => "users without grants".to_owned(),
            Senders::AnyAccount => "any account".to_owned(),
            Senders::System => "system".to_owned(),
            Senders::SystemOnly => "system only".to_owned(),
        };
        let reply = match rule.reply {
            Reply::Required => "required",
            Reply::Optional => "optional",
            Reply::OptionalIfLocal => "optional if local",
        };
        let limits = format!("{:?} | {:?}", rule.queue, rule.budget).to_lowercase();
        writeln!(expected, "| `{subject}` | {senders} | {reply} | {limits} |").expect("a string");
    }
    if std::env::var_os("WRITE_DOCS").is_some() {
        return std::fs::write(&path, expected).expect("the page");
    }
    assert_eq!(page, expected, "run this test with WRITE_DOCS=1");
}

#[test]
fn a_digest_needs_permission_to_read_the_stream() {
    let users = r#"authorization { users: [
        { user: denied, password: p, permissions: { publish: { deny: "$JS.API.STREAM.MSG.GET.S" } } }
        { user: unlisted, password: p, permissions: { publish: "$JS.API.STREAM.*.*" } }
        { user: reader, password: p, permissions: { publish: [ "$JS.API.STREAM.>", "S" ] } }
    ] }"#;
    let server = StoringServer::start(Launch::trunkline(2).config_line(users));
    let digest = r#"{"first":1,"last":1,"details":true}"#;
    let mut reader = server.client_of("reader");
    reader.add_stream("S", r#""storage":"file""#);
    reader.store("S", b"secret");
    assert_eq!(reader.must("STREAM.FILL.S", digest)["messages"], 1);
    for user in ["denied", "unlisted"] {
        let login = format!(r#"{{"verbose":false,"user":"{user}","pass":"p"}}"#);
        let mut client = RawClient::join(server.server().address(), &login);
        client.subscribe("inbox");
        client.publish("$JS.API.STREAM.FILL.S inbox", digest.as_bytes());
        client
            .expect_line(r#"-ERR 'Permissions Violation for Publish to "$JS.API.STREAM.FILL.S"'"#);
    }
}
