//! Streams that keep messages for their consumers keep them until these have had them, and no
//! longer.

use super::{EXPLICIT, LONG, expect_messages, expect_soon, fetch_one, fill, payloads};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

on_both_servers!(
    a_consumer_without_acks_gets_what_is_kept_for_it,
    an_ack_of_another_consumer_takes_no_message_away,
    an_ack_removes_a_job_of_an_earlier_filter,
    a_reset_releases_what_it_skips,
    an_ack_removes_a_job_that_a_reset_has_skipped,
    a_purge_moves_the_numbers_of_consumers,
    an_update_to_interest_keeps_what_no_consumer_has_had,
);

const INTEREST: &str = r#""subjects":["s.*"],"retention":"interest""#;
const WORK_QUEUE: &str = r#""subjects":["s.*"],"retention":"workqueue""#;

fn a_consumer_without_acks_gets_what_is_kept_for_it(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    for storage in ["file", "memory"] {
        client.add_stream("S", &format!(r#"{INTEREST},"storage":"{storage}""#));
        client.add_consumer("S", "C", r#""ack_policy":"none""#);
        fill(&mut client, "s.a", 3);
        assert_eq!(payloads(&client.fetch("S", "C", 3, LONG)), ["1", "2", "3"]);
        expect_messages(&mut client, 0);

        client.must("CONSUMER.DELETE.S.C", "");
        client.listen(storage);
        let push = format!(r#""ack_policy":"none","deliver_subject":"{storage}""#);
        client.add_consumer("S", "P", &push);
        fill(&mut client, "s.a", 3);
        let pushed = [client.next(), client.next(), client.next()];
        assert_eq!(payloads(&pushed), ["1", "2", "3"]);
        expect_messages(&mut client, 0);
        client.must("STREAM.DELETE.S", "");
    }
}

fn an_ack_of_another_consumer_takes_no_message_away(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    let mut worker = server.client();
    client.add_stream("S", INTEREST);
    client.add_consumer("S", "C", r#""ack_policy":"all""#);
    client.add_consumer("S", "ONE", r#""ack_policy":"none""#);
    client.add_consumer("S", "TWO", r#""ack_policy":"none""#);
    fill(&mut client, "s.a", 600);
    let last = worker.fetch("S", "C", 600, LONG).pop().expect("messages");
    client.pull("S", "ONE", "600");
    client.pull("S", "TWO", "600");
    worker.ack(&last, "+ACK");
    let mut got: Vec<_> = (0..1200).map(|_| client.next()).collect();
    got.retain(|message| message.reply.starts_with("$JS.ACK.S.TWO."));
    let all: Vec<_> = (1..=600).map(|number| number.to_string()).collect();
    assert_eq!(payloads(&got), all);
    expect_messages(&mut client, 0);
}

fn an_ack_removes_a_job_of_an_earlier_filter(launch: Launch) {
    let mut server = StoringServer::start(launch);
    let mut client = server.client();
    let filter = |subject: &str| format!(r#"{EXPLICIT},"filter_subject":"{subject}""#);
    client.add_stream("S", WORK_QUEUE);
    client.add_consumer("S", "C", &filter("s.a"));
    fill(&mut client, "s.a", 3);
    let jobs = client.fetch("S", "C", 3, LONG);
    client.add_consumer("S", "C", &filter("s.b"));
    client.ack(&jobs[0], "+ACK");
    expect_messages(&mut client, 2);
    if !server.is_trunkline() {
        return;
    }
    server.restart("INT");
    let mut client = server.client();
    client.ack(&jobs[1], "+TERM");
    expect_messages(&mut client, 1);
    // A job that is deleted no longer counts against `max_ack_pending`.
    client.must("STREAM.MSG.DELETE.S", r#"{"seq":3,"no_erase":true}"#);
    assert_eq!(client.consumer("S", "C")["num_ack_pending"], 0);
}

fn a_reset_releases_what_it_skips(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", INTEREST);
    client.add_consumer("S", "C", EXPLICIT);
    fill(&mut client, "s.a", 3);
    client.must("CONSUMER.RESET.S.C", r#"{"seq":3}"#);
    expect_messages(&mut client, 1);
    assert_eq!(fetch_one(&mut client).payload(), b"3");
}

fn an_ack_removes_a_job_that_a_reset_has_skipped(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", WORK_QUEUE);
    client.add_consumer("S", "C", EXPLICIT);
    fill(&mut client, "s.a", 3);
    let job = fetch_one(&mut client);
    client.must("CONSUMER.RESET.S.C", r#"{"seq":3}"#);
    expect_messages(&mut client, 3);
    client.ack(&job, "+ACK");
    expect_messages(&mut client, 2);
}

fn a_purge_moves_the_numbers_of_consumers(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"]"#);
    client.add_consumer("S", "C", EXPLICIT);
    client.add_consumer("S", "B", &format!(r#"{EXPLICIT},"filter_subject":"s.b""#));
    fill(&mut client, "s.a", 5);
    fill(&mut client, "s.b", 5);
    fetch_one(&mut client);
    for (purge, consumer, sequence) in [
        (r#"{"seq":4}"#, "C", 3),
        (r#"{"filter":"s.b","keep":1}"#, "B", 9),
        ("", "C", 10),
    ] {
        client.must("STREAM.PURGE.S", purge);
        let info = format!("CONSUMER.INFO.S.{consumer}");
        expect_soon(&mut client, &info, "/delivered/stream_seq", sequence);
        expect_soon(&mut client, &info, "/ack_floor/stream_seq", sequence);
    }
    fill(&mut client, "s.a", 1);
    assert!(
        fetch_one(&mut client)
            .reply
            .starts_with("$JS.ACK.S.C.1.11.2.")
    );
}

fn an_update_to_interest_keeps_what_no_consumer_has_had(launch: Launch) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s.*"]"#);
    client.add_consumer("S", "C", &format!(r#"{EXPLICIT},"filter_subject":"s.a""#));
    fill(&mut client, "s.a", 2);
    fill(&mut client, "s.b", 5);
    let first = client.fetch("S", "C", 1, LONG).pop().expect("a message");
    client.ack(&first, "+ACK");
    client.must("STREAM.UPDATE.S", &format!(r#"{{"name":"S",{INTEREST}}}"#));
    expect_messages(&mut client, 6);
}
