//! A repeated error of a client is logged once a second, and then its number. So a client cannot
//! fill the disk with errors.

use crate::support::actors::TEST_TIMEOUT;
use crate::support::{Launch, wait_until};

on_1_2_and_4_shards!(equal_errors_are_logged_once);

const USER: &str = r#"authorization { users: [
  { user: ann, password: p, permissions: { publish: "a.>" } }
] }"#;
const VIOLATIONS: usize = 2000;

fn equal_errors_are_logged_once(shards: u32) {
    let launch = Launch::trunkline(shards).config_line(USER);
    let server = launch.start().expect("the server starts");
    let mut client = server.join(r#"{"verbose":false,"user":"ann","pass":"p"}"#);
    client
        .send("PUB b.c 0\r\n\r\n".repeat(VIOLATIONS).as_bytes())
        .expect("the server reads");
    for _ in 0..VIOLATIONS {
        let rejected = client.line().expect("each is refused");
        assert!(rejected.starts_with(b"-ERR"), "{rejected:?}");
    }
    let text = "Publish Violation - Subject \"b.c\"";
    let told = || accounted_for(&server.log(), text) == VIOLATIONS;
    assert!(wait_until(TEST_TIMEOUT, told), "{}", server.log());
    let lines = server
        .log()
        .lines()
        .filter(|line| line.contains(text))
        .count();
    assert!(lines < VIOLATIONS / 4, "{lines} lines");
}

/// The number of errors in the log, as lines and as counts.
fn accounted_for(log: &str, text: &str) -> usize {
    let lines = log.lines().filter(|line| line.contains(text));
    lines
        .map(|line| match line.strip_suffix(" more within one second)") {
            Some(rest) => {
                let (_, count) = rest.rsplit_once('(').expect("a number in brackets");
                count.parse::<usize>().expect("a number")
            }
            None => 1,
        })
        .sum()
}
