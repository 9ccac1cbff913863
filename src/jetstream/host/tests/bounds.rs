//! Tests the limits on how much work or memory one client can cause in an account, each at its
//! boundary.

use super::*;
use crate::host::requests::REQUEST_BYTES_MAX;
use crate::patterns::TOKENS_MAX;
use crate::stream::BATCHES_BYTES_MAX;
use serde_json::{Value, json};

const IN_MEMORY: &str = r#","storage":"memory","allow_direct":true,"allow_atomic":true"#;

impl World {
    /// A memory stream with one message on each of `count` subjects.
    fn with_subjects(count: usize, subject: impl Fn(usize) -> String) -> World {
        let mut world = World::new(AccountLimits::default());
        world.create_stream(IN_MEMORY);
        for number in 0..count {
            world.send(&subject(number), "", "");
        }
        world.heard();
        world
    }

    fn try_consumer(&mut self, name: &str, mut config: Value) -> String {
        config["durable_name"] = name.into();
        config["ack_policy"] = "explicit".into();
        let body = json!({"stream_name": "S", "config": config}).to_string();
        self.ask(&format!("$JS.API.CONSUMER.CREATE.S.{name}"), &body)
            .concat()
    }

    /// Runs all work for a request. Returns the steps of its longest slice, and the total.
    fn steps_of(&mut self, subject: &str, body: &str) -> (usize, usize) {
        self.account.take_steps();
        self.send(&format!("$JS.API.{subject}"), "", body);
        let mut slices = vec![self.account.take_steps()];
        while self.account.poll_timeout() <= self.time.now {
            self.account.run(self.time, &mut self.clients);
            self.messages_out().drain(&mut |_: &Outgoing<'_>| true);
            slices.push(self.account.take_steps());
        }
        let longest = slices.iter().copied().max().unwrap_or(0);
        (longest, slices.into_iter().sum())
    }
}

fn headers(lines: &[String]) -> String {
    format!("NATS/1.0\r\n{}\r\n\r\n", lines.join("\r\n"))
}

#[test]
fn searches_take_slices_and_count_their_work() {
    const MESSAGES: usize = 60_000;
    let mut world = World::with_subjects(MESSAGES, |number| format!("a.{number}.{}", number % 500));
    let patterns: Vec<String> = (0..8).map(|number| format!("a.*.x{number}")).collect();
    let consumer = json!({"stream_name": "S", "config": {
        "durable_name": "c", "ack_policy": "none", "filter_subject": "a.*.7", "deliver_subject": "inbox"
    }});
    for (subject, body) in [
        ("STREAM.INFO.S", json!({"subjects_filter": "a.*.x"})),
        ("STREAM.MSG.GET.S", json!({"last_by_subj": "a.*.x"})),
        ("DIRECT.GET.S", json!({"multi_last": patterns})),
        (
            "DIRECT.GET.S",
            json!({"batch": 1000, "next_by_subj": "a.*.7"}),
        ),
        ("CONSUMER.CREATE.S.c", consumer),
        ("STREAM.PURGE.S", json!({"filter": "a.*.7"})),
    ] {
        let (longest, all) = world.steps_of(subject, &body.to_string());
        assert!(longest <= 8 * cost::SLICE, "{body}: {longest} at once");
        assert!(all >= 4 * MESSAGES, "{body}: only {all}");
    }
}

#[test]
fn messages_with_deep_subjects_are_removed_in_slices() {
    let deep = |number| format!("a.{number}{}", ".x".repeat(250));
    for limit in [r#""max_msgs":1"#, r#""max_age":100000000"#] {
        let mut world = World::with_subjects(1000, deep);
        world.time.wall += 1_000_000_000;
        let config = format!(r#"{{"name":"S","subjects":["a.>"]{IN_MEMORY},{limit}}}"#);
        let (longest, all) = world.steps_of("STREAM.UPDATE.S", &config);
        assert!(longest <= 8 * cost::SLICE, "{limit}: {longest} at once");
        assert!(all >= 16 * cost::SLICE, "{limit}: only {all}");
    }
}

#[test]
fn a_batch_searches_no_longer_than_a_single_message() {
    let mut world = World::with_subjects(20_000, |number| format!("a.{number}.y"));
    let mut commit = |count: usize| {
        for number in 1..=count {
            let mut lines = vec![
                format!("Nats-Batch-Id: b\r\nNats-Batch-Sequence: {number}"),
                "Nats-Expected-Last-Subject-Sequence: 0".to_owned(),
                format!("Nats-Expected-Last-Subject-Sequence-Subject: a.*.z{number}"),
            ];
            lines.extend((number == count).then(|| "Nats-Batch-Commit: 1".to_owned()));
            world.send(&format!("a.q.{number}"), &headers(&lines), "");
        }
        (world.account.take_steps(), world.heard().concat())
    };
    let (steps, answer) = commit(2);
    assert!(
        steps > 10 * cost::SLICE && answer.contains(r#""count":2"#),
        "{steps}: {answer}"
    );
    assert!(commit(100).1.contains("10163"));
}

#[test]
fn the_last_message_up_to_a_sequence_is_found_behind_a_long_gap() {
    const LAST: usize = 70_000;
    let is_wanted = |number| number == 0 || number >= LAST - 1;
    let mut world = World::with_subjects(LAST + 1, |number| {
        if is_wanted(number) {
            "a.wanted".to_owned()
        } else {
            "a.other".to_owned()
        }
    });
    let body = json!({"multi_last": ["a.wanted"], "up_to_seq": LAST}).to_string();
    let heard = world.ask("$JS.API.DIRECT.GET.S", &body);
    assert!(
        heard[0].contains(&format!("Nats-Sequence: {LAST}\r")),
        "{heard:?}"
    );
}

#[test]
fn expensive_subjects_are_listed_by_page_and_one_list_after_the_other() {
    const SUBJECTS: usize = 100_003;
    let name = |number: usize| format!("a.{number:06}");
    let mut world = World::with_subjects(SUBJECTS, |number| name(number * 7919 % SUBJECTS));
    for offset in [1, SUBJECTS - 2] {
        let body = json!({"subjects_filter": ">", "offset": offset});
        world.send("$JS.API.STREAM.INFO.S", "", &body.to_string());
    }
    let answers = world.heard();
    assert_eq!(answers.len(), 2);
    for (answer, expected) in answers.iter().zip([1..100_001, SUBJECTS - 2..SUBJECTS]) {
        let answer: Value = serde_json::from_str(&answer["inbox|||".len()..]).expect("JSON");
        assert_eq!(answer["total"], SUBJECTS);
        let shown = answer["state"]["subjects"].as_object().expect("subjects");
        assert!(shown.keys().cloned().eq(expected.map(name)));
    }
}

#[test]
fn the_last_message_of_a_pattern_is_found_although_the_last_one_goes_meanwhile() {
    let mut world = World::with_subjects(10_000, |number| format!("a.{number}.{}", number / 2));
    world.send("$JS.API.DIRECT.GET.S", "", r#"{"last_by_subj":"a.*.0"}"#);
    world.send("$JS.API.STREAM.MSG.DELETE.S", "", r#"{"seq":2}"#);
    assert!(world.heard().concat().contains("Nats-Subject: a.0.0"));
}

#[test]
fn a_purge_that_keeps_some_ends_although_many_messages_come_meanwhile() {
    const MESSAGES: usize = 10_000;
    let mut world = World::with_subjects(MESSAGES, |number| format!("a.{number}"));
    world.send("$JS.API.STREAM.PURGE.S", "", r#"{"filter":"a.*","keep":3}"#);
    for number in 0..MESSAGES {
        world.send(&format!("a.{number}"), "", "");
    }
    world.expect_to_finish();
    assert!(world.heard().concat().contains(r#""purged":9997}"#));
}

#[test]
fn expensive_requests_are_rejected_while_too_many_wait() {
    let mut world = World::with_subjects(10_000, |number| format!("a.{number}"));
    let long = json!({"subjects_filter": "a.*"}).to_string() + &" ".repeat(128 << 10);
    for _ in 0..100 {
        world.send("$JS.API.STREAM.INFO.S", "", &long);
    }
    world.send("$JS.API.DIRECT.GET.S", "", &long);
    world.send("$JS.API.DIRECT.GET.S.a.1", "", "");
    let heard = world.heard();
    let count = |text: &str| heard.iter().filter(|one| one.contains(text)).count();
    assert_eq!(
        (count(r#""total":10000"#), count(r#""err_code":10167"#)),
        (64, 36)
    );
    assert_eq!((count("NATS/1.0 429"), count("Nats-Subject: a.1")), (1, 1));
}

#[test]
fn requests_have_a_largest_size() {
    let mut world = World::with_subjects(1, |_| "a.1".to_owned());
    for (subject, answer, rejection) in [
        ("STREAM.MSG.GET.S", r#""subject":"a.1""#, "not supported"),
        ("DIRECT.GET.S", "Nats-Subject: a.1", "NATS/1.0 400"),
    ] {
        for (bytes, expected) in [
            (REQUEST_BYTES_MAX, answer),
            (REQUEST_BYTES_MAX + 1, rejection),
        ] {
            let body = r#"{"seq":1}"#;
            let body = " ".repeat(bytes - body.len()) + body;
            let heard = world.ask(&format!("$JS.API.{subject}"), &body).concat();
            assert!(heard.contains(expected), "{bytes}: {heard}");
        }
    }
}

/// Regression test: dropping the nested nodes of such patterns must not overflow the stack.
#[test]
fn the_deepest_patterns_come_and_go() {
    let mut world = World::new(AccountLimits::default());
    let deep = |tokens| "a".to_owned() + &".*".repeat(tokens - 1);
    for (tokens, is_taken) in [(TOKENS_MAX + 1, false), (TOKENS_MAX, true)] {
        let config = json!({"name": "S", "subjects": [deep(tokens)], "storage": "memory"});
        let answer = world.answer("STREAM.CREATE.S", &config);
        assert_eq!(answer["error"].is_null(), is_taken, "{}", answer["error"]);
    }
    for (tokens, is_taken) in [(TOKENS_MAX + 1, false), (TOKENS_MAX, true)] {
        let answer = world.try_consumer("c", json!({"filter_subject": deep(tokens)}));
        assert_eq!(!answer.contains("not supported"), is_taken);
    }
    assert_eq!(world.answer("STREAM.DELETE.S", &json!({}))["success"], true);
}

#[test]
fn stored_subjects_and_backoffs_have_a_longest() {
    let mut world = World::with_subjects(0, |_| String::new());
    for (more, is_taken) in [(0, true), (1, false)] {
        let answer = world.ask(&vec!["a"; 256 + more].join("."), "").concat();
        assert_eq!(
            !answer.contains("more than 256 tokens"),
            is_taken,
            "{answer}"
        );
        let answer = world.try_consumer("c", json!({"backoff": vec![1; 1024 + more]}));
        assert_eq!(!answer.contains("error"), is_taken);
    }
}

#[test]
fn a_message_for_two_filters_of_a_consumer_is_pending_once() {
    let mut world = World::with_subjects(0, |_| String::new());
    world.create_consumer(r#","filter_subjects":["a.*.x","a.1.*"]"#);
    world.ask("a.1.x", "");
    assert_eq!(
        world.answer("CONSUMER.INFO.S.c", &json!({}))["num_pending"],
        1
    );
}

#[test]
fn a_list_of_consumers_ends_early_if_they_are_large() {
    let mut world = World::with_subjects(0, |_| String::new());
    for number in 0..12 {
        let metadata = json!({"metadata": {"text": "x".repeat(100_000)}});
        world.try_consumer(&format!("c{number}"), metadata);
    }
    for (offset, count, limit) in [(0, 10, 10), (10, 2, 256)] {
        let list = world.answer("CONSUMER.LIST.S", &json!({"offset": offset}));
        assert_eq!(list["consumers"].as_array().map(Vec::len), Some(count));
        assert_eq!([&list["total"], &list["limit"]], [12, limit]);
    }
}

#[test]
fn a_new_receiver_gets_all_pending_messages_in_order() {
    const MESSAGES: usize = 3000;
    let mut world = World::with_subjects(MESSAGES, |number| format!("a.{number}"));
    let to = |subject: &str| format!(r#","deliver_subject":"{subject}","max_ack_pending":-1"#);
    world.clients.0.extend(["old", "new"].map(str::to_owned));
    world.create_consumer(&to("old"));
    world.clients.0.remove("old");
    world.wait(2000);
    let config = json!({"deliver_subject": "new", "max_ack_pending": -1});
    let heard = world.try_consumer("c", config);
    let acks = heard.split("$JS.ACK.S.c.2.").skip(1);
    let sequences = acks.filter_map(|rest| rest.split('.').next()?.parse::<usize>().ok());
    assert!(sequences.eq(1..=MESSAGES), "{:.600}", heard);
}

#[test]
fn scheduled_messages_stay_within_the_limit_of_the_account() {
    const LIMIT: i64 = 100_000;
    let mut world = World::new(AccountLimits {
        max_memory: LIMIT,
        ..AccountLimits::default()
    });
    world.create_stream(r#","storage":"memory","allow_msg_schedules":true"#);
    world.ask("a.source", &"x".repeat(10_000));
    let lines = [
        "Schedule: @every 1s",
        "Schedule-Source: a.source",
        "Schedule-Target: a.copy",
    ];
    let block = headers(&lines.map(|line| format!("Nats-{line}")));
    for number in 0..30 {
        world.send(&format!("a.{number}"), &block, "");
    }
    world.heard();
    world.wait(1000);
    let state = &world.answer("STREAM.INFO.S", &json!({}))["state"];
    let bytes = state["bytes"].as_i64().expect("a number");
    assert!((LIMIT - 11_000..=LIMIT).contains(&bytes), "{state}");
}

#[test]
fn open_batches_of_all_streams_share_one_limit() {
    let mut world = World::new(AccountLimits::default());
    let half = "x".repeat(BATCHES_BYTES_MAX / 2 - 1000);
    let first = headers(&["Nats-Batch-Id: b\r\nNats-Batch-Sequence: 1".to_owned()]);
    let is_taken = |world: &mut World, name: &str| {
        let config = json!({"name": name, "storage": "memory", "allow_atomic": true});
        world.answer(&format!("STREAM.CREATE.{name}"), &config);
        world.send(name, &first, &half);
        !world.heard().concat().contains("10210")
    };
    let taken = ["A", "B", "C"].map(|name| is_taken(&mut world, name));
    assert_eq!(taken, [true, true, false]);
    world.ask("$JS.API.STREAM.DELETE.A", "");
    assert!(is_taken(&mut world, "C"));
}

const INDEX_MAX: u64 = 800_000;

fn with_small_index() -> Arc<Capacity> {
    let capacity = Arc::new(Capacity::default());
    capacity.index.set_max(INDEX_MAX);
    capacity
}

impl World {
    /// Publishes the subject and headers returned for each number, until the server is full.
    /// Returns the number of accepted messages.
    fn fill(&mut self, message: impl Fn(usize) -> (String, String)) -> usize {
        let is_rejected = |number: &usize| {
            let (subject, headers) = message(*number);
            self.send(&subject, &headers, "");
            self.heard().concat().contains(r#""err_code":10023"#)
        };
        (0..20_000).find(is_rejected).expect("there is a limit")
    }
}

#[test]
fn ids_of_messages_that_are_gone_count_for_the_index() {
    let mut world = World::on(with_small_index(), AccountLimits::default());
    world.create_stream(r#","storage":"memory","max_msgs":1"#);
    let with_id = |number| {
        (
            "a.1".to_owned(),
            headers(&[format!("Nats-Msg-Id: {number}")]),
        )
    };
    // Seven eighths of the limit, at 36 bytes each.
    assert!((19_430..19_450).contains(&world.fill(with_id)));
    // Each message is one nanosecond later than the previous one.
    world.wait(120_001);
    assert!(world.account.totals().index_bytes < 1000);
    assert!(
        world
            .ask("a.1", "")
            .concat()
            .contains(r#""stream":"S","seq":194"#)
    );
}

#[test]
fn an_account_with_deep_subjects_leaves_others_space_for_their_index() {
    let capacity = with_small_index();
    let [mut greedy, mut other] = [1, 2].map(|_| {
        let mut world = World::on(Arc::clone(&capacity), AccountLimits::default());
        world.create_stream("");
        world
    });
    let deep = |number| (format!("a.{number}{}", ".x".repeat(250)), String::new());
    assert_eq!(greedy.fill(deep), 58);
    let plain = |_| ("a.1".to_owned(), String::new());
    assert!(other.fill(plain) > 2000);
    assert!((INDEX_MAX..INDEX_MAX + 100).contains(&capacity.index.used()));

    greedy.ask("$JS.API.STREAM.DELETE.S", "");
    assert!(!other.ask("a.1", "").concat().contains("error"));
    drop(other);
    assert_eq!(capacity.index.used(), 0);
}

const ASSETS_MAX: u64 = 800_000;
const STORED: usize = 10_000;

impl World {
    /// An account with stream `S` and its consumer `c`, and a small limit for asset memory.
    fn with_few_assets() -> (World, Arc<Capacity>) {
        let capacity = Arc::new(Capacity::default());
        capacity.assets.set_max(ASSETS_MAX);
        let mut world = World::on(Arc::clone(&capacity), AccountLimits::default());
        world.create_stream(r#","storage":"memory""#);
        world.create_consumer(r#","max_ack_pending":-1"#);
        (world, capacity)
    }

    /// Whether a request is rejected for lack of memory. Asserts that it has no other error.
    fn lacks_memory(&mut self, subject: &str, body: &serde_json::Value) -> bool {
        let error = self.answer(subject, body)["error"].take();
        assert!(error.is_null() || error["err_code"] == 10023, "{error}");
        !error.is_null()
    }

    fn lacks_memory_for_consumer(&mut self, name: &str, mut config: serde_json::Value) -> bool {
        config["durable_name"] = name.into();
        let body = json!({"stream_name": "S", "config": config});
        self.lacks_memory(&format!("CONSUMER.CREATE.S.{name}"), &body)
    }
}

#[test]
fn streams_and_consumers_have_a_limit_in_bytes() {
    let (mut world, capacity) = World::with_few_assets();
    let is_rejected =
        |number: &usize| world.lacks_memory_for_consumer(&format!("n{number}"), json!({}));
    let admitted = (0..1000).find(is_rejected).expect("a limit") as u64;
    assert!(
        (2500..4000).contains(&(ASSETS_MAX / 8 * 7 / admitted)),
        "{admitted}"
    );
    assert!((ASSETS_MAX / 8 * 6..ASSETS_MAX / 8 * 7).contains(&capacity.assets.used()));
    capacity.assets.set_max(capacity.assets.used() / 7 * 8);
    assert!(world.lacks_memory("STREAM.CREATE.T", &json!({"name": "T"})));

    // An existing asset can be requested again, but cannot grow.
    assert!(!world.lacks_memory_for_consumer("n0", json!({})));
    assert!(world.lacks_memory_for_consumer("n0", json!({"description": "more"})));
    assert!(!world.lacks_memory_for_consumer("n1", json!({})));
    assert!(world.lacks_memory_for_consumer("n1", json!({"filter_subject": "a.*"})));
    let stream =
        |subjects: &[&str]| json!({"name": "S", "storage": "memory", "subjects": subjects});
    assert!(!world.lacks_memory("STREAM.CREATE.S", &stream(&["a.>"])));
    assert!(world.lacks_memory("STREAM.UPDATE.S", &stream(&["a.>", "T"])));
    assert!(!world.ask("a.1", "").concat().contains("error"));

    let mut other = World::on(Arc::clone(&capacity), AccountLimits::default());
    assert!(!other.lacks_memory("STREAM.CREATE.T", &json!({"name": "T"})));
    drop(other);
    for number in 0..10 {
        world.ask(&format!("$JS.API.CONSUMER.DELETE.S.n{number}"), "");
    }
    assert!(!world.lacks_memory("STREAM.CREATE.T", &json!({"name": "T"})));
    for name in ["S", "T"] {
        world.ask(&format!("$JS.API.STREAM.DELETE.{name}"), "");
    }
    assert_eq!(capacity.assets.used(), 0);
}

#[test]
fn messages_without_acks_count_and_consumers_go_on_with_few() {
    let (mut world, capacity) = World::with_few_assets();
    (0..STORED).for_each(|_| world.send("a.1", "", ""));
    world.heard();
    let delivered = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "10000");
    assert!(
        (5000..6200).contains(&delivered.len()),
        "{}",
        delivered.len()
    );
    // The host notices within one slice of work.
    assert!(capacity.assets.used() < ASSETS_MAX + 50_000);
    for _ in 0..100 {
        world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "1");
    }
    let waiting = world.answer("CONSUMER.INFO.S.c", &json!({}))["num_waiting"].take();
    assert!(
        (20..40).contains(&waiting.as_u64().expect("a number")),
        "{waiting}"
    );

    // However short memory is, the stream can be read to its end.
    capacity.assets.set_max(0);
    let mut unacked = delivered;
    let mut count = 0;
    while let Some(message) = unacked.pop() {
        count += 1;
        let heard = world.ask(message.split('|').nth(1).expect("a reply subject"), "");
        unacked.extend(heard.into_iter().filter(|one| one.starts_with("a.1")));
    }
    assert_eq!(count, STORED);
}

#[test]
fn a_configuration_must_fit() {
    let (mut world, _) = World::with_few_assets();
    let metadata = json!({"list": ",".repeat(2000)});
    assert!(world.lacks_memory(
        "STREAM.CREATE.T",
        &json!({"name": "T", "metadata": metadata})
    ));
    let filters = Vec::from_iter((0..2000).map(|it| format!("a.{it}.b.c")));
    assert!(world.lacks_memory_for_consumer("large", json!({"filter_subjects": filters})));
    assert!(!world.lacks_memory_for_consumer("small", json!({})));
}

#[test]
fn few_messages_without_acks_count_for_the_memory_that_they_keep() {
    let (mut world, capacity) = World::with_few_assets();
    (0..1280).for_each(|_| world.send("a.1", "", ""));
    world.heard();
    let before = capacity.assets.used();
    let delivered = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "1280");
    let ack = |world: &mut World, message: &String| {
        world.ask(message.split('|').nth(1).expect("a reply subject"), "");
    };
    for some in delivered.chunks(128) {
        some[1..]
            .iter()
            .for_each(|message| ack(&mut world, message));
    }
    assert_eq!(capacity.assets.used(), before + 9 * 128 * 136);
    delivered
        .iter()
        .step_by(128)
        .for_each(|message| ack(&mut world, message));
    assert_eq!(capacity.assets.used(), before);
}

#[test]
fn the_last_messages_of_subjects_count_while_they_are_sought() {
    let (mut world, capacity) = World::with_few_assets();
    (0..STORED).for_each(|number| world.send(&format!("a.{number}"), "", ""));
    world.heard();
    let config = json!({"deliver_policy": "last_per_subject", "filter_subject": "a.*"});
    let body = json!({"stream_name": "S", "config": config}).to_string();
    // Without their lists, all of them would fit.
    (0..30).for_each(|_| world.send("$JS.API.CONSUMER.CREATE.S", "", &body));
    let answers = world.heard();
    let rejected = answers
        .iter()
        .filter(|one| one.contains(r#""err_code":10023"#));
    assert!((20..30).contains(&rejected.count()));
    assert!(capacity.assets.used() < ASSETS_MAX);
}

#[test]
fn wildcards_match_in_a_rollup_but_not_in_a_marker() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","allow_rollup_hdrs":true"#);
    world.ask("a.other", "");
    let lines = ["Nats-Rollup: sub", "Nats-Marker-Reason: MaxAge"].map(str::to_owned);
    for subject in ["a.*", "a.>", "a.>.b"].repeat(2) {
        world.send(subject, &headers(&lines), "");
    }
    assert!(world.info().contains(r#""messages":4,"#));
    for (subject, left) in [("a.>.b", 4), ("a.*", 2), ("a.>", 1)] {
        world.send(subject, &headers(&lines[..1]), "");
        assert!(
            world.info().contains(&format!(r#""messages":{left},"#)),
            "{subject}"
        );
    }
}

#[test]
fn the_largest_batches_do_not_overflow_their_sum() {
    let mut world = World::with_subjects(0, |_| String::new());
    world.create_consumer("");
    let pull = json!({"batch": i64::MAX, "expires": 1_000_000}).to_string();
    for _ in 0..3 {
        world.send("$JS.API.CONSUMER.MSG.NEXT.S.c", "", &pull);
    }
    assert_eq!(world.wait(1000).len(), 3);
    world.ask("a.1", "hello");
    let heard = world.ask(
        "$JS.API.CONSUMER.MSG.NEXT.S.c",
        r#"{"batch":1,"no_wait":true}"#,
    );
    assert!(heard.concat().contains("hello"), "{heard:?}");
}

#[test]
fn last_messages_are_delivered_with_the_highest_sequences() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(&format!(r#","first_seq":{}"#, i64::MAX));
    for (subject, payload) in [("a.1", "old"), ("a.1", "one"), ("a.2", "two")] {
        world.ask(subject, payload);
    }
    world.create_consumer(r#","deliver_policy":"last_per_subject","filter_subject":"a.*""#);
    let heard = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", r#"{"batch":2}"#);
    assert!(matches!(&heard[..], [one, two] if one.ends_with("one") && two.ends_with("two")));
}

#[test]
fn extreme_times_do_no_harm() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","allow_msg_schedules":true,"allow_rollup_hdrs":true"#);
    let at = |time| {
        headers(&[format!(
            "Nats-Schedule: @at {time}\r\nNats-Schedule-Target: a.2"
        )])
    };
    world.send("a.1", &at("2999-01-01T00:00:00Z"), "");
    world.wait(1000);
    assert!(world.info().contains(r#""last_seq":1,"#));

    let earliest = "-009999-01-02T01:59:58.5Z";
    world.send("a.1", &at(earliest), "");
    assert!(world.heard().concat().contains("pattern is invalid"));
    let answer = world.answer("STREAM.MSG.GET.S", &json!({"start_time": earliest}));
    assert_eq!(answer["error"]["err_code"], 10025, "{answer}");
}

#[test]
fn states_are_rejected_while_the_disk_is_behind() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.create_consumer("");
    world.is_disk_idle = true;
    let large = "x".repeat(1 << 20);
    for _ in 0..64 {
        world.send("a.1", "", &large);
    }
    let consumer = json!({"stream_name": "S", "config": {"durable_name": "d"}});
    for (subject, body) in [
        ("CONSUMER.CREATE.S.d", consumer),
        ("CONSUMER.PAUSE.S.c", json!({})),
        ("CONSUMER.RESET.S.c", json!({})),
        ("STREAM.UPDATE.S", json!({"name": "S", "subjects": ["a.>"]})),
    ] {
        world.send(&format!("$JS.API.{subject}"), "", &body.to_string());
    }
    world.is_disk_idle = false;
    let heard = world.heard().concat();
    assert_eq!(heard.matches(r#""err_code":10167"#).count(), 4);
}

/// White space could forge protocol lines for other clients, or an audit ticket.
#[test]
fn white_space_gets_into_no_subject() {
    let mut world = World::new(AccountLimits::default());
    for to in ["audit x.>", "b 5 0\r\n\r\nMSG c.>"] {
        let republish = json!({"src": "a.>", "dest": to});
        let config = json!({"name": "S", "subjects": ["a.>"], "republish": republish});
        let answer = world.answer("STREAM.CREATE.S", &config);
        assert_eq!(answer["error"]["err_code"], 10052, "{answer}");
    }
    world.create_stream(r#","allow_msg_schedules":true,"allow_rollup_hdrs":true"#);
    let schedule = "Nats-Schedule: @every 1s\r\nNats-Schedule-Target: a.2 7 evil";
    world.send("a.1", &headers(&[schedule.to_owned()]), "");
    assert!(world.heard().concat().contains("target is invalid"));
}

#[test]
fn a_rate_limit_lets_messages_of_any_size_pass() {
    let mut world = World::new(AccountLimits::default());
    // Including its ack subject, a message is larger than the burst size.
    world.create_stream(r#","max_msg_size":1500"#);
    world.create_consumer(r#","deliver_subject":"inbox","rate_limit_bps":8000"#);
    let payload = "x".repeat(1500);
    let deliveries = |heard: Vec<String>| heard.concat().matches(&payload).count();
    world.send("a.1", "", &payload);
    assert_eq!(deliveries(world.ask("a.1", &payload)), 1);
    assert_eq!(
        [1000; 2].map(|millis| deliveries(world.wait(millis))),
        [0, 1]
    );
}

#[test]
fn a_delete_marker_is_not_transformed_again() {
    let mut world = World::new(AccountLimits::default());
    let transform = r#","subject_transform":{"src":"a.>","dest":"a.v.>"}"#;
    let markers = r#","allow_msg_ttl":true,"subject_delete_marker_ttl":1000000000"#;
    world.create_stream(&[transform, markers, r#","allow_rollup_hdrs":true"#].concat());
    world.send("a.1", &headers(&["Nats-TTL: 1".to_owned()]), "");
    world.ask("a.v.1", "stays");
    world.wait(1000);
    let answer = world.answer("STREAM.MSG.GET.S", &json!({"seq": 2}));
    assert_eq!(answer["message"]["subject"], "a.v.v.1", "{answer}");
}

#[test]
fn a_time_is_taken_only_if_it_can_be_read_again() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.create_consumer("");
    for (offset, is_taken) in [("Z", true), ("+00:01", false)] {
        let pause = json!({"pause_until": format!("0000-01-01T00:00:00{offset}")});
        let answer = world.answer("CONSUMER.PAUSE.S.c", &pause);
        assert_eq!(answer["error"].is_null(), is_taken, "{answer}");
        world.restart();
        assert_eq!(world.answer("CONSUMER.INFO.S.c", &json!({}))["name"], "c");
    }
}

#[test]
fn a_consumer_that_cannot_be_read_is_reported_and_keeps_no_files() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","max_msgs":1"#);
    let open = world.account.host.streams[0]
        .as_open_mut()
        .expect("the stream");
    open.stream.log_mut().put_state(b"odd.", b"no JSON");
    world.ask("a.1", "");
    world.restart();
    let alerts = world.alerts.clone();
    assert!(alerts.contains(r#""odd" of stream "S""#), "{alerts}");
    let payload = "x".repeat(1 << 20);
    for _ in 0..64 {
        world.ask("a.1", &payload);
    }
    let bytes: usize = world.disk.files.values().map(|file| file.len()).sum();
    assert!(bytes < 32 << 20, "{bytes}");
    world.restart();
    let info = world.answer("CONSUMER.INFO.S.odd", &json!({}));
    assert_eq!(info["error"]["err_code"], 10195, "{info}");
}

#[test]
fn heartbeats_of_a_pull_request_come_once_in_a_millisecond_at_most() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.create_consumer("");
    let pull = r#"{"batch":1,"expires":1000000000,"idle_heartbeat":1}"#;
    world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", pull);
    world.time.now = world.time.now.after(Duration::from_micros(999));
    assert_eq!(world.heard(), [""; 0]);
    assert_eq!(world.wait(1).len(), 1);
}

#[test]
fn headers_have_their_limit_in_a_batch_too() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","allow_atomic":true"#);
    let batch = "Nats-Batch-Id: b\r\nNats-Batch-Sequence: 1\r\nNats-Batch-Commit: 1\r\nA: ";
    let room = usize::from(u16::MAX) - headers(&[batch.to_owned()]).len();
    for (filler, expected) in [(room, r#""seq":1"#), (room + 1, r#""err_code":10097"#)] {
        world.send(
            "a.1",
            &headers(&[batch.to_owned() + &"x".repeat(filler)]),
            "",
        );
        let answer = world.heard().concat();
        assert!(answer.contains(expected), "{answer}");
    }
}

#[test]
fn copies_of_a_message_do_not_pile_up_while_the_disk_writes_it() {
    for get in ["$JS.API.DIRECT.GET.S", "$JS.API.STREAM.MSG.GET.S"] {
        let mut world = World::new(AccountLimits::default());
        world.create_stream(r#","allow_direct":true,"max_msgs":1"#);
        world.is_disk_idle = true;
        world.ask("a.1", &"x".repeat(1_100_000));
        (0..10).for_each(|_| world.send(get, "", r#"{"last_by_subj":"a.1"}"#));
        // The gets that had to wait find this message.
        world.ask("a.1", "later");
        world.is_disk_idle = false;
        let heard = world.heard();
        let copies = heard.iter().filter(|one| one.len() > 1_000_000).count();
        assert!(heard.len() == 12 && (3..=4).contains(&copies), "{copies}");
    }
}

#[test]
fn a_batch_ends_although_messages_come_in_each_slice() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","storage":"memory","allow_direct":true"#);
    (0..2000).for_each(|_| world.send("a.1", "", ""));
    world.heard();
    world.send("$JS.API.DIRECT.GET.S", "", r#"{"seq":1,"batch":100000}"#);
    for _ in 0..100 {
        (0..10).for_each(|_| world.send("a.1", "", ""));
        world.account.run(world.time, &mut world.clients);
        let mut has_ended = false;
        world.messages_out().drain(&mut |message: &Outgoing<'_>| {
            if message.headers.starts_with(b"NATS/1.0 204") {
                assert!(message.headers.ends_with(b"Sequence: 2000\r\n\r\n"));
                has_ended = true;
            }
            true
        });
        if has_ended {
            return;
        }
    }
    panic!("the batch has no end");
}
