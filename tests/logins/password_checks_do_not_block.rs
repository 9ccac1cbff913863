//! Comparing a password with a bcrypt hash takes long. Other clients are served meanwhile, and a
//! client that waits longer than `timeout` is refused.

use crate::support::actors::{Bystanders, TEST_TIMEOUT, is_served};
use crate::support::{Launch, RawClient, Server};
use std::sync::LazyLock;
use std::time::Duration;

on_1_2_and_4_shards!(
    a_comparison_does_not_stop_messages,
    expensive_logins_do_not_stop_messages,
    expensive_a_slow_comparison_times_out,
    expensive_a_reload_does_not_accept_a_wrong_password,
    expensive_unknown_users_wait_as_long_as_known_ones,
    expensive_a_flood_of_guesses_does_not_block_other_logins,
    a_storm_of_one_service_is_one_comparison,
    expensive_many_users_are_accepted_one_by_one,
);

/// Hashes of `secret`. A check of an expensive one takes a good part of a second, and several
/// seconds with the unoptimised code of a test.
const HASH_COST_4: &str = "$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";

/// A comparison with this takes hours, so it is still running whenever a test looks.
const ENDLESS_HASH: &str = "$2b$28$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW";

fn hash(cost: u32) -> String {
    bcrypt::hash("secret", cost).expect("a hash")
}

fn start(shards: u32, timeout: &str, password: &str) -> Server {
    let block = format!(
        "authorization {{ timeout: {timeout}, users: [ {{ user: slow, password: \"{password}\" }}, \
         {{ user: quick, password: \"{HASH_COST_4}\" }}, {{ user: plain, password: p }} ] }}\nno_auth_user: plain"
    );
    let launch = Launch::trunkline(shards).config_line(&block);
    launch.start().expect("the server starts")
}

fn begin_login(server: &Server, user: &str, password: &str) -> RawClient {
    begin_login_from(server, "", user, password)
}

/// `header` is sent first: a proxy's header with the client's address.
fn begin_login_from(server: &Server, header: &str, user: &str, password: &str) -> RawClient {
    let mut client = server.connect();
    client.patience(TEST_TIMEOUT * 6);
    client.send(header.as_bytes()).expect("the server reads");
    client.line().expect("the server greets");
    let json = format!("{{\"verbose\":false,\"user\":\"{user}\",\"pass\":\"{password}\"}}");
    let words = format!("CONNECT {json}\r\nPING\r\n");
    client.send(words.as_bytes()).expect("the server reads");
    client
}

fn a_comparison_does_not_stop_messages(shards: u32) {
    let server = start(shards, "300", ENDLESS_HASH);
    let bystanders = Bystanders::start(server.address());
    let mut logins: Vec<_> = (0..2 * shards)
        .map(|_| begin_login(&server, "slow", "secret"))
        .collect();
    // If a shard compared them itself, it would serve no other client until the end.
    bystanders.expect_progress();
    bystanders.finish();
    assert!(!logins.iter_mut().any(is_answered), "they still wait");
}

fn expensive_logins_do_not_stop_messages(shards: u32) {
    let server = start(shards, "300", &hash(11));
    let bystanders = Bystanders::start(server.address());
    let passwords = ["secret", "guess", "secret", ""];
    let logins: Vec<_> = (0..24)
        .map(|index| begin_login(&server, "slow", passwords[index % 4]))
        .collect();
    let quick = begin_login(&server, "quick", "secret");
    bystanders.expect_progress();
    for (index, mut login) in logins.into_iter().enumerate() {
        if passwords[index % 4] == "secret" {
            login.expect_line("PONG");
            is_served(&mut login).expect("who is known is served");
        } else {
            login.expect_line("-ERR 'Authorization Violation'");
            login.end().expect("the server closes the connection");
        }
        bystanders.expect_progress();
    }
    let mut quick = quick;
    quick.expect_line("PONG");
    bystanders.finish();
}

fn expensive_a_slow_comparison_times_out(shards: u32) {
    let server = start(shards, "2", ENDLESS_HASH);
    let mut slow = begin_login(&server, "slow", "secret");
    slow.expect_line("-ERR 'Authentication Timeout'");
    slow.end().expect("the server closes the connection");
    // Logins without a comparison are not delayed.
    for _ in 0..8 {
        let mut plain = begin_login(&server, "plain", "p");
        plain.expect_line("PONG");
    }
}

/// Whether it has got the result of its login.
fn is_answered(client: &mut RawClient) -> bool {
    client.silence(Duration::from_millis(1)).is_err()
}

