//! Small messages that make a stream search through all of its subjects.

use crate::stage::{Attack, delete_stream, fill_stream, lines, request};
use serde_json::json;

#[test]
fn stream_searches() {
    let block = "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: 1\r\n\
                 Nats-Expected-Last-Subject-Sequence-Subject: s.*.z\r\n\r\n";
    let publish = format!("HPUB s.1.z {0} {0}\r\n{block}\r\n", block.len());
    let list = json!({"subjects_filter": ">", "offset": 19_000}).to_string();
    let requests = [publish.repeat(300) + &request("$JS.API.STREAM.INFO.S", "told", &list)];
    let attack =
        Attack::named("messages that expect the last sequence of a pattern of 20,000 subjects");
    attack.with_streams().run(|target| {
        fill_stream(
            target,
            &lines(20_000, |number| format!("PUB s.{number}.x 0\r\n")),
        );
        target.ask_again_and_again(&requests);
        delete_stream(target);
    });
}
