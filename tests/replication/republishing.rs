//! Republishing moves a dead letter back into its stream, or changes nothing.

use super::client::{Client, EMPTY, code, header, payload, text};
use super::repeats::Repeats;
use super::samples::{pack, sample_of};
use super::setups::Setup;
use crate::support::cluster::{Cluster, PATIENCE};
use crate::trunkline;
use serde_json::{Value, json};
use std::path::Path;

alone_and_replicated!(
    a_letter_is_republished_once,
    a_letter_stays_if_it_cannot_be_moved,
    the_message_reaches_the_streams_that_its_origin_feeds,
    letters_of_transformed_and_sourced_messages_return,
    a_stream_can_hold_its_own_letters,
    a_full_stream_discards_only_finished_messages_for_a_letter,
    a_repetition_after_a_crash_stores_no_job_twice,
);

const REPUBLISH: &str = "STREAM.REPUBLISH.JOBS.DEAD";
/// As many as a stream republishes at a time.
const LETTERS: u64 = 16;

pub(super) fn add_worker(client: &mut Client, filter: &str, dead_letter_subject: &str) {
    let metadata = json!({ "trunkline.dead_letter_subject": dead_letter_subject });
    let fields = json!({"filter_subject": filter, "metadata": metadata});
    client.add_consumer("JOBS", "worker", fields);
}

/// Terminates the next jobs.
pub(super) fn fail_jobs(client: &mut Client, count: usize) {
    for job in client.fetch("JOBS", "worker", count) {
        client.request(&job.reply, &[], "+TERM broken");
    }
}

/// The stream JOBS has lost its one job to DEAD.
fn with_a_letter(setup: &mut Setup, jobs: Value, dead: Value) {
    setup.add_stream("JOBS", jobs);
    setup.add_stream("DEAD", dead);
    add_worker(&mut setup.client, "", "DEAD.jobs");
    let headers = [
        "Trace: 7",
        "Nats-Msg-Id: first",
        "Nats-Expected-Stream: JOBS",
    ];
    setup.client.store("JOBS.a", &headers, "job");
    fail_jobs(&mut setup.client, 1);
    setup.client.await_messages("DEAD", 1);
}

fn letter(subject: &str) -> Value {
    json!({"seq": 1, "subject": subject})
}

fn a_letter_is_republished_once(setup: &mut Setup) {
    with_a_letter(setup, json!({"retention": "workqueue"}), json!({}));
    setup.change_leader("JOBS");
    setup.change_leader("DEAD");

    // Two operators click at the same time, and a third has left the page open.
    let subject = format!("$JS.API.{REPUBLISH}");
    for _ in 0..2 {
        setup
            .client
            .begin(&subject, &[], &letter("JOBS.a").to_string());
    }
    let answers = [(); 2].map(|()| setup.client.any_answer(PATIENCE).expect("an answer").json());
    assert_eq!(
        answers.iter().filter(|answer| answer["seq"] == 2).count(),
        1,
        "{answers:?}"
    );
    let error = setup.client.rejected(REPUBLISH, letter("JOBS.a"), 10037);
    assert!(error.contains("already republished or deleted"), "{error}");

    setup.change_leader("JOBS");
    assert_eq!([setup.messages("JOBS"), setup.messages("DEAD")], [1, 0]);
    let job = setup.client.fetch("JOBS", "worker", 1).remove(0);
    assert_eq!(payload(&job), "job");
    assert_eq!(header(&job, "Trace").as_deref(), Some("7"));
    assert!(!job.headers().contains("Expected") && !job.headers().contains("Dead"));
}

fn a_letter_stays_if_it_cannot_be_moved(setup: &mut Setup) {
    with_a_letter(setup, json!({"retention": "interest"}), json!({}));
    let assert_refused = |setup: &mut Setup, call: &str, body: Value, reason: &str| {
        let answer = setup.client.api(call, body);
        assert!(
            text(&answer["error"]["description"]).contains(reason),
            "{answer}"
        );
        assert_eq!(setup.messages("DEAD"), 1);
        setup.client.await_messages("JOBS", 0);
    };

    assert_refused(
        setup,
        REPUBLISH,
        letter("JOBS.b"),
        "is not a dead letter of JOBS",
    );
    assert_refused(
        setup,
        REPUBLISH,
        letter("$JS.API.STREAM.DELETE.DEAD"),
        "does not store",
    );
    assert_refused(
        setup,
        "STREAM.REPUBLISH.JOBS.NONE",
        letter("JOBS.a"),
        "nothing was republished",
    );

    setup.client.must("CONSUMER.DELETE.JOBS.worker", EMPTY);
    setup.change_leader("JOBS");
    assert_refused(setup, REPUBLISH, letter("JOBS.a"), "no consumer wants");

    add_worker(&mut setup.client, "", "DEAD.jobs");
    setup.client.update("JOBS", json!({"max_msg_size": 2}));
    assert_refused(setup, REPUBLISH, letter("JOBS.a"), "message size exceeds");

    setup.client.update("JOBS", json!({"max_msg_size": -1}));
    setup.client.update("DEAD", json!({"deny_delete": true}));
    assert_refused(
        setup,
        REPUBLISH,
        letter("JOBS.a"),
        "does not allow deleting",
    );
}

