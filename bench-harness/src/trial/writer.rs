//! A client that publishes to a replicated stream, and keeps a ledger of the acks.
//!
//! It never retries a message or waits for a timeout, but sends the next one instead. So the
//! measured times reflect the servers and not a client library.

use crate::crash::ledger::{Comparison, Ledger};
use crate::load::jetstream::{self, Api, PubAck};
use crate::load::{LoadError, Target};
use crate::stamp::Stamp;
use std::error::Error;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub(super) struct Writer<'a> {
    api: Api,
    stream: &'a str,
    subject: String,
    ledger: Ledger,
    /// The last reason why a message was not stored.
    rejection: String,
    stop: &'a AtomicBool,
}

impl<'a> Writer<'a> {
    pub(super) fn open(
        server: &Target,
        stream: &'a str,
        stop: &'a AtomicBool,
    ) -> Result<Writer<'a>, LoadError> {
        Ok(Writer {
            api: Api::open(server)?,
            stream,
            subject: format!("{stream}.new"),
            ledger: Ledger::default(),
            rejection: "none".to_owned(),
            stop,
        })
    }

    /// Switches to another server.
    pub(super) fn connect(&mut self, server: &Target) -> Result<(), LoadError> {
        self.api = Api::open(server)?;
        Ok(())
    }

    /// The highest acknowledged sequence.
    pub(super) fn highest_acked(&self) -> u64 {
        self.ledger.highest_acked
    }

    /// Sends a message every few milliseconds, until one of them is acknowledged.
    pub(super) fn probe(&mut self) -> Result<(), Box<dyn Error>> {
        let first = self.ledger.next_number();
        let start = Instant::now();
        let mut due = start;
        loop {
            if Instant::now() >= due {
                self.send();
                due = Instant::now() + PROBE_INTERVAL;
            }
            if self.receive(first)?.stored > 0 {
                return Ok(());
            }
            self.check_timeout(start)?;
        }
    }

    /// Publishes until `count` messages are acknowledged.
    pub(super) fn fill(&mut self, count: u64) -> Result<(), Box<dyn Error>> {
        let mut stored = 0;
        let mut in_flight = 0;
        let mut first_counted = self.ledger.next_number();
        let mut last_progress = Instant::now();
        let mut last_response = Instant::now();
        while stored < count {
            while in_flight < WINDOW.min(count - stored) {
                self.send();
                in_flight += 1;
            }
            let responses = self.receive(first_counted)?;
            stored += responses.stored;
            in_flight = in_flight.saturating_sub(responses.stored);
            if responses.stored > 0 {
                last_progress = Instant::now();
                last_response = Instant::now();
            } else if last_response.elapsed() > RESPONSE_TIMEOUT {
                // Another election dropped the messages in flight, or the stream rejected them.
                // Stop counting them, and open a new window.
                first_counted = self.ledger.next_number();
                in_flight = 0;
                last_response = Instant::now();
            }
            self.check_timeout(last_progress)?;
        }
        Ok(())
    }

    /// Fails unless the stream has each acknowledged message exactly once, at its acknowledged
    /// sequence.
    pub(super) fn verify(mut self) -> Result<(), Box<dyn Error>> {
        // First read any late acks from a leader that was paused.
        while self.receive(0)?.total > 0 {}
        let mut ledgers = [&mut self.ledger];
        // Messages for a paused leader may arrive after any number of later ones.
        let mut comparison = Comparison::new(&mut ledgers).with_reorder_window(usize::MAX);
        jetstream::read(&mut self.api, self.stream, &mut |stored| {
            comparison.check(stored)
        })?;
        let (verdict, examples) = comparison.finish();
        if verdict.is_clean() {
            Ok(())
        } else {
            Err(format!("verification failed: {verdict}\n{}", examples.join("\n")).into())
        }
    }

    fn send(&mut self) {
        let number = self.ledger.next_number();
        self.ledger.add();
        let mut payload = [b'x'; PAYLOAD_BYTES];
        let stamp = Stamp {
            publisher: 0,
            #[expect(clippy::cast_possible_truncation, reason = "the ledger knows the rest")]
            sequence: number as u32,
            intended_ns: 0,
            written_ns: 0,
        };
        stamp.write(&mut payload);
        let subject = self.subject.as_bytes();
        self.api.publish_numbered(subject, number, None, &payload);
    }

    /// Reads once, and counts the responses to messages numbered `first` or higher.
    fn receive(&mut self, first: u64) -> Result<ResponseCounts, Box<dyn Error>> {
        let mut responses = ResponseCounts::default();
        let mut error = None;
        self.api
            .poll_numbered(PROBE_INTERVAL, &mut |number, message| {
                let increment = u64::from(number >= first);
                responses.total += increment;
                match PubAck::parse(message.payload) {
                    PubAck::Stored { sequence, .. } => {
                        responses.stored += increment;
                        error = self
                            .ledger
                            .acknowledge(number, sequence)
                            .or_else(|| error.take());
                    }
                    _ if message.is_no_responders => {
                        "no responders".clone_into(&mut self.rejection)
                    }
                    PubAck::Rejected(reason) => self.rejection = reason,
                }
            })?;
        error.map_or(Ok(responses), |error| Err(error.into()))
    }

    fn check_timeout(&self, since: Instant) -> Result<(), String> {
        if self.stop.load(Relaxed) || since.elapsed() > PROGRESS_TIMEOUT {
            let waited_s = since.elapsed().as_secs();
            let rejection = &self.rejection;
            return Err(format!(
                "the stream acknowledged nothing for {waited_s} s. Last error: {rejection}"
            ));
        }
        Ok(())
    }
}

#[derive(Default)]
struct ResponseCounts {
    total: u64,
    stored: u64,
}

const PAYLOAD_BYTES: usize = 128;
const WINDOW: u64 = 4096;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
