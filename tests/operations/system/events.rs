//! The events of the system account, compared with those of nats-server.

use crate::operations::system::stage::{Stage, TEST_TIMEOUT, plain, servers};
use crate::support::{Launch, RawClient};
use serde_json::Value;

/// Subscriptions of the watcher. Periodic statistics are not among them.
const LISTENED: &str = "SUB $SYS.ACCOUNT.> 1\r\nSUB $SYS.SERVER.ACCOUNT.> 2\r\nSUB $SYS.SERVER.*.CLIENT.> 3\r\n\
                        SUB $SYS.SERVER.*.LAMEDUCK 4\r\nSUB $SYS.SERVER.*.SHUTDOWN 5\r\n";

fn listening(launch: Launch) -> Stage {
    let mut stage = Stage::set(launch);
    stage
        .watcher
        .send(LISTENED.as_bytes())
        .expect("the server reads");
    stage.ask("$SYS.REQ.SERVER.PING.IDZ", "");
    stage
}

#[test]
fn connections_cause_nats_servers_events() {
    let run = |launch: Launch| {
        let mut stage = listening(launch);
        let mut told = Vec::new();
        let a = stage.join("a");
        told.push(("a comes", stage.hear(3)));
        leave(&a);
        told.push(("a goes", stage.hear(3)));
        let b = stage.join("b");
        told.push(("b comes", stage.hear(3)));
        let mut second = stage.server.connect();
        said(
            &mut second,
            r#"CONNECT {"user":"b","pass":"p","name":"second"}"#,
        );
        told.push(("a second b has no room", stage.hear(1)));
        drop(second);
        leave(&b);
        told.push(("b goes", stage.hear(3)));
        let mut wrong = stage.server.connect();
        said(&mut wrong, r#"CONNECT {"user":"a","pass":"wrong"}"#);
        told.push(("a password is wrong", stage.hear(2)));
        let mut token = stage.server.connect();
        said(&mut token, r#"CONNECT {"auth_token":"t","lang":"l"}"#);
        told.push(("a token is wrong", stage.hear(2)));
        let mut rude = stage.server.connect();
        said(&mut rude, "PUB x 0\r\n");
        told.push(("a client does not log in", stage.hear(2)));
        told
    };
    let (theirs, ours) = servers();
    let theirs = run(theirs);
    for launch in ours {
        assert_eq!(run(launch), theirs, "left is ours");
    }
}

/// A socket that is closed with an unread `INFO` is reset, and the event has another reason.
fn leave(client: &RawClient) {
    client.finish_sending().expect("the connection is open");
}

fn said(client: &mut RawClient, text: &str) {
    client.line().expect("the server greets");
    let text = format!("{text}\r\nPING\r\n");
    client.send(text.as_bytes()).expect("the server reads");
}

/// A client without `CONNECT` is the `no_auth_user`. Its first other operation causes the event.
#[test]
fn clients_without_a_connect_cause_events() {
    let run = |launch: Launch| {
        let mut stage = listening(launch.config_line("no_auth_user: b"));
        let mut quiet = stage.server.connect();
        quiet.line().expect("the server greets");
        quiet.sync().expect("the server answers");
        let mut told = vec![stage.hear(3)];
        leave(&quiet);
        told.push(stage.hear(3));
        told
    };
    let (theirs, ours) = servers();
    let theirs = run(theirs);
    for launch in ours {
        assert_eq!(run(launch), theirs, "left is ours");
    }
}

/// The event about a refused login also goes to the account that the client wanted to join.
#[test]
fn an_account_gets_events_of_rejected_logins() {
    let run = |launch: Launch| {
        let launch = launch
            .config_line("authorization { users: [ {user: u, password: p} ] }")
            .config_line("server_name: n");
        let server = launch.start().expect("the configuration is valid");
        let options = r#"{"verbose":false,"user":"u","pass":"p","headers":true}"#;
        let mut watcher = server.join(options);
        watcher
            .send(b"SUB $SYS.ACCOUNT.> 1\r\n")
            .expect("the server reads");
        watcher.sync().expect("the server answers");
        let mut wrong = server.connect();
        said(&mut wrong, r#"CONNECT {"user":"u","pass":"wrong"}"#);
        let message = watcher.message().expect("an event arrives");
        assert_eq!(message.subject, "$SYS.ACCOUNT.CLIENT.AUTH.ERR");
        plain(&[message])
    };
    let (theirs, ours) = servers();
    let theirs = run(theirs);
    for launch in ours {
        assert_eq!(run(launch), theirs, "left is ours");
    }
}

/// The events of traced messages are numbered together with all others.
#[test]
fn each_event_has_a_higher_number_than_those_before() {
    let run = |launch: Launch| {
        let launch = launch.config_line("authorization { users: [ {user: u, password: p} ] }");
        let server = launch.start().expect("the configuration is valid");
        let options = r#"{"verbose":false,"user":"u","pass":"p","headers":true}"#;
        let mut watcher = server.join(options);
        watcher
            .send(b"SUB $SYS.ACCOUNT.> 1\r\nSUB trace 2\r\n")
            .expect("the server reads");
        watcher.sync().expect("the server answers");
        let headers = "NATS/1.0\r\nNats-Trace-Dest: trace\r\n\r\n";
        let len = headers.len();
        let traced = format!("HPUB a {len} {len}\r\n{headers}\r\n");
        let number = |watcher: &mut RawClient| {
            let event = watcher.message().expect("an event arrives");
            let event: Value = serde_json::from_slice(&event.body).expect("valid JSON");
            event["server"]["seq"].as_u64().expect("a number")
        };
        let mut numbers = Vec::new();
        for _ in 0..3 {
            watcher.send(traced.as_bytes()).expect("the server reads");
            numbers.push(number(&mut watcher));
            let mut wrong = server.connect();
            said(&mut wrong, r#"CONNECT {"user":"u","pass":"wrong"}"#);
            numbers.push(number(&mut watcher));
        }
        assert!(numbers.is_sorted_by(|one, next| one < next), "{numbers:?}");
    };
    let (theirs, ours) = servers();
    run(theirs);
    ours.into_iter().for_each(run);
}

#[test]
fn a_client_is_kicked_and_another_one_warned() {
    let run = |launch: Launch| {
        let mut stage = listening(launch);
        let mut b = stage.server.connect();
        let info = b.line().expect("the server greets");
        let info: serde_json::Value = serde_json::from_slice(&info[5..]).expect("valid JSON");
        let number = info["client_id"].as_u64().expect("a number");
        b.send(b"CONNECT {\"user\":\"b\",\"pass\":\"p\",\"protocol\":1,\"verbose\":false}\r\n")
            .expect("the server reads");
        let body = format!("{{\"cid\":{number}}}");
        b.sync().expect("the server answers");
        // Skips the `INFO` after the first `PONG`.
        b.sync().expect("the server answers");
        let mut told = vec![stage.hear(3)];
        told.push(plain(&stage.ask("$SYS.REQ.SERVER.<id>.LDM", &body)));
        let line = b.line().expect("an INFO");
        let info: serde_json::Value = serde_json::from_slice(&line[5..]).expect("valid JSON");
        told.push(vec![info["ldm"].to_string()]);
        stage
            .watcher
            .send(b"UNSUB 1\r\nUNSUB 2\r\n")
            .expect("the server reads");
        told.push(plain(&stage.ask("$SYS.REQ.SERVER.<id>.KICK", &body)));
        told.push(plain(&stage.ask("$SYS.REQ.SERVER.<id>.KICK", &body)));
        b.end().expect("the server closes the connection");
        told
    };
    let (theirs, ours) = servers();
    let theirs = run(theirs);
    for launch in ours {
        assert_eq!(run(launch), theirs, "left is ours");
    }
}

#[test]
fn statistics_are_published_without_a_request() {
    let (theirs, ours) = servers();
    let run = |launch: Launch| {
        let mut stage = Stage::set(launch);
        stage
            .watcher
            .send(b"SUB $SYS.SERVER.*.STATSZ 1\r\n")
            .expect("the server reads");
        // A request without a reply subject publishes the statistics to all subscribers.
        stage
            .watcher
            .send(b"PUB $SYS.REQ.SERVER.PING.STATSZ 0\r\n\r\n")
            .expect("the server reads");
        stage.hear(2)
    };
    let theirs = run(theirs);
    for launch in ours {
        assert_eq!(run(launch), theirs, "left is ours");
    }
}

/// In lame duck mode, nats-server sends no more events. Trunkline goes on answering, and reports
/// the shutdown.
#[test]
fn a_stopping_server_publishes_events() {
    for shards in [1, 2] {
        let mut stage = listening(Launch::trunkline(shards));
        stage.server.signal("USR2").expect("the server runs");
        let told = stage.hear(1);
        assert!(
            told[0].starts_with("$SYS.SERVER.<id>.LAMEDUCK {"),
            "{told:?}"
        );
        assert_eq!(stage.ask("$SYS.REQ.SERVER.PING.IDZ", "").len(), 1);
        stage.server.signal("INT").expect("the server runs");
        let told = stage.hear(1);
        assert!(
            told[0].starts_with("$SYS.SERVER.<id>.SHUTDOWN {"),
            "{told:?}"
        );
    }
    let mut stage = listening(Launch::nats_server().expect("nats-server is installed"));
    stage.server.signal("INT").expect("the server runs");
    let told = stage.hear(1);
    assert!(
        told[0].starts_with("$SYS.SERVER.<id>.SHUTDOWN {"),
        "{told:?}"
    );
}

/// Each change in the number of an account's clients causes its own event with the new number,
/// however fast clients connect.
#[test]
fn every_change_of_an_account_causes_an_event() {
    const CLIENTS: u64 = 40;
    let counts = |stage: &mut Stage| -> Vec<u64> {
        let told = (0..CLIENTS).map(|number| {
            let message = stage.watcher.message();
            let message = message.unwrap_or_else(|error| panic!("after {number} events: {error}"));
            let event: Value = serde_json::from_slice(&message.body).expect("valid JSON");
            assert_eq!(event["conns"], event["total_conns"]);
            event["conns"].as_u64().expect("a number")
        });
        told.collect()
    };
    let (theirs, ours) = servers();
    for (launch, is_ours) in [(theirs, false)]
        .into_iter()
        .chain(ours.into_iter().map(|ours| (ours, true)))
    {
        let mut stage = Stage::set(launch);
        let listen = b"SUB $SYS.ACCOUNT.A.SERVER.CONNS 1\r\n";
        stage.watcher.send(listen).expect("the server reads");
        stage.watcher.sync().expect("the server answers");
        stage.watcher.patience(TEST_TIMEOUT);
        let clients: Vec<RawClient> = (0..CLIENTS).map(|_| stage.join("a2")).collect();
        let up: Vec<u64> = (1..=CLIENTS).collect();
        assert_eq!(counts(&mut stage), up);
        drop(clients);
        let down = counts(&mut stage);
        // nats-server reads the number later, when more clients may have gone.
        assert_eq!(down.last(), Some(&0));
        assert!(!is_ours || down.into_iter().eq((0..CLIENTS).rev()));
    }
}

/// Without a system account there are no services and no events. Everything else works.
#[test]
fn a_server_may_have_no_system_account() {
    let server = Launch::trunkline(2)
        .config_line("no_system_account: true")
        .start()
        .expect("the configuration is valid");
    let mut client = server.join(r#"{"verbose":false,"headers":true,"no_responders":true}"#);
    client
        .send(b"SUB i 1\r\nPUB $SYS.REQ.USER.INFO i 0\r\n\r\n")
        .expect("the server reads");
    let answer = client.message().expect("an answer arrives");
    assert!(answer.body.starts_with(b"NATS/1.0 503"), "{answer:?}");
    assert!(server.logs_within("Server is ready", TEST_TIMEOUT));
}
