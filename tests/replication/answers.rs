//! Every request gets an answer, whatever becomes of its leader. No client here repeats one.

use super::calls::{self, Call, Kind};
use super::client::{Client, EMPTY, code, payload, seconds, text};
use super::repeats::Repeats;
use crate::support::Message;
use crate::support::cluster::{Cluster, PATIENCE, eventually, require};
use crate::trunkline;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

const PULL: &str = "$JS.API.CONSUMER.MSG.NEXT.S.C";

/// A cluster with the stream `S` and its consumer `C`, their leader, and a follower.
fn begin() -> (Cluster, usize, usize) {
    let cluster = Cluster::start_impatient(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({"allow_atomic": true}));
    client.add_consumer("S", "C", json!({"filter_subject": "S.job"}));
    cluster.settled("S", 3);
    let leader = cluster.leader("S");
    let follower = cluster.others(leader)[0];
    (cluster, leader, follower)
}

/// The first answer to each request, in their order. That is the one which clients take.
#[track_caller]
pub(super) fn answers(client: &mut Client, replies: &[String]) -> Vec<Message> {
    let mut all = BTreeMap::new();
    let mut take = |reply: &String| {
        while !all.contains_key(reply) {
            let answer = client.any_answer(PATIENCE);
            let answer = answer.unwrap_or_else(|| panic!("{reply} has no answer"));
            all.entry(answer.subject.clone()).or_insert(answer);
        }
        all.remove(reply).expect("it has come")
    };
    replies.iter().map(&mut take).collect()
}

#[track_caller]
pub(super) fn assert_unknown(answer: &Value) {
    assert_eq!(code(answer), 10051, "{answer}");
    assert_eq!(answer["error"]["code"], 500, "{answer}");
    let description = text(&answer["error"]["description"]);
    assert!(description.starts_with("outcome unknown"), "{answer}");
}

#[track_caller]
fn assert_leadership_change(answer: &Message) {
    let headers = answer.headers();
    assert!(headers.contains("409 Leadership Change"), "{headers}");
}

/// Begins a pull of ten minutes, and waits until the consumer has it.
fn long_pull(cluster: &Cluster, client: &mut Client) -> String {
    let body = json!({"batch": 1, "expires": seconds(600)});
    let reply = client.begin(PULL, &[], &body.to_string());
    let waits = |info: &Value| info["num_waiting"] == 1;
    cluster.client().until("CONSUMER.INFO.S.C", EMPTY, waits);
    reply
}

/// Checks that no more messages are stored than may be, and no fewer than were acknowledged.
#[track_caller]
fn assert_truthful(cluster: &Cluster, subject: &str, answers: &[Message]) {
    let mut acknowledged = 0;
    let mut unknown = 0;
    for answer in answers {
        match answer.status() {
            Some(status) => assert_eq!(status, 503),
            None if code(&answer.json()) == 0 => acknowledged += 1,
            None => {
                assert_unknown(&answer.json());
                unknown += 1;
            }
        }
    }
    let _repeats = Repeats::allow();
    cluster.settled("S", 3);
    let filter = json!({"subjects_filter": subject});
    let info = cluster.client().insist("STREAM.INFO.S", filter);
    let stored = info["state"]["subjects"][subject].as_u64().unwrap_or(0);
    assert!(
        (acknowledged..=acknowledged + unknown).contains(&stored),
        "{stored} stored, {acknowledged} acknowledged, {unknown} unknown"
    );
}

