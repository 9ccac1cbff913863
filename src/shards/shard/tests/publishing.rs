//! The errors for a pedantic client's messages, and the recipient of a client's last message.

use super::{Driven, QUIET};
use trunkline_configuration::config::Options;

#[test]
fn a_pedantic_client_gets_an_error_for_each_invalid_message_of_a_run() {
    let mut driven = Driven::new(&Options::default());
    let publisher = driven.join(r#"{"verbose":false}"#);
    let subscriber = driven.join(QUIET);
    driven.say(subscriber, "SUB a.* 1\r\n");
    for (subject, errors) in [("a.b", 0), ("a.*", 3)] {
        driven.say(publisher, &format!("PUB {subject} 1\r\nx\r\n").repeat(3));
        let error = "-ERR 'Invalid Publish Subject'\r\n";
        assert_eq!(driven.heard(publisher), error.repeat(errors));
        let delivery = format!("MSG {subject} 1 1\r\nx\r\n");
        assert_eq!(driven.heard(subscriber), delivery.repeat(3));
    }
}

#[test]
fn the_only_recipient_of_the_last_message_is_known() {
    let mut driven = Driven::new(&Options::default());
    let [publisher, one, other] = [(); 3].map(|()| driven.join(QUIET));
    driven.say(one, "SUB one 1\r\nSUB both 2\r\n");
    driven.say(other, "SUB other 1\r\nSUB both 2\r\n");
    let cases = [
        ("one", Some(one)),
        ("other", Some(other)),
        ("both", None),
        ("none", None),
    ];
    for (subject, recipient) in cases {
        driven.say(publisher, &format!("PUB {subject} 0\r\n\r\n"));
        assert_eq!(driven.shard.last_recipient(publisher), recipient);
    }
}
