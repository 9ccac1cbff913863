//! A user who may act dismisses a loss, or silences a trouble for a time.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::http::get;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, RawClient, wait_until};
use serde_json::{Value, json};

const SUBJECT: &str = "$TRUNKLINE.SILENCE";

fn page(server: &StoringServer, path: &str) -> String {
    get(server.server().monitor(), path)
        .expect("the server replies")
        .text()
}

/// The first trouble, or null.
fn alert(server: &StoringServer) -> Value {
    let all = super::listed(server.server(), "troubles");
    all.into_iter().next().unwrap_or_default()
}

fn await_loss(server: &StoringServer, count: u64) -> Value {
    wait_until(TEST_TIMEOUT, || alert(server)["lost"] == count);
    let found = alert(server);
    assert_eq!(found["lost"], count, "{found}");
    found
}

fn lose_a_job(server: &StoringServer, client: &mut ApiClient) -> Value {
    client.add_stream(
        "JOBS",
        r#""retention":"workqueue","max_msgs_per_subject":1"#,
    );
    client.store("JOBS", b"");
    client.store("JOBS", b"");
    await_loss(server, 1)
}

/// Returns the error, which is empty if the order was carried out.
fn order(client: &mut ApiClient, alert: &Value, seconds: Option<u64>) -> String {
    let mut body = alert.clone();
    body["seconds"] = json!(seconds);
    let answer = client
        .request(SUBJECT, &[], body.to_string().as_bytes())
        .json();
    answer["error"]["description"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn a_dismissed_loss_stays_away_after_a_kill_and_a_further_one_shows() {
    let mut server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    let first = lose_a_job(&server, &mut client);
    assert_eq!(order(&mut client, &first, None), "");
    assert_eq!(alert(&server), Value::Null);

    let file = server.store().join("jetstream/%silences");
    assert!(wait_until(TEST_TIMEOUT, || file.exists()));
    server.restart("KILL");
    let mut client = server.client();
    client.state("JOBS");
    assert_eq!(alert(&server), Value::Null);
    for path in [
        "/jsz?accounts=1&streams=1&troubles=1",
        "/dashboard/list?fresh=1&of=streams",
    ] {
        assert!(!page(&server, path).contains("has lost"), "{path}");
    }
    assert!(!server.server().log().contains("%silences"));

    // A page that is out of date dismisses only what it shows.
    client.store("JOBS", b"");
    assert_eq!(order(&mut client, &first, None), "");
    await_loss(&server, 2);
}

#[test]
fn a_silenced_alert_is_only_a_notice() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    let lost = lose_a_job(&server, &mut client);
    for (seconds, level) in [(3600, "notice"), (0, "critical")] {
        assert_eq!(order(&mut client, &lost, Some(seconds)), "");
        assert_eq!(alert(&server)["level"], level);
        assert_eq!(
            page(&server, "/metrics").contains("trunkline_trouble{"),
            seconds == 0
        );
        let for_top = page(&server, "/jsz?accounts=1&streams=1&troubles=1");
        assert_eq!(for_top.contains("has lost"), seconds == 0);
    }
    assert!(order(&mut client, &json!({}), Some(1)).contains("kind"));
    assert!(order(&mut client, &lost, Some(u64::MAX)).contains("30 days"));
}

#[test]
fn an_encrypted_store_keeps_no_name_of_a_silence() {
    let server = StoringServer::start_with(Launch::trunkline(2), r#"key: "a secret key""#);
    let mut client = server.client();
    let lost = lose_a_job(&server, &mut client);
    assert_eq!(order(&mut client, &lost, Some(60)), "");

    let file = server.store().join("jetstream/%silences");
    assert!(wait_until(TEST_TIMEOUT, || file.exists()));
    assert!(
        !std::fs::read_to_string(file)
            .expect("the file")
            .contains("JOBS")
    );
    assert!(page(&server, "/dashboard/list?of=silences").contains("JOBS"));
}

#[test]
fn the_metrics_name_the_release() {
    let server = StoringServer::start(Launch::trunkline(2));
    let line = format!(
        "trunkline_build_info{{version=\"{}\"}} 1",
        env!("CARGO_PKG_VERSION")
    );
    assert!(page(&server, "/metrics").contains(&line));
}

#[test]
fn the_answer_reports_a_silence_that_is_not_stored() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    let lost = lose_a_job(&server, &mut client).to_string();
    let mut stored =
        || client.request(SUBJECT, &[], lost.as_bytes()).json()["data"]["stored"].take();

    let obstacle = server.store().join("jetstream/%silences");
    std::fs::create_dir(&obstacle).expect("the store");
    assert_eq!(stored(), false);
    std::fs::remove_dir(&obstacle).expect("the store");
    assert!(wait_until(TEST_TIMEOUT, || stored() == true));
}

#[test]
fn a_damaged_file_shows_the_alerts_again() {
    let mut server = StoringServer::start(Launch::trunkline(2));
    lose_a_job(&server, &mut server.client());
    server.stop("TERM");
    std::fs::write(server.store().join("jetstream/%silences"), "[{").expect("the store");
    server.start_again();
    await_loss(&server, 1);
    let is_logged = || {
        server
            .server()
            .log()
            .contains("silenced alerts cannot be read")
    };
    assert!(wait_until(TEST_TIMEOUT, is_logged));
}

#[test]
fn only_a_user_who_may_act_silences_an_alert() {
    let accounts = r#"system_account: SYS
        accounts {
          SYS { users: [{user: operator, password: p}] }
          B { jetstream: true, users: [{user: stranger, password: p}] }
          A { jetstream: true, users: [
            {user: owner, password: p}
            {user: worker, password: p, permissions: {publish: {deny: "$JS.API.STREAM.>"}}}
          ] }
        }"#;
    let server = StoringServer::start(Launch::trunkline(2).config_line(accounts));
    let mut owner = server.client_of("owner");
    let lost = lose_a_job(&server, &mut owner);
    let of_server = json!({"kind": "reload_refused", "about": "Server a"});
    let by = |user, trouble| order(&mut server.client_of(user), trouble, Some(60));

    assert!(by("stranger", &lost).contains("system account"));
    assert!(by("worker", &lost).contains("may delete the stream"));
    assert!(by("owner", &of_server).contains("system account"));

    let connz: Value = serde_json::from_str(&page(&server, "/connz?user=owner")).expect("JSON");
    let posed =
        json!({"acc": "A", "id": connz["connections"][0]["cid"], "server": connz["server_id"]});
    let header = format!("Nats-Request-Info: {posed}");
    let answer =
        server
            .client_of("worker")
            .request(SUBJECT, &[&header], lost.to_string().as_bytes());
    assert_eq!(answer.json()["error"]["code"], 400);
    assert_eq!(alert(&server)["level"], "critical");

    assert_eq!(by("owner", &lost), "");
    assert_eq!(by("operator", &lost), "");
    assert_eq!(by("operator", &of_server), "");
}

#[test]
fn a_narrowed_grant_silences_only_the_streams_that_it_covers() {
    let accounts = r#"accounts { A { jetstream: true, users: [
        {user: owner, password: p}
        {user: logs, password: p, permissions: {publish: ">", streams: {"*": {manage: "logs.>"}}}}
        {user: jobs, password: p, permissions: {publish: ">", streams: {"*": {manage: "JOBS"}}}}
    ] } }"#;
    let server = StoringServer::start(Launch::trunkline(2).config_line(accounts));
    let lost = lose_a_job(&server, &mut server.client_of("owner"));
    let mut of_deleted = lost.clone();
    of_deleted["stream"] = json!("DELETED");

    for (user, trouble) in [("logs", &lost), ("jobs", &of_deleted)] {
        let login = format!(r#"{{"verbose":false,"user":"{user}","pass":"p"}}"#);
        let mut client = RawClient::join(server.server().address(), &login);
        // Earlier messages must not open the subject for later ones.
        client.publish_and_sync("$TRUNKLINE.OTHER", b"");
        client.publish_and_sync(SUBJECT, b"{}");
        client.publish(
            &format!("{SUBJECT} _INBOX.x"),
            trouble.to_string().as_bytes(),
        );
        client.expect_line(&format!(
            "-ERR 'Permissions Violation for Publish to {SUBJECT:?}'"
        ));
    }
    assert_eq!(alert(&server)["level"], "critical");
    assert_eq!(order(&mut server.client_of("jobs"), &lost, None), "");
    assert_eq!(alert(&server), Value::Null);
}
