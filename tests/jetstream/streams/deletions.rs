//! What a client hears when it deletes a message that is not there.

use super::{assert_rejected, assert_stored};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

on_both_servers!(a_missing_message_has_the_error_of_its_place);

fn a_missing_message_has_the_error_of_its_place(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""storage":"file""#);
    for _ in 0..4 {
        assert_stored(&client.store("S", b"x"));
    }
    let body = |sequence| format!(r#"{{"seq":{sequence}}}"#);
    for sequence in [1, 3] {
        client.must("STREAM.MSG.DELETE.S", &body(sequence));
    }
    for (sequence, code, text) in [
        (1, 10057, "no message found"),
        (3, 10043, "sequence 3 not found"),
        (5, 10057, "stream store EOF"),
    ] {
        let answer = client.api("STREAM.MSG.DELETE.S", &body(sequence));
        assert_rejected(&answer, code);
        assert_eq!(answer["error"]["description"], text);
    }
}