fn the_message_reaches_the_streams_that_its_origin_feeds(setup: &mut Setup) {
    setup.add_stream("AUDIT", json!({}));
    let republish = json!({"src": "JOBS.>", "dest": "AUDIT.>"});
    setup.add_stream("JOBS", json!({ "republish": republish }));
    setup.add_stream("DEAD", json!({}));
    add_worker(&mut setup.client, "", "DEAD.jobs");
    setup.client.store("JOBS.a", &[], "job");
    fail_jobs(&mut setup.client, 1);
    setup.client.await_messages("DEAD", 1);
    setup.client.await_messages("AUDIT", 1);

    setup.change_leader("JOBS");
    setup.client.must(REPUBLISH, letter("JOBS.a"));
    setup.client.await_messages("AUDIT", 2);
}

fn letters_of_transformed_and_sourced_messages_return(setup: &mut Setup) {
    setup.add_stream("FEED", json!({}));
    let transform = json!({"src": "JOBS.>", "dest": "JOBS.renamed.>"});
    let jobs = json!({"subject_transform": transform, "sources": [{"name": "FEED"}]});
    with_a_letter(setup, jobs, json!({}));
    setup.client.store("FEED.b", &[], "sourced");
    fail_jobs(&mut setup.client, 1);
    setup.client.await_messages("DEAD", 2);

    setup.change_leader("JOBS");
    for (sequence, subject) in [(1, "JOBS.renamed.a"), (2, "FEED.b")] {
        let request = json!({"seq": sequence, "subject": subject});
        assert_eq!(setup.client.must(REPUBLISH, request)["seq"], sequence + 2);
        assert_eq!(setup.client.fetch("JOBS", "worker", 1)[0].subject, subject);
    }

    // The source continues where it was.
    setup.change_leader("JOBS");
    setup.client.store("FEED.c", &[], "later");
    setup.client.await_messages("JOBS", 5);
    assert_eq!([setup.messages("FEED"), setup.messages("DEAD")], [2, 0]);
}

fn a_full_stream_discards_only_finished_messages_for_a_letter(setup: &mut Setup) {
    with_a_letter(setup, json!({}), json!({}));
    setup.client.store("JOBS.a", &[], "waiting");
    setup.change_leader("JOBS");
    let mut assert_refused = |limits: Value, reason: &str| {
        setup.client.update("JOBS", limits);
        let error = setup.client.rejected(REPUBLISH, letter("JOBS.a"), 10077);
        assert!(error.contains(reason), "{error}");
    };
    assert_refused(json!({"max_msgs_per_subject": 1}), "would replace");
    assert_refused(
        json!({"max_msgs_per_subject": -1, "max_msgs": 1}),
        "is full",
    );
    assert_refused(json!({"max_msgs": -1, "max_bytes": 60}), "is full");

    let job = setup.client.fetch("JOBS", "worker", 1);
    assert_eq!(payload(&job[0]), "waiting");
    setup.client.ack(&job);
    let error = setup.client.rejected(REPUBLISH, letter("JOBS.a"), 10077);
    assert!(error.contains("larger than"), "{error}");

    setup
        .client
        .update("JOBS", json!({"max_msgs": 1, "max_bytes": -1}));
    assert_eq!(setup.client.must(REPUBLISH, letter("JOBS.a"))["seq"], 3);
}

fn a_stream_can_hold_its_own_letters(setup: &mut Setup) {
    setup.add_stream("JOBS", json!({"retention": "workqueue"}));
    add_worker(&mut setup.client, "JOBS.a", "JOBS.dead");
    setup.client.store("JOBS.a", &[], "job");
    fail_jobs(&mut setup.client, 1);
    let is_moved = |info: &Value| info["state"]["first_seq"] == 2;
    setup.client.until("STREAM.INFO.JOBS", EMPTY, is_moved);

    let request = json!({"seq": 2, "subject": "JOBS.a"});
    assert_eq!(
        setup.client.must("STREAM.REPUBLISH.JOBS.JOBS", request)["seq"],
        3
    );
    assert_eq!(setup.messages("JOBS"), 1);
}

