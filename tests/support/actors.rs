//! Clients for several tests: quiet clients, publishers, bystanders, and random numbers.

use crate::support::{RawClient, wait_until};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Options for [`RawClient::join`]: without acknowledgements and without further `INFO`s.
pub(crate) const QUIET: &str = r#"{"verbose":false,"pedantic":false}"#;

/// A time limit for anything on a busy machine. Only a hanging broker takes longer.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A quiet client with [`TEST_TIMEOUT`].
pub(crate) fn join(address: SocketAddr) -> RawClient {
    let mut client = RawClient::connect(address).expect("the server accepts connections");
    client.patience(TEST_TIMEOUT);
    let greeting = client.line().expect("the server greets");
    assert!(greeting.starts_with(b"INFO {"), "greeting is {greeting:?}");
    client
        .send(format!("CONNECT {QUIET}\r\n").as_bytes())
        .expect("the server reads");
    is_served(&mut client).expect("the broker answers CONNECT and PING");
    client
}

/// A client that has sent `CONNECT` with these fields, such as `"user":"a","pass":"p"`, and `PING`.
/// The test reads the answers.
pub(crate) fn knock(address: SocketAddr, credentials: &str) -> RawClient {
    let mut client = RawClient::connect(address).expect("the server accepts connections");
    client.patience(TEST_TIMEOUT);
    let greeting = client.line().expect("the server greets");
    assert!(greeting.starts_with(b"INFO {"), "greeting is {greeting:?}");
    let words = format!("CONNECT {{\"verbose\":false,{credentials}}}\r\nPING\r\n");
    client.send(words.as_bytes()).expect("the server reads");
    client
}

/// A quiet client of this user, with [`TEST_TIMEOUT`].
pub(crate) fn join_as(address: SocketAddr, user: &str, password: &str) -> RawClient {
    let mut client = knock(
        address,
        &format!("\"user\":\"{user}\",\"pass\":\"{password}\""),
    );
    client.expect_line("PONG");
    client
}

/// Subscribes and waits until the subscription is in force.
pub(crate) fn subscribe(client: &mut RawClient, subject_and_sid: &str) {
    client
        .send(format!("SUB {subject_and_sid}\r\n").as_bytes())
        .expect("the server reads");
    client.sync().expect("the server answers");
}

/// Checks that the broker still answers. Unlike [`RawClient::sync`], it does not allow an `INFO`.
pub(crate) fn is_served(client: &mut RawClient) -> io::Result<()> {
    client.send(b"PING\r\n")?;
    let line = client.line()?;
    if line == b"PONG\r\n" {
        return Ok(());
    }
    let line = String::from_utf8_lossy(&line).into_owned();
    Err(io::Error::other(format!("wanted PONG, got {line}")))
}

/// Tells other threads to stop when the test ends, even by a panic: a scope waits for them.
#[derive(Debug)]
pub(crate) struct StopAtEnd<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Answers a request of the client's first subscription with its own text. A message of another
/// subscription is the last one. Returns whether there may be more.
pub(crate) fn respond(client: &mut RawClient) -> bool {
    let request = client.message().expect("a request");
    let mut answer = Vec::new();
    if request.sid == "1" {
        write_publish(&mut answer, &request.reply, &request.body);
        client.send(&answer).expect("the server reads");
    }
    request.sid == "1"
}

/// Sends requests to `subject` one by one until `stop`, with a pause after each. Returns their
/// number.
pub(crate) fn request_until(
    client: &mut RawClient,
    subject: &str,
    pause: Duration,
    stop: &AtomicBool,
) -> usize {
    subscribe(client, "inbox.* 1");
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let body = count.to_string();
        let request = format!("PUB {subject} inbox.{count} {}\r\n{body}\r\n", body.len());
        client.send(request.as_bytes()).expect("the server reads");
        let response = client.message().expect("a response");
        assert_eq!(response.subject, format!("inbox.{count}"));
        assert_eq!(response.body, body.as_bytes());
        count += 1;
        thread::sleep(pause);
    }
    count
}

/// Appends a publish to `into`.
pub(crate) fn write_publish(into: &mut Vec<u8>, subject: &str, payload: &[u8]) {
    into.extend_from_slice(format!("PUB {subject} {}\r\n", payload.len()).as_bytes());
    into.extend_from_slice(payload);
    into.extend_from_slice(b"\r\n");
}

/// Random numbers that are the same in each run with the same seed (splitmix64).
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % limit as u64).expect("below a usize")
    }

    pub(crate) fn bytes(&mut self, length: usize) -> Vec<u8> {
        let words = (0..length.div_ceil(8)).flat_map(|_| self.next().to_le_bytes());
        words.take(length).collect()
    }
}

/// Two clients that exchange messages while a test stresses the broker. The first publishes numbers
/// and the second sends each back. The first must get all of them once and in order, and so must
/// the second.
#[derive(Debug)]
pub(crate) struct Bystanders {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    talk: Option<JoinHandle<io::Result<()>>>,
}

impl Bystanders {
    pub(crate) fn start(address: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let rounds = Arc::new(AtomicU64::new(0));
        let mut here = join(address);
        let mut there = join(address);
        subscribe(&mut here, "bystander.pong 1");
        subscribe(&mut there, "bystander.ping 1");
        let talk = {
            let stop = Arc::clone(&stop);
            let rounds = Arc::clone(&rounds);
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let round = rounds.load(Ordering::Relaxed);
                    talk_once(&mut here, &mut there, round)?;
                    rounds.store(round + 1, Ordering::Relaxed);
                }
                Ok(())
            })
        };
        Self {
            stop,
            rounds,
            talk: Some(talk),
        }
    }

    /// Waits for a few more rounds, which shows that the broker serves them now.
    pub(crate) fn expect_progress(&self) {
        let goal = self.rounds.load(Ordering::Relaxed) + 5;
        let reached = || self.rounds.load(Ordering::Relaxed) >= goal;
        assert!(
            wait_until(TEST_TIMEOUT, reached),
            "the bystanders are stuck"
        );
    }

    /// Stops them. Panics if a message was lost, duplicated or out of order.
    pub(crate) fn finish(mut self) {
        self.expect_progress();
        self.stop.store(true, Ordering::Relaxed);
        let talk = self.talk.take().expect("it is taken once");
        talk.join()
            .expect("the bystanders do not panic")
            .expect("bystanders are not disturbed");
    }
}

impl Drop for Bystanders {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn talk_once(here: &mut RawClient, there: &mut RawClient, round: u64) -> io::Result<()> {
    // Several messages at once, so that their order can be checked.
    let mut burst = Vec::new();
    for step in 0..BURST {
        let number = (round * BURST + step).to_string();
        write_publish(&mut burst, "bystander.ping", number.as_bytes());
    }
    here.send(&burst)?;
    let mut answers = Vec::new();
    for _ in 0..BURST {
        write_publish(&mut answers, "bystander.pong", &there.message()?.body);
    }
    there.send(&answers)?;
    for step in 0..BURST {
        let number = (round * BURST + step).to_string();
        let back = here.message()?.body;
        if back != number.as_bytes() {
            let back = String::from_utf8_lossy(&back).into_owned();
            return Err(io::Error::other(format!("wanted {number}, got {back}")));
        }
    }
    // Leave the cores to the test itself.
    thread::sleep(Duration::from_millis(1));
    Ok(())
}

const BURST: u64 = 8;
