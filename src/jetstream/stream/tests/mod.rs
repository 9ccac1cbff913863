//! Tests of what single dialogues with nats-server cannot cover: time, slices, and combinations of
//! limits.

mod eviction;
mod fast_path;
mod held_deliveries;
mod republishing;

use super::*;
use crate::api::Call;
use crate::config::{self, AccountLimits, ServerLimits};
use crate::consumer::{DeliveryMetadata, Event, Interest, parse_ack};
use crate::json::{self, UnknownFields};
use proptest::prelude::*;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::subject::Subject;
use trunkline_log::{LogState, SavedState};

fn stream(fields: &str) -> Stream {
    stream_in(Log::in_memory(1, 1), "memory", fields)
}

fn stream_in(log: Log, storage: &str, fields: &str) -> Stream {
    let limits = ServerLimits::default();
    let request = format!(r#"{{"name":"S","subjects":["a.>"],"storage":"{storage}"{fields}}}"#);
    let config = json::read(request.as_bytes(), UnknownFields::Reject).expect("a configuration");
    let config = config::check(config, &AccountLimits::default(), &limits).expect("a valid one");
    let server = Arc::new(Server {
        name: "S1".to_owned(),
        version: "1".to_owned(),
        domain: String::new(),
        ack_format: crate::consumer::AckFormat::default(),
        owners: Default::default(),
        unknown_fields: UnknownFields::Reject,
        is_strict: false,
        max_payload: 1 << 20,
        max_pending: 64 << 20,
        site: None,
        streaming: None,
        limits,
        capacity: Arc::default(),
    });
    Stream::new(server, config, Time::default(), log, 2)
}

/// Returns the headers and payload of the next response.
fn next_answer(stream: &mut Stream) -> Option<[String; 2]> {
    let durable = stream.core.log.durable();
    let answer = stream.core.replies.next_queue(durable).pop(durable)?;
    Some([answer.headers, answer.payload].map(|part| String::from_utf8_lossy(part).into_owned()))
}

/// Returns the payload of the next response, which must exist.
fn answer(stream: &mut Stream) -> String {
    let [_, payload] = next_answer(stream).expect("an answer");
    payload
}

fn at(wall: u64) -> Moment {
    let now = MonoTime::from_duration(Duration::from_nanos(wall));
    Moment { now, wall }
}

fn publish(stream: &mut Stream, subject: &str, headers: &str, payload: &str, now: u64) -> String {
    let message = Publication {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        reply: b"r",
        headers: headers.as_bytes(),
        payload: payload.as_bytes(),
    };
    stream
        .intake()
        .publish(&message, &Quota::UNLIMITED, at(now));
    answer(stream)
}

fn finish(stream: &mut Stream, now: u64) -> usize {
    let mut slices = 0;
    while stream.run(&Quota::UNLIMITED, at(now)) != SliceStatus::Idle {
        slices += 1;
    }
    slices
}

fn ask(stream: &mut Stream, subject: &str, body: &str) -> (String, usize) {
    let request = Request {
        call: Call::parse(subject.as_bytes()).expect("a request"),
        reply: b"r",
        headers: b"",
        body: body.as_bytes(),
    };
    stream.handle_request(&request, at(0), &mut Everybody);
    let slices = finish(stream, 0);
    (answer(stream), slices)
}

#[test]
fn an_id_may_come_again_after_the_window() {
    let mut stream = stream(r#","duplicate_window":100000000"#);
    let headers = "NATS/1.0\r\nNats-Msg-Id: 1\r\n\r\n";
    let window = 100_000_000;
    assert!(publish(&mut stream, "a.x", headers, "", 1000).ends_with(r#""seq":1}"#));
    let duplicate = publish(&mut stream, "a.x", headers, "", 1000 + window - 1);
    assert!(duplicate.ends_with("\"duplicate\": true}"), "{duplicate}");
    assert_eq!(stream.next_deadline(), Some(1000 + window));
    assert!(publish(&mut stream, "a.x", headers, "", 1000 + window).ends_with(r#""seq":2}"#));
}

#[test]
fn messages_grow_too_old() {
    let mut stream = stream(r#","max_age":1000000000"#);
    let age = 1_000_000_000;
    publish(&mut stream, "a.x", "", "", 5);
    publish(&mut stream, "a.x", "", "", 10);
    assert_eq!(stream.next_deadline(), Some(5 + age));
    finish(&mut stream, 4 + age);
    assert_eq!(stream.core.state().messages, 2);
    finish(&mut stream, 5 + age);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (1, 2)
    );
    assert_eq!(stream.next_deadline(), Some(10 + age));
}

/// A clock that steps back does not put timestamps out of order.
#[test]
fn times_do_not_go_back() {
    let mut stream = stream("");
    publish(&mut stream, "a.x", "", "", 10);
    publish(&mut stream, "a.x", "", "", 5);
    assert_eq!(stream.core.state().last_time, 11);
}

#[test]
fn messages_that_come_at_once_can_be_distinguished_by_their_times() {
    let mut stream = stream("");
    let checked = "NATS/1.0\r\nNats-Expected-Last-Sequence: 2\r\n\r\n";
    for headers in ["", "", checked, ""] {
        publish(&mut stream, "a.x", headers, "", 1000);
    }
    let found = [1000, 1001, 1002, 1003].map(|time| stream.core.log.find_time(time));
    assert_eq!(found, [1, 2, 3, 4].map(Some));
}

#[test]
fn a_large_purge_takes_several_slices_and_spares_new_messages() {
    let mut stream = stream("");
    for _ in 0..5000 {
        publish(&mut stream, "a.x", "", "", 1);
    }
    let request = Request {
        call: Call::parse(b"$JS.API.STREAM.PURGE.S").expect("a request"),
        reply: b"r",
        headers: b"",
        body: br#"{"keep":1000}"#,
    };
    stream.handle_request(&request, at(1), &mut Everybody);
    assert_eq!(next_answer(&mut stream), None, "it is not over");
    stream.intake().publish(
        &Publication {
            subject: Subject::new(b"a.y").expect("a subject"),
            reply: b"",
            headers: b"",
            payload: b"",
        },
        &Quota::UNLIMITED,
        at(1),
    );
    assert!(finish(&mut stream, 1) > 1);
    assert!(answer(&mut stream).ends_with(r#""purged":4000}"#));
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (1001, 4001)
    );
}

#[test]
fn a_small_message_waits_for_no_large_removal() {
    let mut stream = stream(r#","max_bytes":100000"#);
    for _ in 0..5000 {
        publish(&mut stream, "a.x", "", "", 1);
    }
    let payload = "x".repeat(99_000);
    publish(&mut stream, "a.x", "", &payload, 1);
    assert!(
        stream.core.state().bytes > 100_000,
        "the rest follows in slices"
    );
    finish(&mut stream, 1);
    assert!(stream.core.state().bytes <= 100_000);
}

#[test]
fn full_accounts_and_servers_reject() {
    let mut stream = stream("");
    let size = 16 + 3 + 5;
    for (account, server, end) in [
        (size, size, r#""seq":1}"#),
        (size - 1, size, r#""stream":"S","seq":0}"#),
        (size, size - 1, r#""stream":"S","seq":0}"#),
    ] {
        let message = Publication {
            subject: Subject::new(b"a.x").expect("a subject"),
            reply: b"r",
            headers: b"",
            payload: b"hello",
        };
        stream.intake().publish(
            &message,
            &Quota {
                account,
                server,
                ..Quota::UNLIMITED
            },
            at(1),
        );
        let answer = answer(&mut stream);
        assert!(answer.ends_with(end), "{answer}");
    }
}

#[test]
fn busy_streams_say_so_in_both_ways() {
    let mut stream = stream("");
    let message = Publication {
        subject: Subject::new(b"a.x").expect("a subject"),
        reply: b"r",
        headers: b"",
        payload: b"",
    };
    stream.intake().reject_busy(&message);
    let [headers, answer] = next_answer(&mut stream).expect("an answer");
    assert!(headers.starts_with("NATS/1.0 429 "));
    let error = r#"{"code":429,"err_code":10167,"description":"too many requests"}"#;
    let payload = format!(r#"{{"error":{error},"stream":"S","seq":0}}"#);
    assert_eq!(answer, payload);
    assert_eq!(stream.core.state().last, 0);
}

#[test]
fn a_new_limit_holds_for_all_subjects() {
    let mut stream = stream("");
    for number in 0..6000 {
        publish(&mut stream, &format!("a.{}", number % 2000), "", "", 1);
    }
    let mut config = stream.config().clone();
    config.max_msgs_per_subject = 2;
    stream.update(config).expect("no consumer forbids it");
    assert!(finish(&mut stream, 1) > 1);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (4000, 2001)
    );
    let (info, _) = ask(
        &mut stream,
        "$JS.API.STREAM.INFO.S",
        r#"{"subjects_filter":"a.*","offset":1999}"#,
    );
    assert!(info.contains(r#""total":2000,"offset":1999"#), "{info}");
    assert!(info.contains(r#""subjects":{"a.999":2}"#), "{info}");
}

#[test]
fn the_counts_of_a_dry_run_come_from_the_memory_budget() {
    let mut stream = stream("");
    for number in 0..5000 {
        publish(&mut stream, &format!("a.{number}"), "", "", 1);
    }
    let mut config = stream.config().clone();
    config.max_msgs_per_subject = 1;
    let body = serde_json::json!({"dry_run": {"update": config}}).to_string();
    let request = Request {
        call: Call::parse(b"$JS.API.STREAM.INFO.S").expect("a request"),
        reply: b"r",
        headers: b"",
        body: body.as_bytes(),
    };
    let idle_bytes = stream.asset_bytes();

    stream.handle_request(&request, at(1), &mut Everybody);
    assert_eq!(stream.run(&Quota::UNLIMITED, at(1)), SliceStatus::More);
    assert!(stream.asset_bytes() > idle_bytes);

    stream.set_memory_allowance(0);
    finish(&mut stream, 1);
    assert!(answer(&mut stream).contains("insufficient resources"));
    assert_eq!(stream.asset_bytes(), idle_bytes);
}

// -------------------------------------------------------------------------------------------------
// Streams that keep messages for their consumers.

/// An `Interest` in which every subject has a subscriber.
struct Everybody;

impl Interest for Everybody {
    fn exists(&mut self, _subject: &[u8]) -> bool {
        true
    }

    fn has_receiver(&mut self, subject: &[u8], _group: &[u8]) -> bool {
        self.exists(subject)
    }
}

fn add_consumer(stream: &mut Stream, name: &str, filter: &str) {
    let subject = format!("$JS.API.CONSUMER.CREATE.S.{name}");
    let body = format!(
        r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"explicit",
        "filter_subject":"{filter}"}}}}"#
    );
    let (created, _) = ask(stream, &subject, &body);
    assert!(!created.contains("error"), "{created}");
}

/// Makes a consumer deliver `count` messages.
fn pull(stream: &mut Stream, name: &str, count: usize) -> Vec<DeliveryMetadata> {
    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}");
    let body = count.to_string();
    let request = Request {
        call: Call::parse(subject.as_bytes()).expect("a request"),
        reply: b"inbox",
        headers: b"",
        body: body.as_bytes(),
    };
    assert!(
        stream
            .dispatcher()
            .handle_pull_request(&request, at(1), &mut Everybody)
    );
    while stream.dispatcher().run_consumers(at(1), &mut Everybody) != SliceStatus::Idle {}
    let mut deliveries = Vec::new();
    stream.drain(&mut |message: &Outgoing<'_>| {
        if let Some((address, numbers)) = parse_ack(message.reply) {
            assert_eq!(address.consumer, name.as_bytes());
            deliveries.push(numbers);
        }
        true
    });
    assert_eq!(deliveries.len(), count);
    deliveries
}

fn ack(stream: &mut Stream, name: &str, numbers: &DeliveryMetadata) {
    let is_there = stream.with_consumer(name, at(2), |consumer, _, outputs| {
        consumer.ack(numbers, b"+ACK", b"", at(2), &mut Everybody, outputs);
    });
    assert!(is_there);
    finish(stream, 2);
}

#[test]
fn an_acked_message_leaves_a_work_queue() {
    let mut stream = stream(r#","retention":"workqueue""#);
    for subject in ["a.1", "a.2", "a.1"] {
        publish(&mut stream, subject, "", "", 1);
    }
    add_consumer(&mut stream, "one", "a.1");
    let deliveries = pull(&mut stream, "one", 2);
    assert_eq!(stream.core.state().messages, 3, "delivered is not acked");
    ack(&mut stream, "one", &deliveries[1]);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().last),
        (2, 3)
    );
    ack(&mut stream, "one", &deliveries[0]);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (1, 2)
    );
    assert!(stream.definitions().remove_consumer("one"));
    assert_eq!(stream.core.state().messages, 1, "another worker may come");
}

#[test]
fn a_message_stays_until_all_consumers_have_acked_it() {
    let mut stream = stream(r#","retention":"interest""#);
    add_consumer(&mut stream, "all", "");
    add_consumer(&mut stream, "some", "a.1");
    for subject in ["a.1", "a.2"] {
        publish(&mut stream, subject, "", "", 1);
    }
    let all = pull(&mut stream, "all", 2);
    ack(&mut stream, "all", &all[0]);
    assert_eq!(
        stream.core.state().messages,
        2,
        "one consumer has not got it"
    );
    ack(&mut stream, "all", &all[1]);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (1, 1)
    );
    let some = pull(&mut stream, "some", 1);
    assert_eq!(some[0].stream_sequence, 1);
    ack(&mut stream, "some", &some[0]);
    assert_eq!(stream.core.state().messages, 0);
}

#[test]
fn consumers_learn_of_removed_messages() {
    let mut stream = stream(r#","max_msgs":2"#);
    publish(&mut stream, "a.1", "", "", 1);
    add_consumer(&mut stream, "c", "");
    pull(&mut stream, "c", 1);
    for _ in 0..3 {
        publish(&mut stream, "a.1", "", "", 1);
    }
    stream.poll_event().expect("its creation");
    let (_, event) = stream.poll_event().expect("an event");
    let is_terminated = matches!(event, Event::Terminated { sequence: 1, .. });
    assert!(is_terminated, "{event:?}");
    let info = stream.core.consumer_info("c").expect("the consumer");
    let info = String::from_utf8(json::write(&info)).expect("text");
    assert!(info.contains(r#""num_ack_pending":0"#), "{info}");
    assert!(info.contains(r#""num_pending":2"#), "{info}");
}

/// Simulates a restart, rebuilding the stream from its log.
fn restart(mut stream: Stream, now: u64) -> Stream {
    let mut names = vec![".".to_owned()];
    for consumer in stream.consumers().iter() {
        names.extend([consumer.name().to_owned(), format!("{}.", consumer.name())]);
    }
    let saved = names.into_iter().map(|name| {
        let value = stream
            .core
            .serialize_state(name.as_bytes())
            .expect("a state");
        let changes = Vec::new();
        (name.into_bytes().into(), SavedState { value, changes })
    });
    let saved = saved.collect();
    let Core { server, log, .. } = stream.core;
    let mut stream = Stream::restore(server, log, &saved, 3, at(now)).expect("a stream");
    assert!(!stream.is_ready());
    finish(&mut stream, now);
    assert!(stream.is_ready());
    stream
}

#[test]
fn messages_end_with_their_lifetime_also_after_a_restart() {
    let mut stream = stream(r#","allow_msg_ttl":true"#);
    let second = 1_000_000_000;
    let headers = "NATS/1.0\r\nNats-TTL: 1000\r\n\r\n";
    publish(&mut stream, "a.x", headers, "", second);
    publish(&mut stream, "a.x", "", "", second);
    publish(&mut stream, "a.x", "", "", 400 * second);
    // The duplicate window starts after the first message.
    let mut stream = restart(stream, 500 * second);
    assert_eq!(stream.next_deadline(), Some(1001 * second));
    finish(&mut stream, 1001 * second - 1);
    assert_eq!(stream.core.state().messages, 3);
    finish(&mut stream, 1001 * second);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (2, 2)
    );
}

#[test]
fn a_consumer_with_keys_comes_back_that_only_an_earlier_release_could_not_read() {
    for (key, is_proven, comes_back) in [
        ("trunkline.order_by", false, true),
        ("trunkline.order_by", true, false),
        ("other", false, false),
    ] {
        let mut stream = stream("");
        let body = format!(
            r#"{{"stream_name":"S","config":{{"durable_name":"c","ack_policy":"explicit",
            "metadata":{{"{key}":"subject"}}}}}}"#
        );
        ask(&mut stream, "$JS.API.CONSUMER.CREATE.S.c", &body);
        let damage = &mut stream.core.damage;
        damage.offline_consumers.insert("c".to_owned());
        (damage.proven_damaged).extend(is_proven.then(|| "c".to_owned()));
        let stream = restart(stream, 1);
        assert_eq!(stream.consumers().get("c").is_some(), comes_back, "{key}");
        assert_eq!(stream.core.damage.needs_operator(), !comes_back, "{key}");
    }
}

#[test]
fn a_restart_forgets_nothing() {
    let mut stream = stream(r#","retention":"workqueue","duplicate_window":100000000"#);
    let id = |id| format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
    publish(&mut stream, "a.1", &id(1), "", 1);
    publish(&mut stream, "a.1", &id(2), "", 50_000_000);
    add_consumer(&mut stream, "c", "a.1");
    let deliveries = pull(&mut stream, "c", 2);
    ack(&mut stream, "c", &deliveries[0]);
    // The time of the last activity is lost in a restart.
    let last_active = r#","last_active":"1970-01-01T00:00:00Z""#;
    let before = ask(&mut stream, "$JS.API.CONSUMER.INFO.S.c", "").0;
    let before = before.replace(last_active, "");
    let config = stream.config().clone();
    let mut stream = restart(stream, 120_000_000);
    assert_eq!(*stream.config(), config);
    assert_eq!(ask(&mut stream, "$JS.API.CONSUMER.INFO.S.c", "").0, before);
    let duplicate = publish(&mut stream, "a.1", &id(2), "", 120_000_000);
    assert!(duplicate.contains("duplicate"), "{duplicate}");
    let expected = "NATS/1.0\r\nNats-Expected-Last-Msg-Id: 2\r\n\r\n";
    let stored = publish(&mut stream, "a.1", expected, "", 200_000_000);
    assert!(stored.ends_with("\"seq\":3}"), "{stored}");
    ack(&mut stream, "c", &deliveries[1]);
    assert_eq!(
        (stream.core.state().messages, stream.core.state().first),
        (1, 3)
    );
}

// -------------------------------------------------------------------------------------------------
// A naive stream.

#[derive(Clone, Debug)]
enum Step {
    Publish {
        subject: u8,
        size: u8,
        rollup: bool,
    },
    Delete(u8),
    Purge {
        subject: Option<u8>,
        up_to: u8,
        keep: u8,
    },
    Wait(u8),
}

#[derive(Debug, PartialEq)]
struct Kept {
    sequence: u64,
    subject: String,
    size: u64,
    time: u64,
}

struct Model<'a> {
    config: &'a StreamConfig,
    kept: Vec<Kept>,
    last: u64,
    last_time: u64,
}

impl Model<'_> {
    fn bytes(&self) -> u64 {
        self.kept.iter().map(|kept| kept.size).sum()
    }

    fn publish(&mut self, subject: &str, size: u64, rollup: bool, now: u64) -> bool {
        let limit = |value| StreamConfig::limit(value).unwrap_or(u64::MAX);
        let messages = limit(self.config.max_msgs);
        let bytes = limit(self.config.max_bytes);
        let per_subject = limit(self.config.max_msgs_per_subject);
        let own = |kept: &&Kept| kept.subject == subject;
        let replaced = self.kept.iter().find(own).map(|first| first.size);
        let replaced =
            replaced.filter(|_| self.kept.iter().filter(own).count() as u64 >= per_subject);
        if self.config.discard == config::Discard::New {
            let is_full = self.config.discard_new_per_subject && replaced.is_some() && !rollup;
            let too_many = self.kept.len() as u64 >= messages && replaced.is_none();
            let too_large = self.bytes() + size > bytes && replaced.is_none_or(|old| old < size);
            if is_full || too_many || too_large {
                return false;
            }
        }
        self.last += 1;
        self.last_time = now.max(self.last_time + 1);
        self.kept.push(Kept {
            sequence: self.last,
            subject: subject.to_owned(),
            size,
            time: self.last_time,
        });
        while self.kept.iter().filter(own).count() as u64 > per_subject {
            let first = self.kept.iter().position(|kept| kept.subject == subject);
            self.kept.remove(first.expect("there are too many"));
        }
        while self.kept.len() as u64 > messages || self.bytes() > bytes {
            self.kept.remove(0);
        }
        if rollup {
            let last = self.last;
            self.kept
                .retain(|kept| kept.subject != subject || kept.sequence == last);
        }
        true
    }

    fn purge(&mut self, subject: Option<String>, up_to: u64, keep: u64) {
        let is_meant = |kept: &Kept| subject.as_ref().is_none_or(|own| *own == kept.subject);
        let all = self.kept.iter().filter(|kept| is_meant(kept)).count() as u64;
        let mut left = if keep > 0 {
            all.saturating_sub(keep)
        } else {
            all
        };
        self.kept.retain(|kept| {
            let goes = is_meant(kept) && (up_to == 0 || kept.sequence < up_to) && left > 0;
            left -= u64::from(goes);
            !goes
        });
        if subject.is_none() && up_to > self.last + 1 {
            self.last = up_to - 1;
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let subject = || 0..4_u8;
    prop_oneof![
            6 => (subject(), 0..40_u8, prop::bool::weighted(0.1))
                .prop_map(|(subject, size, rollup)| Step::Publish { subject, size, rollup }),
            1 => (0..60_u8).prop_map(Step::Delete),
            1 => (prop::option::of(subject()), 0..60_u8, 0..4_u8, any::<bool>()).prop_map(
                |(subject, up_to, keep, is_keep)| if is_keep {
    Step::Purge { subject, up_to: 0, keep }
    } else {
    Step::Purge { subject, up_to, keep: 0 }
    }
            ),
            1 => (0..200_u8).prop_map(Step::Wait),
        ]
}

proptest! {
    #[test]
    fn a_stream_keeps_what_a_naive_one_keeps(
        steps in prop::collection::vec(step(), 1..80),
        (messages, bytes, per_subject) in (0..12_u8, 0..300_u16, 0..4_u8),
        (is_new, per_subject_too, has_age) in (any::<bool>(), any::<bool>(), any::<bool>()),
    ) {
        let per_subject_too = is_new && per_subject_too && per_subject > 0;
        let discard = if is_new { "new" } else { "old" };
        let age = if has_age { 100_000_000 } else { 0 };
        let mut stream = stream(&format!(
            r#","allow_rollup_hdrs":true,"max_msgs":{messages},"max_bytes":{bytes},
            "max_msgs_per_subject":{per_subject},"discard":"{discard}","max_age":{age},
            "discard_new_per_subject":{per_subject_too}"#
        ));
        let config = stream.config().clone();
        let mut model = Model { config: &config, kept: Vec::new(), last: 0, last_time: 0 };
        let mut now = 1;
        for step in steps {
            match step {
                Step::Publish { subject, size, rollup } => {
                    let subject = format!("a.{subject}");
                    let payload = "x".repeat(size.into());
                    let headers = if rollup { "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n" } else { "" };
                    let bytes = (16 + subject.len() + headers.len() + payload.len()) as u64;
                    let answer = publish(&mut stream, &subject, headers, &payload, now);
                    let is_stored = model.publish(&subject, bytes, rollup, now);
                    prop_assert_eq!(!answer.contains("error"), is_stored, "{}", answer);
                }
                Step::Delete(sequence) => {
                    let body = format!(r#"{{"seq":{sequence}}}"#);
                    let (answer, _) = ask(&mut stream, "$JS.API.STREAM.MSG.DELETE.S", &body);
                    let before = model.kept.len();
                    model.kept.retain(|kept| kept.sequence != u64::from(sequence));
                    prop_assert_eq!(!answer.contains("error"), model.kept.len() < before);
                }
                Step::Purge { subject, up_to, keep } => {
                    let subject = subject.map(|subject| format!("a.{subject}"));
                    let filter = subject.clone().unwrap_or_default();
                    let body = format!(r#"{{"filter":"{filter}","seq":{up_to},"keep":{keep}}}"#);
                    let before = model.kept.len();
                    model.purge(subject, up_to.into(), keep.into());
                    let (answer, _) = ask(&mut stream, "$JS.API.STREAM.PURGE.S", &body);
                    let end = format!("\"purged\":{}}}", before - model.kept.len());
                    prop_assert!(answer.ends_with(&end), "{} {}", answer, end);
                }
                Step::Wait(millis) => {
                    now += u64::from(millis) * 1_000_000;
                }
            }
            if has_age {
                model.kept.retain(|kept| kept.time + age > now);
            }
            finish(&mut stream, now);
            let state = stream.core.state();
            prop_assert_eq!(state.messages, model.kept.len() as u64);
            prop_assert_eq!(state.bytes, model.bytes());
            prop_assert_eq!(state.last, model.last);
            let first = model.kept.first().map_or(model.last + 1, |kept| kept.sequence);
            prop_assert_eq!(state.first, first);
        }
    }
}
