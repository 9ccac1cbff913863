//! Checks that batching publishes is invisible to clients. The same random publishes go to one
//! stream in message batches, and to another one by one through the full checks.

mod gets;

use super::*;
use trunkline_base::rng::Rng;
use trunkline_log::StreamDirectory;
use trunkline_log::testing::Disk;

const SEEDS: u64 = 12;
const ROUNDS: u64 = 25;
const MILLISECOND: u64 = 1_000_000;

/// The fields of a configuration, and the bytes that the account may store.
const CASES: [(&str, u64); 14] = [
    ("", u64::MAX),
    ("", 30_000),
    (r#","max_msgs":1"#, u64::MAX),
    (r#","max_msgs":150"#, u64::MAX),
    (r#","max_bytes":9000"#, u64::MAX),
    (r#","max_bytes":9000"#, 9000),
    (r#","max_msgs":200,"discard":"new""#, u64::MAX),
    (r#","max_bytes":20000,"discard":"new""#, u64::MAX),
    (r#","max_msgs_per_subject":2,"max_msgs":9"#, u64::MAX),
    (r#","max_msgs_per_subject":1,"discard":"new""#, 1500),
    (r#","max_msg_size":150"#, u64::MAX),
    (r#","retention":"interest""#, u64::MAX),
    (r#","retention":"workqueue","max_msgs":300"#, u64::MAX),
    (r#","no_ack":true,"allow_rollup_hdrs":true"#, u64::MAX),
];

/// Subject, reply subject, headers and payload.
type Message = [String; 4];

fn publication(message: &Message) -> Publication<'_> {
    let [subject, reply, headers, payload] = message.each_ref().map(String::as_bytes);
    Publication {
        subject: Subject::new(subject).expect("a subject"),
        reply,
        headers,
        payload,
    }
}

#[derive(Clone)]
struct Listed<'a> {
    all: &'a [Message],
    next: usize,
}

impl<'a> Iterator for Listed<'a> {
    type Item = Publication<'a>;

    fn next(&mut self) -> Option<Publication<'a>> {
        let message = self.all.get(self.next)?;
        self.next += 1;
        Some(publication(message))
    }
}

impl<'a> MessageBatch<'a> for Listed<'a> {
    fn peek_ahead(&self) -> impl Iterator<Item = Publication<'a>> {
        self.clone()
    }

    fn put_back(&mut self) {
        self.next -= 1;
        self.all = &self.all[..self.next];
    }
}

struct World {
    stream: Stream,
    disk: Disk,
    account_max: u64,
}

impl World {
    fn new(case: (&str, u64), is_in_files: bool) -> World {
        let (fields, account_max) = case;
        let fields = format!(r#"{fields},"duplicate_window":{}"#, 100 * MILLISECOND);
        let directory = Arc::new(StreamDirectory {
            account: "A".to_owned(),
            stream: "S".to_owned(),
            number: 1,
        });
        let stream = if is_in_files {
            stream_in(Log::in_files(directory, 1, 1), "file", &fields)
        } else {
            stream(&fields)
        };
        World {
            stream,
            disk: Disk::new(1),
            account_max,
        }
    }

    fn quota(&self) -> Quota {
        Quota {
            account: self.account_max.saturating_sub(self.stream.log().bytes()),
            ..Quota::UNLIMITED
        }
    }

    fn publish_singly(&mut self, messages: &[Message], now: u64) {
        self.stream.core.time = at(now);
        for message in messages {
            let quota = self.quota();
            let mut intake = self.stream.intake();
            intake.publish_checked(&publication(message), &quota);
        }
    }

    /// Returns how many messages were batched behind a first one.
    fn publish_in_runs(&mut self, mut messages: &[Message], bytes_max: u64, now: u64) -> usize {
        let mut followers = 0;
        while let Some((first, all)) = messages.split_first() {
            let first = publication(first);
            let mut rest = Listed { all, next: 0 };
            let quota = self.quota();
            let mut intake = self.stream.intake();
            let further = intake.publish_plain(&first, &mut rest, bytes_max, &quota, at(now));
            assert_eq!(further, rest.next);
            followers += further;
            messages = &all[further..];
        }
        followers
    }

    fn request(&mut self, subject: &str, reply: &str, body: &str, now: u64) {
        let request = Request {
            call: Call::parse(subject.as_bytes()).expect("a request"),
            reply: reply.as_bytes(),
            headers: b"",
            body: body.as_bytes(),
        };
        if subject.contains("MSG.NEXT") {
            let mut dispatcher = self.stream.dispatcher();
            dispatcher.handle_pull_request(&request, at(now), &mut Everybody);
        } else {
            self.stream
                .handle_request(&request, at(now), &mut Everybody);
        }
    }

    /// Runs the stream until it is idle. Returns each client's messages, in order.
    fn settle(&mut self, now: u64) -> Vec<[String; 4]> {
        let stream = &mut self.stream;
        let mut heard = Vec::new();
        for _ in 0..100_000 {
            let mut has_more = stream.run(&Quota::UNLIMITED, at(now)) == SliceStatus::More;
            has_more |=
                stream.dispatcher().run_consumers(at(now), &mut Everybody) == SliceStatus::More;
            stream.drain(&mut |message: &Outgoing<'_>| {
                let parts = [message.to, message.reply, message.headers, message.payload];
                heard.push(parts.map(|part| String::from_utf8_lossy(part).into_owned()));
                true
            });
            has_more |= stream.after_drain();
            let log = stream.log_mut();
            let mut orders = Vec::new();
            if log.durable() < log.end() {
                log.flush();
            }
            log.take_requests(&mut orders);
            self.disk.submit(orders);
            match self.disk.step() {
                Some((ticket, result)) => log.handle_completion(ticket, result),
                None if has_more || log.durable() < log.end() => {}
                None => {
                    heard.sort_by_key(|[to, ..]| to.split('.').next().map(str::to_owned));
                    return heard;
                }
            }
        }
        panic!("the stream does not come to rest");
    }

    /// Formats the state of the stream and its consumers, as the next request would see it.
    fn shown(&self, now: u64) -> String {
        let left = |consumer: &Consumer| {
            let counts = consumer.counts(at(now));
            (counts.pending, counts.ack_pending)
        };
        let left: Vec<_> = self.stream.consumers().iter().map(left).collect();
        let state = self.stream.core.state();
        let last_id = &self.stream.admission.last_id;
        format!("{state:?} {left:?} {last_id:?}")
    }
}

fn random_message(rng: &mut Rng, subject: &mut String) -> Message {
    if rng.below(2) == 0 {
        *subject = format!("a.{}.{}", rng.below(3), rng.below(3));
    }
    let id = rng.below(150);
    let lines = match rng.below(60) {
        0..=14 => format!("Nats-Msg-Id: {id}\r\n"),
        15..=17 => format!("Trace: 1\r\nNats-Expected-Stream: S\r\nNats-Msg-Id:{id}\r\n"),
        18 => format!("Nats-Msg-Id:\r\nNats-Msg-Id: {id}\r\nNats-Other: 1\r\n"),
        19 => format!("Nats-Msg-Id: {id}\r\nNats-Expected-Stream: T\r\n"),
        20 => format!("Nats-Expected-Last-Msg-Id: {id}\r\n"),
        21 => "Nats-Rollup: sub\r\n".to_owned(),
        22 => "Nats-Request-Info: {}\r\nTrace: 1\r\n".to_owned(),
        23..=26 => "Trace: 1\r\n".to_owned(),
        _ => String::new(),
    };
    let headers = match (lines.is_empty(), rng.below(40)) {
        (true, _) => lines,
        (false, 0) => format!("NATS/1.0 503\r\n{lines}\r\n"),
        (false, _) => format!("NATS/1.0\r\n{lines}\r\n"),
    };
    let reply = match rng.below(20) {
        0 => String::new(),
        _ => format!("publisher.{}", rng.below(100_000)),
    };
    let size = if rng.below(30) == 0 { 3000 } else { 170 };
    let payload = "x".repeat(rng.below(size) as usize);
    [subject.clone(), reply, headers, payload]
}

/// Returns the number of messages, and how many of them were batched behind a first one.
fn compare(case: (&str, u64), seed: u64) -> [usize; 2] {
    let mut rng = Rng::from_seed(seed);
    let mut subject = "a.0.0".to_owned();
    let mut worlds = [(); 2].map(|()| World::new(case, seed.is_multiple_of(2)));
    let mut names = Vec::new();
    let mut counts = [0, 0];
    for round in 1..=ROUNDS {
        let now = round * 30 * MILLISECOND;
        if names.len() < 5 && rng.below(3) == 0 {
            let filter = ["", "a.0.0", "a.1.*", "a.*.2", "a.2.>"][rng.below(5) as usize];
            let name = format!("c{round}");
            let body = format!(
                r#"{{"stream_name":"S","config":{{"durable_name":"{name}",
                "ack_policy":"explicit","filter_subject":"{filter}"}}}}"#
            );
            for world in &mut worlds {
                let subject = format!("$JS.API.CONSUMER.CREATE.S.{name}");
                world.request(&subject, "creator", &body, now);
                world.settle(now);
            }
            // A work queue rejects a filter that overlaps another.
            names.extend(
                worlds[0]
                    .stream
                    .consumers()
                    .get(&name)
                    .map(|_| name.clone()),
            );
        }
        for name in &names {
            if rng.below(2) == 0 {
                let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{name}");
                let body = (1 + rng.below(40)).to_string();
                for world in &mut worlds {
                    world.request(&subject, name, &body, now);
                }
            }
        }
        let [single, in_runs] = &mut worlds;
        let place = format!("{case:?}, seed {seed}, round {round}");
        assert_eq!(single.settle(now), in_runs.settle(now), "{place}");

        let longest = [3, 20, 256][rng.below(3) as usize];
        let length = 1 + rng.below(longest);
        let messages = (0..length).map(|_| random_message(&mut rng, &mut subject));
        let messages: Vec<Message> = messages.collect();
        let bytes_max = [2000, u64::MAX, u64::MAX][rng.below(3) as usize];
        single.publish_singly(&messages, now);
        counts[0] += messages.len();
        counts[1] += in_runs.publish_in_runs(&messages, bytes_max, now);
        assert_eq!(single.shown(now), in_runs.shown(now), "{place}");
        assert_eq!(single.settle(now), in_runs.settle(now), "{place}");
        assert_eq!(single.shown(now), in_runs.shown(now), "{place}");
    }
    counts
}

#[test]
fn expensive_runs_change_no_answer_and_no_delivery() {
    for case in CASES {
        let mut messages = 0;
        let mut followers = 0;
        for seed in 0..SEEDS {
            let [all, further] = compare(case, seed);
            messages += all;
            followers += further;
        }
        // A stream or an account that stays full checks each message.
        let stays_full = case.1 < u64::MAX || case.0.contains("new");
        let least = if stays_full { 1 } else { messages / 3 };
        assert!(followers >= least, "{case:?}: {followers} of {messages}");
    }
}

#[test]
fn the_acknowledgements_of_a_run_wait_for_the_disk() {
    let mut world = World::new(CASES[0], true);
    world.settle(0);
    let message = |number: u32| ["a.b", format!("r.{number}").as_str(), "", "x"].map(str::to_owned);
    let messages: Vec<Message> = (1..=120).map(message).collect();
    assert_eq!(world.publish_in_runs(&messages, u64::MAX, 1), 119);
    assert_eq!(next_answer(&mut world.stream), None);
    let heard = world.settle(1);
    assert_eq!(heard.len(), 120);
    for ([to, .., payload], number) in heard.into_iter().zip(1..) {
        assert_eq!(to, format!("r.{number}"));
        assert_eq!(payload, format!(r#"{{"stream":"S","seq":{number}}}"#));
    }
}
