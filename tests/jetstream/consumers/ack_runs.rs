//! Acks that come together do what they do one by one: to the floor, to a stream that keeps
//! messages for its consumers, and to what a restart finds.

use super::{EXPLICIT, LONG, expect_messages, expect_soon};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, Message};

on_both_servers!(
    a_work_queue_keeps_the_jobs_between_acknowledged_ranges,
    interest_ends_where_the_ranges_of_two_consumers_meet,
);

const MESSAGES: u64 = 600;

/// Stores messages in runs of five on the subjects `s.0` to `s.2`.
fn publish(client: &mut ApiClient) {
    for sequence in 1..=MESSAGES {
        client.send(&format!("s.{}", sequence / 5 % 3), "", &[], b"job");
    }
    expect_messages(client, MESSAGES);
}

fn sequence_of(message: &Message) -> u64 {
    let token = message.reply.split('.').nth(5).expect("an ack subject");
    token.parse().expect("a sequence")
}

/// Sends acks without waiting for any.
fn ack_all<'a>(client: &mut ApiClient, messages: impl Iterator<Item = &'a Message>) {
    for message in messages {
        client.send(&message.reply, "", &[], b"+ACK");
    }
}

fn a_work_queue_keeps_the_jobs_between_acknowledged_ranges(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"],"retention":"workqueue""#);
    client.add_consumer("S", "C", EXPLICIT);
    publish(&mut client);
    let jobs = client.fetch("S", "C", 600, LONG);
    // Four workers take turns, and each leaves the last job of its batch.
    for turn in 0..15 {
        for batch in jobs.chunks(150).rev() {
            ack_all(&mut client, batch[..149].iter().skip(10 * turn).take(10));
        }
    }
    expect_messages(&mut client, 4);
    let info = "CONSUMER.INFO.S.C";
    expect_soon(&mut client, info, "/num_ack_pending", 4);
    expect_soon(&mut client, info, "/ack_floor/stream_seq", 149);
    expect_soon(&mut client, "STREAM.INFO.S", "/state/first_seq", 150);
    server.restart("INT");
    let mut client = server.client();
    expect_messages(&mut client, 4);
    expect_soon(&mut client, info, "/num_ack_pending", 4);
    ack_all(&mut client, jobs.iter().skip(149).step_by(150));
    expect_messages(&mut client, 0);
    expect_soon(&mut client, info, "/ack_floor/stream_seq", MESSAGES);
}

fn interest_ends_where_the_ranges_of_two_consumers_meet(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    for storage in ["file", "memory"] {
        let fields = format!(r#""subjects":["s.*"],"retention":"interest","storage":"{storage}""#);
        client.add_stream("S", &fields);
        client.add_consumer("S", "ALL", EXPLICIT);
        client.add_consumer("S", "ONE", &format!(r#"{EXPLICIT},"filter_subject":"s.1""#));
        publish(&mut client);
        let all = client.fetch("S", "ALL", 600, LONG);
        // The other consumer has had half of its messages, and acknowledges half of these.
        let some = client.fetch("S", "ONE", 100, LONG);
        assert_eq!(some.last().map(sequence_of), Some(294));
        ack_all(&mut client, some[..50].iter());
        expect_soon(&mut client, "CONSUMER.INFO.S.ONE", "/num_ack_pending", 50);
        expect_messages(&mut client, MESSAGES);
        ack_all(&mut client, all.iter());
        expect_messages(&mut client, 150);
        ack_all(&mut client, some[50..].iter());
        expect_messages(&mut client, 100);
        client.must("STREAM.DELETE.S", "");
    }
}
