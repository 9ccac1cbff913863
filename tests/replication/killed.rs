//! The client's own server answers the publishes, acks and direct gets that a lost server has got.

use super::answers::{answers, assert_unknown};
use super::client::{Client, EMPTY, code};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::trunkline;
use serde_json::json;
use std::time::{Duration, Instant};

/// A server forwards what it has read within this time.
const FORWARDED: Duration = Duration::from_millis(200);
/// Errors leave half a second after the loss.
const ERRORS_WITHIN: Duration = Duration::from_millis(1500);
const STORED: u64 = 2000;

/// Makes the stream `S` with its consumer `C`. Returns their leader, and a client of a follower.
fn begin(cluster: &Cluster) -> (usize, Client) {
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "C", json!({}));
    cluster.settled("S", 3);
    let leader = cluster.leader("S");
    let mut client = cluster[cluster.others(leader)[0]].client();
    client.store("S.a", &[], "stored");
    let replies: Vec<_> = (1..STORED).map(|_| client.begin("S.a", &[], "")).collect();
    for answer in answers(&mut client, &replies) {
        assert!(answer.json()["seq"].is_u64() && answer.json()["error"].is_null());
    }
    (leader, client)
}

/// Waits until the client's server has read the requests, and passed them on to the leader.
fn await_forwarding(client: &mut Client) {
    client.sync();
    std::thread::sleep(FORWARDED);
}

#[track_caller]
fn assert_silence(client: &mut Client) {
    let needless = client.any_answer(ERRORS_WITHIN).map(|it| it.subject);
    assert_eq!(needless, None);
}

#[test]
fn all_that_a_killed_leader_has_got_is_answered_once() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    let mut reader = cluster[cluster.others(leader)[0]].client();
    // The next leader may end this pull once more, if the followers still have it as waiting.
    let job = cluster[leader].client().fetch("S", "C", 1).remove(0);
    cluster[leader].signal("STOP");
    let mut replies = vec![client.begin(&job.reply, &[], "+ACK")];
    replies.extend((0..1000).map(|_| client.begin("S.b", &[], "doubtful")));
    let get = |_| reader.begin("$JS.API.DIRECT.GET.S", &[], r#"{"seq":1}"#);
    let gets: Vec<_> = (0..100).map(get).collect();
    await_forwarding(&mut client);
    cluster[leader].stop("KILL");

    let killed_at = Instant::now();
    for (place, reply) in replies.iter().enumerate() {
        let answer = client.any_answer(PATIENCE).expect("an answer");
        assert_eq!(answer.subject, *reply, "an acknowledged one gets no error");
        match place {
            0 => assert_eq!(answer.status(), Some(503), "an ack is not confirmed"),
            _ => assert_unknown(&answer.json()),
        }
    }
    for answer in answers(&mut reader, &gets) {
        assert!(matches!(answer.status(), None | Some(503)));
    }
    assert!(killed_at.elapsed() < 2 * ERRORS_WITHIN);
    assert_silence(&mut client);
    let _repeats = Repeats::allow();
    client.await_messages("S", STORED);
}

#[test]
fn a_leader_that_falls_silent_has_its_publishes_answered() {
    let mut cluster = Cluster::start_impatient(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    cluster[leader].signal("STOP");
    let replies: Vec<_> = (0..100).map(|_| client.begin("S.b", &[], "")).collect();
    let paused_at = Instant::now();
    for answer in answers(&mut client, &replies) {
        assert_unknown(&answer.json());
    }
    // The routes to a silent server stay open for at least 15 seconds.
    assert!(paused_at.elapsed() < Duration::from_secs(10));
    cluster[leader].signal("CONT");
}

#[test]
fn a_killed_subscriber_costs_no_error() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    let other = cluster.others(leader)[1];
    let mut listener = cluster[other].client();
    listener.listen("service");
    listener.listen("S.>");
    while listener.hear(FORWARDED).is_none() {
        client.store("S.a", &[], "");
    }
    client.begin("service", &[], "");
    for _ in 0..20 {
        client.store("S.a", &[], "");
    }
    cluster[other].stop("KILL");
    assert_silence(&mut client);
}

