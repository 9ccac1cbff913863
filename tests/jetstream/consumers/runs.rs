//! Messages that leave in runs are those that would leave one by one, with the same numbers.

use super::{EXPLICIT, expect_messages, expect_soon};
use crate::support::Launch;
use crate::support::jetstream::{ApiClient, StoringServer};

/// More than a thousand, so that each number of the ack subjects changes its length.
const MESSAGES: u64 = 1200;

/// Stores messages on the subjects `s.0` to `s.6` in turn. The payload of each is its sequence.
fn stream_with_messages(server: &StoringServer, storage: &str) -> ApiClient {
    let mut client = server.client();
    client.add_stream("S", &format!(r#""subjects":["s.*"],"storage":"{storage}""#));
    for sequence in 1..=MESSAGES {
        let subject = format!("s.{}", sequence % 7);
        client.send(&subject, "", &[], sequence.to_string().as_bytes());
    }
    expect_messages(&mut client, MESSAGES);
    client
}

/// Takes the next message, which must be the one at `index` of `sequences`. Returns its
/// subscription.
#[track_caller]
fn expect_delivery(client: &mut ApiClient, sequences: &[u64], index: usize) -> String {
    let message = client.next();
    let sequence = sequences[index];
    assert_eq!(message.subject, format!("s.{}", sequence % 7));
    assert_eq!(message.payload(), sequence.to_string().as_bytes());
    let start = format!("$JS.ACK.S.C.1.{sequence}.{}.", index + 1);
    let rest = message.reply.strip_prefix(&start);
    let (time, left) = (rest.and_then(|rest| rest.split_once('.'))).expect("the right numbers");
    assert_eq!(time.len(), 19, "{}", message.reply);
    assert_eq!(left, (sequences.len() - index - 1).to_string());
    message.sid
}

#[test]
fn filters_and_removals_leave_gaps_in_a_run() {
    let server = StoringServer::start(Launch::trunkline(2));
    for storage in ["file", "memory"] {
        let mut client = stream_with_messages(&server, storage);
        client.must("STREAM.MSG.DELETE.S", r#"{"seq":99,"no_erase":true}"#);
        for (filters, tokens) in [
            (r#""s.*""#, &[0, 1, 2, 3, 4, 5, 6][..]),
            (r#""s.1""#, &[1]),
            (r#""s.1","s.2","s.5""#, &[1, 2, 5]),
        ] {
            let fields = format!(r#""ack_policy":"none","filter_subjects":[{filters}]"#);
            client.add_consumer("S", "C", &fields);
            let is_wanted = |sequence: &u64| *sequence != 99 && tokens.contains(&(sequence % 7));
            let sequences: Vec<u64> = (1..=MESSAGES).filter(is_wanted).collect();
            client.pull("S", "C", &sequences.len().to_string());
            for index in 0..sequences.len() {
                expect_delivery(&mut client, &sequences, index);
            }
            client.must("CONSUMER.DELETE.S.C", "");
        }
        client.must("STREAM.DELETE.S", "");
    }
}

#[test]
fn waiting_pulls_get_a_backlog_in_turn_and_in_stream_order() {
    let server = StoringServer::start(Launch::trunkline(2));
    let mut client = stream_with_messages(&server, "file");
    let paused = r#""pause_until":"2200-01-01T00:00:00Z""#;
    let fields = format!(r#"{EXPLICIT},"max_ack_pending":1001,{paused}"#);
    client.add_consumer("S", "C", &fields);
    let mut pulls = vec![("w.a", 500), ("w.b", 3), ("w.c", 120), ("w.d", 500)];
    for (reply, batch) in &pulls {
        client.listen(reply);
        let next = "$JS.API.CONSUMER.MSG.NEXT.S.C";
        client.send(next, reply, &[], format!("{batch}").as_bytes());
    }
    expect_soon(&mut client, "CONSUMER.INFO.S.C", "/num_waiting", 4);
    client.must("CONSUMER.PAUSE.S.C", "");
    let sequences: Vec<u64> = (1..=MESSAGES).collect();
    for index in 0..1001 {
        let (reply, batch) = pulls.remove(0);
        assert_eq!(expect_delivery(&mut client, &sequences, index), reply);
        pulls.extend((batch > 1).then_some((reply, batch - 1)));
    }
    let info = client.consumer("S", "C");
    assert_eq!(info["num_ack_pending"], 1001);
    assert_eq!(info["num_pending"], MESSAGES - 1001);
    assert_eq!(info["num_waiting"], 2);
}
