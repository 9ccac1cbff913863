//! A purge can let a stream go on at any later sequence, also between two messages that are written
//! to the disk together. The messages keep their sequences, and are there after a restart.

use crate::support::{Folder, Launch, RawClient};
use serde_json::{Value, json};
use std::fmt::Write;

/// More than 32 bits can count.
const FAR: u64 = 1 << 40;
const MESSAGES: u64 = 3;

#[test]
fn messages_keep_their_sequences() {
    let store = Folder::create().expect("a folder");
    let start = || {
        let path = store.path().to_str().expect("a text");
        let server = Launch::trunkline(1).flags(["-js", "-sd", path]).start();
        let server = server.expect("the server starts");
        let client = server.join(r#"{"verbose":false}"#);
        (server, client)
    };
    let (server, mut client) = start();
    client.ask("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
    let purge = json!({"seq": FAR}).to_string();
    let mut one_write = format!(
        "PUB S 0\r\n\r\nPUB $JS.API.STREAM.PURGE.S answer {}\r\n{purge}\r\n",
        purge.len()
    );
    for number in 0..MESSAGES {
        let _ = write!(one_write, "PUB S answer 1\r\n{number}\r\n");
    }
    client.send(one_write.as_bytes()).expect("the server reads");
    let sequences = (0..=MESSAGES).filter_map(|_| {
        let answer = client.message().expect("an answer");
        serde_json::from_slice::<Value>(&answer.body).expect("JSON")["seq"].as_u64()
    });
    assert_eq!(
        Vec::from_iter(sequences),
        Vec::from_iter(FAR..FAR + MESSAGES)
    );
    assert_all_are_there(&mut client);

    server.signal("KILL").expect("the server runs");
    drop(server);
    let (_server, mut client) = start();
    assert_all_are_there(&mut client);
    let purged = client.ask("$JS.API.STREAM.PURGE.S", "");
    assert_eq!(purged["purged"], MESSAGES, "{purged}");
}

fn assert_all_are_there(client: &mut RawClient) {
    for number in 0..MESSAGES {
        let request = json!({"seq": FAR + number}).to_string();
        let answer = client.ask("$JS.API.STREAM.MSG.GET.S", &request);
        let payload = data_encoding::BASE64.encode(number.to_string().as_bytes());
        assert_eq!(answer["message"]["data"], payload, "{answer}");
    }
}