#[test]
fn the_next_leader_answers_a_lost_publish_with_an_id() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    let sequence = client.store("S.b", &["Nats-Msg-Id: stored"], "");

    cluster[leader].signal("STOP");
    let batch = [
        "Nats-Msg-Id: in a batch",
        "Nats-Batch-Id: b",
        "Nats-Batch-Sequence: 1",
    ];
    let mut replies = vec![
        client.begin("S.b", &["Nats-Msg-Id: stored"], ""),
        client.begin("S.b", &["Other: header"], ""),
        client.begin("S.b", &batch, ""),
    ];
    for number in 0..1000 {
        replies.push(client.begin("S.b", &[&format!("Nats-Msg-Id: {number}")], ""));
    }
    await_forwarding(&mut client);
    cluster[leader].stop("KILL");

    let all = answers(&mut client, &replies);
    assert_eq!(code(&all[0].json()), 0);
    assert_eq!(all[0].json()["seq"], sequence);
    assert_unknown(&all[1].json());
    assert_unknown(&all[2].json());
    for answer in &all[3..] {
        assert_eq!(answer.status(), Some(503));
    }
    assert_silence(&mut client);
    let _repeats = Repeats::allow();
    client.await_messages("S", STORED + 1);
}

#[test]
fn a_lost_publish_beyond_the_duplicate_window_has_an_unknown_outcome() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    client.update("S", json!({"duplicate_window": 100_000_000}));

    cluster[leader].signal("STOP");
    let reply = client.begin("S.b", &["Nats-Msg-Id: 1"], "");
    await_forwarding(&mut client);
    cluster[leader].stop("KILL");

    assert_unknown(&answers(&mut client, &[reply])[0].json());
}

#[test]
fn a_lost_publish_with_an_id_gets_an_error_if_no_leader_follows() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    let third = cluster.others(leader)[1];

    cluster[leader].signal("STOP");
    let reply = client.begin("S.b", &["Nats-Msg-Id: 1"], "");
    await_forwarding(&mut client);
    cluster[third].stop("KILL");
    cluster[leader].stop("KILL");

    assert_unknown(&answers(&mut client, &[reply])[0].json());
}

#[test]
fn a_lost_request_for_a_flow_of_messages_gets_an_error() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);

    cluster[leader].signal("STOP");
    let push = r#"{"stream_name":"S","config":{"name":"P","deliver_subject":"to"}}"#;
    let replies = [
        client.begin("$JS.API.CONSUMER.CREATE.S.P", &[], push),
        client.begin("$JS.API.CONSUMER.RESET.S.C", &[], ""),
    ];
    await_forwarding(&mut client);
    cluster[leader].stop("KILL");

    for answer in answers(&mut client, &replies) {
        assert_unknown(&answer.json());
    }
}

#[test]
fn a_request_answered_just_before_a_kill_gets_no_second_answer() {
    let mut cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);

    client.must("STREAM.PURGE.S", EMPTY);
    client.must("CONSUMER.INFO.S.C", EMPTY);
    cluster[leader].stop("KILL");

    assert_silence(&mut client);
    assert_silence(&mut client);
}

#[test]
fn a_request_that_has_had_its_error_gets_no_answer_from_a_resumed_leader() {
    let mut cluster = Cluster::start_impatient(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);

    cluster[leader].signal("STOP");
    let replies = [
        client.begin("$JS.API.STREAM.PURGE.S", &[], ""),
        client.begin("$JS.API.CONSUMER.INFO.S.C", &[], ""),
    ];
    answers(&mut client, &replies);
    cluster[leader].signal("CONT");

    assert_silence(&mut client);
    assert_silence(&mut client);
}

#[test]
fn no_subscriber_sees_a_response_on_its_way_to_the_frontend() {
    let cluster = Cluster::start(trunkline(), 3);
    let (leader, mut client) = begin(&cluster);
    let mut listener = cluster[leader].client();
    listener.listen("$NRG.TL.re.*.>");
    listener.listen("*.TL.>");
    listener.listen("done");

    client.must("STREAM.INFO.S", EMPTY);
    listener.send("done", "", &[], "");

    let first = listener.hear(PATIENCE).expect("a message");
    assert_eq!(first.subject, "done");
}
