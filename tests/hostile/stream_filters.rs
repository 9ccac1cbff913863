//! Consumers with very deep filters, or very many: they are compared with each other, and with the
//! subjects of the stream.

use crate::stage::{Attack, delete_stream, fill_stream, lines, request};
use serde_json::json;

#[test]
fn stream_filters() {
    let literals: Vec<String> = (0..8000).map(|number| format!("s.{number}")).collect();
    let patterns: Vec<String> = (0..1000).map(|number| format!("s.*.{number}")).collect();
    let deep = vec!["s".to_owned() + &".*".repeat(16_000)];
    let requests = [literals, patterns, deep].map(|filters| {
        let config = json!({"durable_name": "D", "ack_policy": "none", "filter_subjects": filters});
        let body = json!({"stream_name": "S", "config": config}).to_string();
        let create = request("$JS.API.CONSUMER.CREATE.S.D", "told", &body);
        let delete = request("$JS.API.CONSUMER.DELETE.S.D", "told", "");
        [create, delete]
    });
    let attack = Attack::named("consumers with 8,000 filters, or with one of 16,000 tokens");
    attack.with_streams().run(|target| {
        fill_stream(
            target,
            &lines(10_000, |number| format!("PUB s.{number}.x 0\r\n")),
        );
        target.ask_again_and_again(requests.as_flattened());
        delete_stream(target);
    });
}
