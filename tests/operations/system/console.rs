//! The request by which the consoles of a cluster ask each other.

use crate::operations::monitor::edges::{join, start};
use crate::support::Launch;

const SUBJECT: &str = "$SYS.REQ.SERVER.PING.CONSOLE";

#[test]
fn a_request_without_a_query_learns_what_the_subject_is_for() {
    let server = start(Launch::trunkline(1), "a", "");
    let mut admin = join(&server, "sys");
    for body in ["", "{}"] {
        let answer = admin.ask(SUBJECT, body);
        let text = answer["error"]["description"].as_str().unwrap_or_default();
        assert!(
            text.contains("for the consoles of other servers"),
            "{answer}"
        );
    }
    let answer = admin.ask(SUBJECT, r#"{"asker":"b","query":"of=servers"}"#);
    assert!(answer["data"].is_object(), "{answer}");
}
