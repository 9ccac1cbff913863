//! A client that publishes to a replicated stream, and keeps a ledger of the acks.
//!
//! It never retries a message or waits for a timeout, but sends the next one instead. So the
//! measured times reflect the servers and not a client library.

use crate::crash::ledger::{Comparison, Ledger};
use crate::load::jetstream::{self, Answer, Api};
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
    refusal: String,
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
            refusal: "none".to_owned(),
            stop,
        })
    }

    /// Switches to another server.
    pub(super) fn connect(&mut self, server: &Target) -> Result<(), LoadError> {
        self.api = Api::open(server)?;
        Ok(())
    }

    /// The highest acknowledged sequence.
    pub(super) fn highest(&self) -> u64 {
        self.ledger.highest
    }

    /// Sends a message every few milliseconds, until one of them is acknowledged.
    pub(super) fn probe(&mut self) -> Result<(), Box<dyn Error>> {
        let first = self.ledger.end();
        let begun = Instant::now();
        let mut due = begun;
        loop {
            if Instant::now() >= due {
                self.send();
                due = Instant::now() + PROBE_EVERY;
            }
            if self.receive(first)?.stored > 0 {
                return Ok(());
            }
            self.check_patience(begun)?;
        }
    }

    /// Publishes until `count` messages are acknowledged.
    pub(super) fn fill(&mut self, count: u64) -> Result<(), Box<dyn Error>> {
        let mut stored = 0;
        let mut waiting = 0;
        let mut first = self.ledger.end();
        let mut moved = Instant::now();
        let mut answered = Instant::now();
        while stored < count {
            while waiting < WINDOW.min(count - stored) {
                self.send();
                waiting += 1;
            }
            let answers = self.receive(first)?;
            stored += answers.stored;
            waiting = waiting.saturating_sub(answers.stored);
            if answers.stored > 0 {
                moved = Instant::now();
                answered = Instant::now();
            } else if answered.elapsed() > GIVE_UP_AFTER {
                // Another election dropped the messages in flight, or the stream rejected them.
                // Stop counting them, and open a new window.
                first = self.ledger.end();
                waiting = 0;
                answered = Instant::now();
            }
            self.check_patience(moved)?;
        }
        Ok(())
    }

    /// Fails unless the stream has each acknowledged message exactly once, at its acknowledged
    /// sequence.
    pub(super) fn verify(mut self) -> Result<(), Box<dyn Error>> {
        // First read any late acks from a leader that was paused.
        while self.receive(0)?.all > 0 {}
        let mut ledgers = [&mut self.ledger];
        // Messages for a paused leader may arrive after any number of later ones.
        let mut comparison = Comparison::new(&mut ledgers).with_reorder_window(usize::MAX);
        jetstream::read(&mut self.api, self.stream, &mut |stored| {
            comparison.note(stored)
        })?;
        let (verdict, examples) = comparison.finish();
        if verdict.is_clean() {
            Ok(())
        } else {
            Err(format!("verification failed: {verdict}\n{}", examples.join("\n")).into())
        }
    }

    fn send(&mut self) {
        let number = self.ledger.end();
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
    fn receive(&mut self, first: u64) -> Result<Answers, Box<dyn Error>> {
        let mut answers = Answers::default();
        let mut fault = None;
        self.api
            .turn_numbered(PROBE_EVERY, &mut |number, message| {
                let counts = u64::from(number >= first);
                answers.all += counts;
                match Answer::read(message.payload) {
                    Answer::Stored { sequence, .. } => {
                        answers.stored += counts;
                        fault = self
                            .ledger
                            .acknowledge(number, sequence)
                            .or_else(|| fault.take());
                    }
                    _ if message.is_no_responders => "no responders".clone_into(&mut self.refusal),
                    Answer::Refused(reason) => self.refusal = reason,
                }
            })?;
        fault.map_or(Ok(answers), |fault| Err(fault.into()))
    }

    fn check_patience(&self, since: Instant) -> Result<(), String> {
        if self.stop.load(Relaxed) || since.elapsed() > SILENCE_MAX {
            let waited_s = since.elapsed().as_secs();
            let refusal = &self.refusal;
            return Err(format!(
                "the stream acknowledged nothing for {waited_s} s. Last error: {refusal}"
            ));
        }
        Ok(())
    }
}

#[derive(Default)]
struct Answers {
    all: u64,
    stored: u64,
}

const PAYLOAD_BYTES: usize = 128;
const WINDOW: u64 = 4096;
const PROBE_EVERY: Duration = Duration::from_millis(5);
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);
const SILENCE_MAX: Duration = Duration::from_secs(120);