#[test]
fn a_leader_that_was_replaced_in_a_pause_answers_all_that_it_reads() {
    let (mut cluster, leader, follower) = begin();
    let mut near = cluster[leader].client();
    let mut far = cluster[follower].client();
    let mut asker = cluster[follower].client();
    far.store("S.first", &[], "");
    cluster[leader].signal("STOP");
    let requests = [
        asker.begin("$JS.API.STREAM.PURGE.S", &[], r#"{"filter":"S.first"}"#),
        asker.begin("$JS.API.STREAM.MSG.GET.S", &[], r#"{"seq":1}"#),
        asker.begin(PULL, &[], &json!({"expires": seconds(600)}).to_string()),
    ];
    // These are more than the leader reads before it hears of its successor.
    let body = "x".repeat(200);
    let of_far: Vec<_> = (0..6000).map(|_| far.begin("S.far", &[], &body)).collect();
    let of_near: Vec<_> = (0..50).map(|_| near.begin("S.near", &[], "")).collect();
    eventually("another leads", || {
        let name = cluster[follower].replica("S")["cluster"]["leader"].take();
        require(cluster.named(&name).is_some_and(|it| it != leader), name)
    });
    cluster[leader].signal("CONT");

    let of_far = answers(&mut far, &of_far);
    let of_near = answers(&mut near, &of_near);
    let requests = answers(&mut asker, &requests);
    assert_unknown(&requests[0].json());
    assert_leadership_change(&requests[2]);
    assert_truthful(&cluster, "S.far", &of_far);
    assert_truthful(&cluster, "S.near", &of_near);
}

#[test]
fn a_leader_without_a_majority_answers_what_it_holds() {
    let (mut cluster, leader, _) = begin();
    let mut client = cluster[leader].client();
    client.store("S.job", &[], "job");
    let job = client.fetch("S", "C", 1).remove(0);
    let pull = long_pull(&cluster, &mut client);
    // A pause, unlike a kill, leaves the leader time to take the requests.
    for index in cluster.others(leader) {
        cluster[index].signal("STOP");
    }
    let batch = [
        "Nats-Batch-Id: b",
        "Nats-Batch-Sequence: 1",
        "Nats-Batch-Commit: 1",
    ];
    let replies = [
        client.begin("S.a", &[], "doubtful"),
        client.begin("S.a", &batch, "doubtful"),
        client.begin("$JS.API.STREAM.PURGE.S", &[], r#"{"filter":"S.a"}"#),
        client.begin("$JS.API.CONSUMER.INFO.S.C", &[], ""),
        client.begin(&job.reply, &[], "+ACK"),
        pull,
    ];
    let all = answers(&mut client, &replies);
    for answer in &all[..3] {
        assert_unknown(&answer.json());
    }
    assert_eq!(code(&all[3].json()), 10008);
    assert_eq!(all[4].status(), Some(503), "an ack is not confirmed");
    assert_leadership_change(&all[5]);
    for index in cluster.others(leader) {
        cluster[index].signal("CONT");
    }
}

#[test]
fn the_next_leader_ends_the_pulls_of_a_killed_one() {
    let (mut cluster, leader, follower) = begin();
    let mut client = cluster[follower].client();
    let pull = long_pull(&cluster, &mut client);
    // The followers hear of a pull a moment after it has come.
    std::thread::sleep(Duration::from_millis(300));
    // These answers show that the leader has run since then.
    for index in cluster.others(leader) {
        cluster[index].client().consumer("S", "C");
    }
    cluster[leader].stop("KILL");
    assert_leadership_change(&answers(&mut client, &[pull])[0]);

    // The status has come from a leader that serves.
    assert_eq!(client.store("S.job", &[], "job"), 1);
    assert_eq!(payload(&client.fetch("S", "C", 1)[0]), "job");
}

#[test]
fn twenty_thousand_pulls_learn_of_a_killed_leader() {
    const EACH: usize = 10_000;
    let (mut cluster, leader, follower) = begin();
    let mut client = cluster[follower].client();
    let body = json!({"batch": 1, "expires": seconds(600)}).to_string();
    let mut pulls = Vec::new();
    for name in ["A", "B"] {
        (cluster.client()).add_consumer("S", name, json!({"max_waiting": EACH}));
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}");
        pulls.extend((0..EACH).map(|_| client.begin(&subject, &[], &body)));
        let waits = |info: &Value| info["num_waiting"] == EACH;
        (cluster.client()).until(&format!("CONSUMER.INFO.S.{name}"), EMPTY, waits);
    }
    assert!(pulls.join(" ").len() > 256 << 10, "one part holds all");
    // The followers get so long a list once a second.
    std::thread::sleep(Duration::from_secs(4));
    cluster[leader].stop("KILL");
    (answers(&mut client, &pulls).iter()).for_each(assert_leadership_change);
}

#[test]
fn each_publish_has_an_answer_while_the_leader_steps_down() {
    let (cluster, leader, follower) = begin();
    let mut client = cluster[follower].client();
    let mut operator = cluster[leader].client();
    let mut all = Vec::new();
    for round in 0..20 {
        let mut replies: Vec<_> = (0..100).map(|_| client.begin("S.a", &[], "")).collect();
        if round % 5 == 0 {
            operator.begin("$JS.API.STREAM.LEADER.STEPDOWN.S", &[], "");
        }
        replies.extend((0..200).map(|_| client.begin("S.a", &[], "")));
        all.extend(answers(&mut client, &replies));
    }
    assert_truthful(&cluster, "S.a", &all);
}

#[test]
fn each_publish_has_an_answer_while_the_leaders_server_stops() {
    let (mut cluster, leader, follower) = begin();
    let mut client = cluster[follower].client();
    let replies: Vec<_> = (0..5000).map(|_| client.begin("S.a", &[], "")).collect();
    cluster[leader].stop("TERM");
    let all = answers(&mut client, &replies);
    cluster[leader].start();
    assert_truthful(&cluster, "S.a", &all);
}

#[test]
fn a_pull_outlasts_a_leader_without_clients_that_stops() {
    let (mut cluster, ..) = begin();
    for signal in ["USR2", "TERM"] {
        let leader = cluster.leader("S");
        let mut client = cluster[cluster.others(leader)[0]].client();
        let body = json!({"batch": 1, "expires": seconds(600)});
        let pull = client.begin(PULL, &[], &body.to_string());
        let mut other = cluster[cluster.others(leader)[1]].client();
        let waits = |info: &Value| info["num_waiting"] == 1;
        other.until("CONSUMER.INFO.S.C", EMPTY, waits);
        cluster[leader].stop(signal);

        let _repeats = Repeats::allow();
        other.until("CONSUMER.INFO.S.C", EMPTY, waits);
        other.store("S.job", &[], signal);
        let job = client.any_answer(PATIENCE).expect(&pull);
        assert_eq!(payload(&job), signal);
        let ack = client.begin(&job.reply, &[], "+ACK");
        answers(&mut client, &[ack]);
        cluster[leader].start();
        cluster.settled("S", 3);
    }
}

#[test]
fn each_request_at_the_leaders_own_server_has_an_answer_while_it_steps_down() {
    let (cluster, ..) = begin();
    cluster.client().store("S.a", &[], "");
    let requests = [
        ("$JS.API.STREAM.INFO.S", ""),
        ("$JS.API.CONSUMER.INFO.S.C", ""),
        ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":1}"#),
    ];
    for _ in 0..10 {
        let leader = &cluster[cluster.leader("S")];
        let mut client = leader.client();
        let mut operator = leader.client();
        let mut replies = Vec::new();
        for round in 0..40 {
            if round == 10 {
                let stepdown = "$JS.API.STREAM.LEADER.STEPDOWN.S";
                operator.begin(stepdown, &[], "");
            }
            replies.extend(requests.map(|(subject, body)| client.begin(subject, &[], body)));
            std::thread::sleep(Duration::from_micros(200));
        }
        answers(&mut client, &replies);
        let _repeats = Repeats::allow();
        cluster.settled("S", 3);
    }
}

#[test]
fn a_request_gets_an_error_while_only_the_followers_cannot_write() {
    let stores: OnceLock<Vec<PathBuf>> = OnceLock::new();
    let is_stalled = |call: &Call| {
        let mut stores = stores.get().into_iter().flatten();
        matches!(call.kind, Kind::Write | Kind::Flush) && stores.any(|it| call.path.starts_with(it))
    };
    calls::stall(is_stalled, || {
        let (cluster, leader, _) = begin();
        let mut client = cluster[leader].client();
        client.store("S.a", &[], "one");
        let followers = cluster.others(leader).into_iter();
        stores.get_or_init(|| followers.map(|it| cluster[it].store().to_owned()).collect());
        let reply = client.begin("$JS.API.STREAM.PURGE.S", &[], "");
        assert_unknown(&answers(&mut client, &[reply])[0].json());
    });
}

#[test]
fn requests_that_a_killed_leader_has_got_are_answered_by_their_own_server() {
    let (mut cluster, leader, follower) = begin();
    let mut client = cluster[follower].client();
    client.until("CONSUMER.INFO.S.C", EMPTY, |info| code(info) == 0);
    // Its receipt follows the answer after a moment.
    std::thread::sleep(Duration::from_millis(500));
    cluster[leader].signal("STOP");
    let replies = [
        client.begin("$JS.API.STREAM.PURGE.S", &[], ""),
        client.begin("$JS.API.CONSUMER.INFO.S.C", &[], ""),
    ];
    client.sync();
    std::thread::sleep(Duration::from_millis(300));
    cluster[leader].stop("KILL");
    let all = [(); 2].map(|()| client.any_answer(PATIENCE).expect("an answer"));
    let subjects = all.each_ref().map(|it| it.subject.clone());
    assert_eq!(subjects, replies, "only open requests get an error");
    assert_unknown(&all[0].json());
    assert_eq!(code(&all[1].json()), 10008);
}

#[test]
fn lists_that_a_killed_leader_of_the_catalog_has_got_have_no_unknown_outcome() {
    let (mut cluster, ..) = begin();
    let leader = cluster.catalog_leader();
    let mut client = cluster[cluster.others(leader)[0]].client();
    cluster[leader].signal("STOP");
    let replies = ["STREAM.NAMES", "STREAM.LIST", "INFO"]
        .map(|call| client.begin(&format!("$JS.API.{call}"), &[], ""));
    std::thread::sleep(Duration::from_millis(300));
    cluster[leader].stop("KILL");
    for answer in answers(&mut client, &replies) {
        let answer = answer.json();
        assert!(matches!(code(&answer), 0 | 10008), "{answer}");
    }
}

#[test]
fn a_list_that_waits_for_a_stream_survives_a_stepdown_of_the_catalog_leader() {
    const STEPDOWN: &str = "META.LEADER.STEPDOWN";
    let mut cluster = Cluster::start(trunkline(), 3);
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    let paused = cluster.leader("S");
    let _repeats = Repeats::allow();
    if cluster.catalog_leader() == paused {
        let other = cluster.others(paused)[0];
        cluster.admin().must(STEPDOWN, cluster.preferring(other));
        eventually("another leads", || {
            require(cluster.catalog_leader() == other, other)
        });
    }
    let old = cluster.catalog_leader();
    let mut client = cluster[old].client();
    let mut admin = cluster[old].admin();

    cluster[paused].signal("STOP");
    let reply = client.begin("$JS.API.STREAM.LIST", &[], "");
    client.must("STREAM.NAMES", EMPTY);
    admin.must(STEPDOWN, cluster.preferring(3 - old - paused));
    eventually("it has stepped down", || {
        let leader = cluster[old].page("/jsz")["meta_cluster"]["leader"].take();
        require(leader != cluster[old].name, leader)
    });
    cluster[paused].signal("CONT");

    let answer = answers(&mut client, &[reply]).remove(0).json();
    assert_eq!(code(&answer), 0, "{answer}");
}

#[test]
fn a_leader_that_was_removed_in_a_pause_denies_no_stored_message() {
    let mut cluster = Cluster::start_impatient(trunkline(), 4);
    cluster.client().add_stream("S", json!({}));
    cluster.settled("S", 3);
    let leader = cluster.leader("S");
    let other = cluster.others(leader)[0];
    let mut client = cluster[other].client();
    cluster[leader].signal("STOP");
    {
        let _repeats = Repeats::allow();
        let mut operator = cluster[other].client();
        let peer = &cluster[leader].name;
        operator.until("STREAM.INFO.S", EMPTY, |info| {
            let name = info["cluster"]["leader"].as_str();
            name.is_some_and(|name| !name.is_empty() && name != peer)
        });
        operator.insist("STREAM.PEER.REMOVE.S", json!({"peer": peer}));
    }
    // The paused server is still subscribed, and reads these while it hears of its removal.
    let body = "x".repeat(200);
    let replies: Vec<_> = (0..6000).map(|_| client.begin("S.a", &[], &body)).collect();
    answers(&mut client, &replies);
    cluster[leader].signal("CONT");
    cluster[leader].await_no_replica("S");
    while let Some(second) = client.any_answer(Duration::from_secs(1)) {
        assert_eq!(second.status(), None, "{}", second.subject);
    }
}
