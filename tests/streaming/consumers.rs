//! A JetStream consumer on the stream of the clients hears of its records.

use super::trunkline;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::streaming::StanServer;

const STREAM: &str = "$STAN_clients";

fn await_counts(api: &mut ApiClient, pending: u64, unacknowledged: u64) {
    eventually("the consumer has these counts", || {
        let info = api.consumer(STREAM, "c");
        let is_right = info["num_pending"] == pending && info["num_ack_pending"] == unacknowledged;
        require(is_right, info)
    });
}

#[test]
fn a_consumer_follows_the_records_of_clients() {
    let server = StanServer::start(trunkline(), "");
    let mut first = server.client("first");
    let mut api = ApiClient::join(server.server(), "");
    api.add_consumer(
        STREAM,
        "c",
        r#""ack_policy":"explicit","ack_wait":600000000000"#,
    );
    api.pull(STREAM, "c", r#"{"batch":2}"#);
    assert_eq!(api.next().json()["id"], "first");

    // A new record wakes the pull that waits, and the next one is counted.
    let _second = server.client("second");
    assert_eq!(api.next().json()["id"], "second");
    let mut third = server.client("third");
    await_counts(&mut api, 1, 2);

    // A removed record is neither pending nor waits for an ack.
    assert_eq!(first.close(), Ok(()));
    assert_eq!(third.close(), Ok(()));
    await_counts(&mut api, 0, 1);
}
