//! Tests work that spans several slices while other things happen to the stream: other requests,
//! acks, or a server shutdown.

use super::*;
use crate::catalog::ClaimStatus;
use serde_json::json;

/// More than any single slice handles.
const MANY: usize = 5000;

impl World {
    fn with_many(fields: &str) -> World {
        let mut world = World::new(AccountLimits::default());
        world.create_stream(fields);
        let config = json!({"durable_name": "c", "ack_policy": "all", "max_ack_pending": -1});
        world.answer(
            "CONSUMER.CREATE.S.c",
            &json!({"stream_name": "S", "config": config}),
        );
        for _ in 0..MANY {
            world.send("a.1", "", "");
        }
        world.heard();
        world
    }

    fn messages(&mut self) -> serde_json::Value {
        self.answer("STREAM.INFO.S", &json!({}))["state"]["messages"].take()
    }
}

#[test]
fn purges_keep_their_number_although_other_messages_go() {
    let mut world = World::with_many("");
    for _ in 0..2 {
        world.send("$JS.API.STREAM.PURGE.S", "", r#"{"keep":1000}"#);
    }
    world.ask("$JS.API.STREAM.MSG.DELETE.S", r#"{"seq":3000}"#);
    assert_eq!(world.messages(), 1000);
    world.ask("$JS.API.STREAM.PURGE.S", r#"{"keep":1001}"#);
    assert_eq!(world.messages(), 1000);
}

#[test]
fn a_purge_up_to_a_later_sequence_spares_new_messages() {
    for (filter, sequence) in [("", 9000), ("a.1", MANY + 1)] {
        let mut world = World::with_many("");
        let purge = json!({"seq": 9000, "filter": filter}).to_string();
        world.send("$JS.API.STREAM.PURGE.S", "", &purge);
        let heard = world.ask("a.1", "new").concat();
        assert!(heard.contains(&format!(r#""seq":{sequence}}}"#)), "{heard}");
        assert_eq!(world.messages(), 1);
    }
}

#[test]
fn the_list_of_deleted_messages_ends_although_one_goes_behind_it() {
    let mut world = World::with_many("");
    world.ask("$JS.API.STREAM.MSG.DELETE.S", r#"{"seq":4999}"#);
    world.send("$JS.API.STREAM.INFO.S", "", r#"{"deleted_details":true}"#);
    world.send("$JS.API.STREAM.MSG.DELETE.S", "", r#"{"seq":2}"#);
    world.expect_to_finish();
    assert!(world.heard().concat().contains(r#""deleted":[4999]"#));
}

#[test]
fn an_ack_of_all_holds_although_its_messages_go() {
    let mut world = World::with_many(r#","retention":"interest""#);
    let pull = json!({"batch": MANY}).to_string();
    world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", &pull);
    world.ask(&format!("$JS.ACK.S.c.1.{MANY}.{MANY}.0.0"), "+ACK");
    let info = world.answer("CONSUMER.INFO.S.c", &json!({}));
    assert_eq!(info["ack_floor"]["stream_seq"], MANY, "{info}");
    assert_eq!(world.messages(), 0);
}

#[test]
fn a_reset_is_counted_and_written_before_its_answer() {
    let mut world = World::with_many("");
    world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", r#"{"batch":10}"#);
    world.ask("$JS.ACK.S.c.1.10.10.0.0", "+ACK");
    let answer = world.answer("CONSUMER.RESET.S.c", &json!({"seq": 3}));
    assert_eq!(answer["num_pending"], MANY - 2, "{answer}");
    world.restart();
    let info = world.answer("CONSUMER.INFO.S.c", &json!({}));
    assert_eq!(info["ack_floor"]["stream_seq"], 2, "{info}");
}

#[test]
fn a_limit_for_subjects_is_applied_further_after_a_restart() {
    let mut world = World::with_many("");
    let update = r#"{"name":"S","subjects":["a.>"],"max_msgs_per_subject":2}"#;
    world.send("$JS.API.STREAM.UPDATE.S", "", update);
    world.account.stop();
    while let Some((_, order)) = world.account.poll_file_op() {
        world.disk.work(&order);
    }
    world.restart();
    world.heard();
    assert_eq!(world.messages(), 2);
}

#[test]
fn streams_that_a_crash_has_left_with_the_same_subjects_are_both_there() {
    let mut other = World::new(AccountLimits::default());
    other.ask(
        "$JS.API.STREAM.CREATE.T",
        r#"{"name":"T","subjects":["a.>"]}"#,
    );
    let (directory, opened) = other.disk.open().expect("a stream");
    let directory = StreamDirectory {
        account: directory.account.clone(),
        stream: directory.stream.clone(),
        number: 1,
    };
    let mut world = World::with_many("");
    let claimed = world
        .account
        .restore(&Arc::new(directory), opened, world.time);
    assert_eq!(claimed, Ok(ClaimStatus::Shared));
    assert_eq!(world.answer("STREAM.NAMES", &json!({}))["total"], 2);

    let moved = world.answer("STREAM.UPDATE.S", &json!({"name": "S", "subjects": ["b"]}));
    assert!(moved["error"].is_null(), "{moved}");
    let third = world.answer(
        "STREAM.CREATE.U",
        &json!({"name": "U", "subjects": ["a.1"]}),
    );
    assert_eq!(third["error"]["err_code"], 10065, "{third}");
}

#[test]
fn acks_remove_messages_after_an_update_to_interest() {
    let mut world = World::with_many("");
    let update = json!({"name": "S", "subjects": ["a.>"], "retention": "interest"});
    world.answer("STREAM.UPDATE.S", &update);
    world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", r#"{"batch":10}"#);
    world.ask("$JS.ACK.S.c.1.10.10.0.0", "+ACK");
    assert_eq!(world.messages(), MANY - 10);
}

#[test]
fn a_search_shows_no_subject_that_has_replaced_a_match() {
    for (subject, body) in [
        ("DIRECT.GET.S", json!({"last_by_subj": "a.*.open"})),
        ("DIRECT.GET.S", json!({"multi_last": ["a.*.open"]})),
        ("STREAM.INFO.S", json!({"subjects_filter": "a.*.open"})),
    ] {
        let mut world = World::new(AccountLimits::default());
        world.create_stream(r#","storage":"memory","allow_direct":true"#);
        for number in 0..2 * MANY {
            let last = if number < 600 { "open" } else { "other" };
            world.send(&format!("a.{number}.{last}"), "", "");
        }
        world.heard();
        world.send(&format!("$JS.API.{subject}"), "", &body.to_string());
        for sequence in 1..=600 {
            let deletion = json!({"seq": sequence}).to_string();
            world.send("$JS.API.STREAM.MSG.DELETE.S", "", &deletion);
        }
        for number in 0..1200 {
            world.send(&format!("a.secret{number}"), "", "");
        }
        assert!(!world.heard().concat().contains("secret"), "{body}");
    }
}
