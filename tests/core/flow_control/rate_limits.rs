//! A publisher above its rate is slowed down and loses nothing. The tests check only that the
//! messages take at least as long as the limit says.

use crate::support::actors::{TEST_TIMEOUT, join_as, write_publish};
use crate::support::{Launch, RawClient, Server, http};
use std::time::{Duration, Instant};

on_1_2_and_4_shards!(each_scope_slows_its_publishers);

const ACCOUNTS: &str = "accounts { A { users: [{user: a, password: p}, {user: b, password: p}] } }";

fn start(shards: u32, limits: &str) -> Result<Server, String> {
    let launch = Launch::trunkline(shards).flags(["-m", "-1"]);
    launch
        .config_line(&format!("{ACCOUNTS}\nrate_limits {{ {limits} }}"))
        .start()
}

fn publish(client: &mut RawClient, count: usize) {
    let mut bytes = Vec::new();
    (0..count).for_each(|_| write_publish(&mut bytes, "a", &[b'x'; 100]));
    client
        .patience(TEST_TIMEOUT)
        .send(&bytes)
        .expect("the server reads");
}

fn waits(server: &Server) -> Vec<String> {
    let metrics = http::get(server.monitor(), "/metrics")
        .expect("a page")
        .text();
    let lines = metrics
        .lines()
        .filter(|line| line.starts_with("trunkline_rate_limit_waits_total{"));
    lines
        .filter(|line| !line.ends_with(" 0"))
        .map(str::to_owned)
        .collect()
}

fn each_scope_slows_its_publishers(shards: u32) {
    // A second's worth passes at once, and the rest takes another second.
    for (limits, users, scope) in [
        ("connection { msgs: 100 }", &["a"][..], "connection"),
        ("users { a { bytes: 10000 } }", &["a", "a"], "user"),
        ("accounts { A { msgs: 100 } }", &["a", "b"], "account"),
    ] {
        let server = start(shards, limits).expect("the server starts");
        let mut subscriber = join_as(server.address(), "b", "p");
        subscriber.subscribe("a");
        let mut publishers: Vec<_> = users
            .iter()
            .map(|user| join_as(server.address(), user, "p"))
            .collect();
        assert_eq!(waits(&server), [""; 0]);
        let began = Instant::now();
        for publisher in &mut publishers {
            publish(publisher, 200 / users.len());
        }
        for _ in 0..200 {
            subscriber.message().expect("none is lost");
        }
        assert!(began.elapsed() > Duration::from_millis(900), "{limits}");
        let waits = waits(&server);
        assert!(
            waits.len() == 1 && waits[0].contains(&format!("scope=\"{scope}\"")),
            "{waits:?}"
        );
    }
}

#[test]
fn what_a_client_has_sent_before_its_end_is_published() {
    let server = start(2, "users { a { msgs: 100 } }").expect("the server starts");
    let [mut leaving, mut other] = ["a", "b"].map(|user| join_as(server.address(), user, "p"));
    leaving.subscribe("back");
    other.patience(TEST_TIMEOUT).subscribe("a");
    publish(&mut leaving, 300);
    drop(leaving);
    for _ in 0..300 {
        other.message().expect("none is lost");
        // Sends to the closed socket fail.
        other.publish("back", b"");
    }
}

#[test]
fn a_limit_spares_other_users_and_a_reload_lifts_it() {
    let server = start(2, "users { a { msgs: 1 } }").expect("the server starts");
    let [mut limited, mut free] = ["a", "b"].map(|user| join_as(server.address(), user, "p"));
    // At this rate they would take longer than any patience.
    publish(&mut limited, 500);
    publish(&mut free, 500);
    free.sync().expect("it has no limit");
    assert_eq!(server.reload(ACCOUNTS), Ok(true));
    limited.sync().expect("its limit is gone");
}

#[test]
fn a_limit_that_cannot_work_is_rejected() {
    for (limits, reason) in [
        ("connection {}", "needs msgs or bytes"),
        ("connection { msgs: 0 }", "msgs"),
        ("users { a: 5 }", "a map with msgs or bytes"),
        ("users { typo { msgs: 5 } }", "typo"),
        ("accounts { TYPO { msgs: 5 } }", "TYPO"),
    ] {
        let rejection = start(1, limits).expect_err("it does not start");
        assert!(rejection.contains(reason), "{limits}: {rejection}");
    }
}