/// A reload during the comparison may change the user's permissions. It never lets in a client with
/// a wrong password.
fn expensive_a_reload_does_not_accept_a_wrong_password(shards: u32) {
    let dear = hash(11);
    let config = |more: &str| {
        format!(
            "authorization {{ timeout: 300, users: [ {{ user: slow, password: \"{dear}\"{more} }}, \
             {{ user: plain, password: p }} ] }}"
        )
    };
    let server = Launch::trunkline(shards)
        .config_line(&config(""))
        .start()
        .expect("the server starts");
    let mut may_publish = true;
    let mut reloaded_meanwhile = 0;
    for round in 0..3 {
        // Other logins keep the threads busy, so that these two wait for longer than the reload
        // takes.
        let others: Vec<_> = (0..6)
            .map(|index| begin_login(&server, "slow", &format!("guess {round} {index}")))
            .collect();
        let mut wrong = begin_login(&server, "slow", "guess");
        let mut right = begin_login(&server, "slow", "secret");
        may_publish = !may_publish;
        let more = if may_publish {
            ""
        } else {
            ", permissions: { publish: \"only.this\" }"
        };
        assert_eq!(server.reload(&config(more)), Ok(true), "{}", server.log());
        let waits = |client: &mut RawClient| client.silence(Duration::from_millis(1)).is_ok();
        reloaded_meanwhile += usize::from(waits(&mut wrong) && waits(&mut right));
        wrong.expect_line("-ERR 'Authorization Violation'");
        wrong.end().expect("the server closes the connection");
        right.expect_line("PONG");
        // The client gets the permissions of the new configuration.
        right
            .send(b"PUB other 0\r\n\r\nPING\r\n")
            .expect("the server reads");
        if !may_publish {
            right.expect_line("-ERR 'Permissions Violation for Publish to \"other\"'");
        }
        right.expect_line("PONG");
        drop(others);
    }
    assert!(
        reloaded_meanwhile > 0,
        "the reloads came before the answers"
    );
}

/// The time of a refusal does not reveal whether a user exists: all logins wait in the same queue.
fn expensive_unknown_users_wait_as_long_as_known_ones(shards: u32) {
    let server = start(shards, "300", &hash(10));
    // Earlier logins may still be running on the other threads when a later one is answered.
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    // And each shard may be late with its last login.
    let count = 4 + threads + shards as usize;
    for name in ["nobody", "plain"] {
        let mut before: Vec<_> = (0..count)
            .map(|index| begin_login(&server, "slow", &format!("{name} {index}")))
            .collect();
        let mut client = begin_login(&server, name, "guess");
        client.expect_line("-ERR 'Authorization Violation'");
        client.end().expect("the server closes the connection");
        let answered = before.iter_mut().map(is_answered);
        let answered = answered.filter(|is_answered| *is_answered).count();
        assert!(answered >= 4, "{name} was answered before the others");
    }
}

fn expensive_a_flood_of_guesses_does_not_block_other_logins(shards: u32) {
    let dear = hash(11);
    let block = format!(
        "proxy_protocol: true\nauthorization {{ timeout: 300, users: [ {{ user: slow, password: \"{dear}\" }} ] }}"
    );
    let server = Launch::trunkline(shards)
        .config_line(&block)
        .start()
        .expect("the server starts");
    let mut guesses: Vec<_> = (0..200)
        .map(|index| {
            let header = "PROXY TCP4 10.0.0.1 10.0.0.9 1000 4222\r\n";
            begin_login_from(&server, header, "slow", &format!("guess {index}"))
        })
        .collect();
    for user in 2..5 {
        let header = format!("PROXY TCP4 10.0.0.{user} 10.0.0.9 1000 4222\r\n");
        let mut client = begin_login_from(&server, &header, "slow", "secret");
        client.patience(TEST_TIMEOUT);
        client.expect_line("PONG");
    }
    let last = guesses.last_mut().expect("one of them");
    assert!(!is_answered(last), "who guesses waits for its own guesses");
}

/// All connections of a service log in again at once. One by one, the comparisons would take longer
/// than the clients wait.
fn a_storm_of_one_service_is_one_comparison(shards: u32) {
    let server = start(shards, "60", &hash(12));
    // Measure processor time, which does not depend on the load of the machine.
    let cost_of = |count: usize| {
        let before = server.run_time();
        let mut logins: Vec<_> = (0..count)
            .map(|_| begin_login(&server, "slow", "secret"))
            .collect();
        for login in &mut logins {
            login.expect_line("PONG");
        }
        server.run_time() - before
    };
    let one = cost_of(1);
    let storm = cost_of(30);
    // Each thread may have started one comparison, and a few logins may arrive too late for the
    // first.
    assert!(storm < one * 8, "{storm:?} for thirty, {one:?} for one");
}

/// Clients wait for two seconds, not for `timeout`. If all passwords were compared at the same
/// time, no result would come before all were ready, and every client would have given up.
fn expensive_many_users_are_accepted_one_by_one(shards: u32) {
    static HASHES: LazyLock<Vec<String>> = LazyLock::new(|| {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        (0..30.max(4 * threads)).map(|_| hash(9)).collect()
    });
    let users: String = HASHES
        .iter()
        .enumerate()
        .map(|(index, hash)| format!("{{ user: u{index}, password: \"{hash}\" }}\n"))
        .collect();
    let server = Launch::trunkline(shards)
        .config_line(&format!(
            "authorization {{ timeout: 60, users: [ {users} ] }}"
        ))
        .start()
        .expect("the server starts");
    // Processor time, as above. On a busy machine, this test may see the first answer late.
    let is_first_early = || {
        let before = server.run_time();
        let mut logins: Vec<_> = (0..HASHES.len())
            .map(|index| begin_login(&server, &format!("u{index}"), "secret"))
            .collect();
        logins[0].expect_line("PONG");
        let first = server.run_time() - before;
        for login in &mut logins[1..] {
            login.expect_line("PONG");
        }
        first < (server.run_time() - before) / 2
    };
    assert!(
        (0..5).any(|_| is_first_early()),
        "the first waited for the others"
    );
}