/// Kills the servers when JOBS asks for the first deletion, and starts them again. JOBS has a
/// source, and so no duplicate window.
fn crash_while_republishing(setup: &mut Setup) {
    setup.add_stream("FEED", json!({}));
    setup.add_stream("JOBS", json!({"sources": [{"name": "FEED"}]}));
    setup.add_stream("DEAD", json!({}));
    add_worker(&mut setup.client, "", "DEAD.jobs");
    for _ in 0..LETTERS {
        setup.client.store("JOBS.a", &[], "job");
        fail_jobs(&mut setup.client, 1);
    }
    setup.client.await_messages("DEAD", LETTERS);

    setup.client.listen("$JS.API.STREAM.MSG.DELETE.DEAD");
    for sequence in 1..=LETTERS {
        let request = json!({"seq": sequence, "subject": "JOBS.a"}).to_string();
        setup
            .client
            .begin(&format!("$JS.API.{REPUBLISH}"), &[], &request);
    }
    setup.client.hear(PATIENCE).expect("a deletion");
    setup.cluster.stop_all("KILL");

    if setup.replicas == 1 {
        setup.cluster[0].start();
        setup.cluster[0].await_health();
    } else {
        setup.cluster.start_all();
    }
    setup.client = setup.cluster[0].client();
}

/// Returns how many letters remain although their jobs are stored again.
fn undeleted_letters(setup: &mut Setup) -> u64 {
    setup.messages("JOBS") + setup.messages("DEAD") - 2 * LETTERS
}

fn assert_each_job_returns_once(setup: &mut Setup) {
    for sequence in 1..=LETTERS {
        let request = json!({"seq": sequence, "subject": "JOBS.a"});
        let answer = setup.client.api(REPUBLISH, request);
        assert!([0, 10037].contains(&code(&answer)), "{answer}");
    }
    assert_eq!(
        [setup.messages("JOBS"), setup.messages("DEAD")],
        [2 * LETTERS, 0]
    );
}

fn a_repetition_after_a_crash_stores_no_job_twice(setup: &mut Setup) {
    let _repeats = Repeats::allow();
    crash_while_republishing(setup);
    assert_each_job_returns_once(setup);
}

/// `WRITE_STORE=DIR` writes `11-republished.tar.gz`.
#[test]
fn a_store_with_half_republished_letters_is_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut setup = Setup::start(3);
        crash_while_republishing(&mut setup);
        assert!(undeleted_letters(&mut setup) > 0, "the kill came too late");
        setup.cluster.stop_all("TERM");
        return pack(
            &setup.cluster,
            &Path::new(&folder).join("11-republished.tar.gz"),
        );
    }

    let mut cluster = sample_of("11-republished");
    cluster.start_all();
    let client = cluster.client();
    let mut setup = Setup {
        cluster,
        client,
        replicas: 3,
    };
    assert!(undeleted_letters(&mut setup) > 0);
    assert_each_job_returns_once(&mut setup);
}

#[test]
fn a_user_who_may_not_delete_the_letter_or_publish_the_job_changes_nothing() {
    let cluster = Cluster::start_with(trunkline(), 3, |_, member| {
        member.accounts = r#"no_auth_user: admin
            accounts { A { jetstream: true, users: [
              { user: admin, password: p }
              { user: keeper, password: p, permissions: { publish: { deny: "$JS.API.STREAM.MSG.DELETE.>" } } }
              { user: mute, password: p, permissions: { publish: { deny: "JOBS.>" } } }
              { user: half, password: p, permissions: { streams: { JOBS: [manage], DEAD: [read] } } }
              { user: manager, password: p, permissions: { streams: { "*": [read, write, manage] } } }
            ] } }"#
            .to_owned();
    });
    let client = cluster.client();
    let mut setup = Setup {
        cluster,
        client,
        replicas: 3,
    };
    with_a_letter(&mut setup, json!({"retention": "workqueue"}), json!({}));

    let login = |user: &str| json!({"user": user, "pass": "p"});
    for user in ["keeper", "mute", "half"] {
        let mut client = setup.cluster[1].login(login(user));
        let answer = client.try_api(REPUBLISH, &letter("JOBS.a"), PATIENCE);
        assert!(
            !answer.as_ref().is_ok_and(|answer| code(answer) == 0),
            "{user}: {answer:?}"
        );
    }
    setup.client.await_messages("JOBS", 0);
    assert_eq!(setup.messages("DEAD"), 1);

    let mut manager = setup.cluster[1].login(login("manager"));
    assert_eq!(manager.must(REPUBLISH, letter("JOBS.a"))["seq"], 2);
}
