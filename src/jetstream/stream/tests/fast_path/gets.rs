//! Checks that batching direct gets is invisible to clients. The same random gets go to one stream
//! in batches, and to another one by one as API requests.

use super::*;
use trunkline_log::EvictionReason;

const PREFIX: &str = "$JS.API.DIRECT.GET.S";

/// Enough keys to trigger prefetching.
const KEYS: u32 = 1500;

fn key(number: u32) -> String {
    match number % 3 {
        0 => format!("a.{number}"),
        1 => format!("a.{}.{number}.name", number % 7),
        _ => format!("a.a-key-that-is-too-long-for-a-node-{number}"),
    }
}

fn put(number: u32, rng: &mut Rng) -> Message {
    let headers = match rng.below(8) {
        0 => "NATS/1.0\r\nKV-Operation: DEL\r\n\r\n",
        _ => "",
    };
    let value = "v".repeat(rng.below(500) as usize);
    [key(number), "writer".to_owned(), headers.to_owned(), value]
}

fn random_get(rng: &mut Rng) -> Message {
    let mut subject = format!("{PREFIX}.{}", key(rng.below(KEYS + 200)));
    let mut reply = format!("reader.{}", rng.below(1000));
    let mut headers = "";
    let mut body = "";
    match rng.below(120) {
        0 => subject = format!("{PREFIX}.a.*"),
        1 => subject = format!("{PREFIX}.>"),
        2 => subject = format!("{PREFIX}.a"),
        3 => subject = format!("{PREFIX}.a.é"),
        4 => (subject, body) = (PREFIX.to_owned(), r#"{"seq":7}"#),
        5 => subject = PREFIX.to_owned(),
        6 => body = r#"{"no_hdr":true}"#,
        7 => headers = "NATS/1.0\r\nNats-Required-Api-Level: 99\r\n\r\n",
        8..=12 => headers = "NATS/1.0\r\nTrace: 1\r\n\r\n",
        13 => reply.clear(),
        _ => {}
    }
    [subject, reply, headers.to_owned(), body.to_owned()]
}

impl World {
    fn get_singly(&mut self, [subject, reply, headers, body]: &Message, now: u64) {
        let request = Request {
            call: Call::parse(subject.as_bytes()).expect("a request"),
            reply: reply.as_bytes(),
            headers: headers.as_bytes(),
            body: body.as_bytes(),
        };
        self.stream
            .handle_request(&request, at(now), &mut Everybody);
    }

    /// Returns how many gets were batched behind a first one.
    fn get_in_runs(&mut self, mut gets: &[Message], now: u64) -> usize {
        let mut followers = 0;
        while let Some((first, all)) = gets.split_first() {
            let mut rest = Listed { all, next: 0 };
            match self
                .stream
                .handle_get_batch(&publication(first), &mut rest, at(now))
            {
                Some(further) => assert_eq!(further, rest.next),
                None => self.get_singly(first, now),
            }
            followers += rest.next;
            gets = &all[rest.next..];
        }
        followers
    }
}

#[test]
fn runs_of_gets_change_no_answer() {
    let mut asked = 0;
    let mut followers = 0;
    for seed in 0..4 {
        let mut rng = Rng::from_seed(seed);
        let history = 1 + seed / 2;
        let fields = format!(r#","allow_direct":true,"max_msgs_per_subject":{history}"#);
        let worlds = [(); 2].map(|()| World::new((&fields, u64::MAX), seed.is_multiple_of(2)));
        let [mut single, mut in_runs] = worlds;
        let mut keys: Vec<u32> = (0..KEYS).collect();
        for round in 1..=ROUNDS {
            let now = round * 30 * MILLISECOND + u64::from(rng.below(1000));
            // With file storage, these values are not yet durable when the gets arrive.
            let puts: Vec<Message> = keys.iter().map(|key| put(*key, &mut rng)).collect();
            single.publish_singly(&puts, now);
            in_runs.publish_in_runs(&puts, u64::MAX, now);

            let longest = [3, 40, 256][rng.below(3) as usize];
            let length = 1 + rng.below(longest);
            let gets: Vec<Message> = (0..length).map(|_| random_get(&mut rng)).collect();
            gets.iter().for_each(|get| single.get_singly(get, now));
            followers += in_runs.get_in_runs(&gets, now);
            asked += gets.len();
            let place = format!("seed {seed}, round {round}");
            assert_eq!(single.settle(now), in_runs.settle(now), "{place}");
            assert_eq!(single.shown(now), in_runs.shown(now), "{place}");
            assert!(!in_runs.stream.has_open_requests(), "{place}");

            // The next gets wait for reads, if two passes have evicted a chunk from the cache.
            for _ in 0..rng.below(3) {
                for world in [&mut single, &mut in_runs] {
                    world
                        .stream
                        .log_mut()
                        .cache()
                        .evict(EvictionReason::Periodic);
                }
            }
            keys = (0..rng.below(100)).map(|_| rng.below(KEYS)).collect();
        }
    }
    assert!(followers > asked / 2, "{followers} of {asked}");
}

#[test]
fn a_get_has_the_origin_of_its_message_in_headers() {
    let mut world = World::new((r#","allow_direct":true"#, u64::MAX), false);
    let put = ["a.b", "", "NATS/1.0\r\nOwn: 1\r\n\r\n", "value"].map(str::to_owned);
    world.publish_singly(&[put], 1500 * MILLISECOND);
    let get = ["$JS.API.DIRECT.GET.S.a.b", "reader", "", ""].map(str::to_owned);
    assert_eq!(
        world.get_in_runs(&[get.clone(), get], 2000 * MILLISECOND),
        1
    );
    assert!(!world.stream.has_open_requests());
    let headers = "NATS/1.0\r\nOwn: 1\r\nNats-Stream: S\r\nNats-Subject: a.b\r\n\
                   Nats-Sequence: 1\r\nNats-Time-Stamp: 1970-01-01T00:00:01.5Z\r\n\r\n";
    let answer = ["reader", "", headers, "value"].map(str::to_owned);
    assert_eq!(world.settle(2000 * MILLISECOND), [answer.clone(), answer]);
}
