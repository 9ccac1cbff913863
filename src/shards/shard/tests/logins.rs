//! Tests of the authentication timeout.

use super::Driven;
use std::time::Duration;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::{Auth, Secret};
use trunkline_routing::auth::{CheckResult, VerifiedPassword};

const SECOND: Duration = Duration::from_secs(1);

/// A client may send `CONNECT` again, at a time when its next `PING` is far off.
#[test]
fn a_second_connect_has_the_time_limit_too() {
    let mut driven = Driven::new(&Options {
        // A bcrypt comparison is an effect, which the test completes by hand.
        auth: Auth::Token(Secret::new("$2a$04$hash")),
        auth_timeout: 2 * SECOND,
        ping_interval: 120 * SECOND,
        ..Options::default()
    });
    let connect = "CONNECT {\"auth_token\":\"t\",\"verbose\":false}\r\n";
    let id = driven.connect();
    driven.say(id, connect);
    let is_correct = CheckResult::Password(Some(VerifiedPassword::default()));
    driven.shard.handle_check_result(id, is_correct);
    driven.wait(3 * SECOND);
    assert_eq!(driven.heard(id), "PING\r\n");
    driven.say(id, connect);
    driven.wait(SECOND);
    assert_eq!(driven.heard(id), "");
    driven.wait(SECOND);
    assert_eq!(driven.heard(id), "-ERR 'Authentication Timeout'\r\n");
}
