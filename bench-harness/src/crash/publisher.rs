//! The publisher of the crash test.
//!
//! It behaves like a careful client: each message has an id, and unacknowledged messages are resent
//! after the connection is lost. In a cluster, it reconnects to the next server.

use super::ledger::Ledger;
use crate::load::jetstream::{Api, PubAck};
use crate::load::{LoadError, Target};
use crate::stamp::Stamp;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// State shared by the publishers and the thread that kills the server.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) target: Target,
    pub(super) subject: String,
    pub(super) window: u64,
    pub(super) payload_bytes: usize,
    /// One record of sent and acknowledged messages per publisher.
    pub(super) ledgers: Vec<Mutex<Ledger>>,
    /// While set, publishers send no new messages, but keep retrying until all are acknowledged.
    pub(super) is_paused: AtomicBool,
    pub(super) is_stopped: AtomicBool,
    /// Descriptions of invalid acks.
    pub(super) errors: Mutex<Vec<String>>,
}

impl Shared {
    pub(super) fn ledger(&self, publisher: usize) -> MutexGuard<'_, Ledger> {
        self.ledgers[publisher]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes until the run is over.
    pub(super) fn publish(&self, publisher: usize) {
        let servers: Vec<&Target> = self.target.servers().collect();
        let (retry_delay, idle_timeout) = match servers.len() {
            1 => (RETRY_DELAY, IDLE_TIMEOUT),
            _ => (CLUSTER_RETRY_DELAY, CLUSTER_IDLE_TIMEOUT),
        };
        let rotation = servers.iter().cycle().skip(publisher);
        for server in rotation.take_while(|_| !self.is_stopped.load(Relaxed)) {
            // An error means that the server was killed, or is not up yet.
            let _ = self.publish_on_connection(publisher, server, idle_timeout);
            thread::sleep(retry_delay);
        }
    }

    /// Publishes on one connection until it breaks or stops responding.
    fn publish_on_connection(
        &self,
        publisher: usize,
        server: &Target,
        idle_timeout: Duration,
    ) -> Result<(), LoadError> {
        let mut api = Api::open(server)?;
        let mut payload = vec![b'x'; self.payload_bytes];
        let mut next = self.ledger(publisher).first_unacked();
        let mut last_progress = Instant::now();
        while !self.is_stopped.load(Relaxed) && last_progress.elapsed() < idle_timeout {
            let mut ledger = self.ledger(publisher);
            while next < ledger.first_unacked() + self.window {
                if next == ledger.next_number() {
                    if self.is_paused.load(Relaxed) {
                        break;
                    }
                    ledger.add();
                }
                if !ledger.is_acknowledged(next) {
                    self.send(&mut api, publisher, next, &mut payload);
                }
                next += 1;
            }
            let has_unacked = ledger.first_unacked() < ledger.next_number();
            drop(ledger);
            let mut has_failed = false;
            api.poll_numbered(POLL_TIMEOUT, &mut |number, message| {
                match PubAck::parse(message.payload) {
                    PubAck::Stored { sequence, .. } => {
                        let error = self.ledger(publisher).acknowledge(number, sequence);
                        self.record_ack_error(publisher, error);
                        last_progress = Instant::now();
                    }
                    // The stream may not be open yet, or have no leader.
                    PubAck::Rejected(_) => has_failed = true,
                }
            })?;
            // Return, so that the caller reconnects and resends the unacknowledged messages.
            if has_failed {
                return Ok(());
            }
            if !has_unacked {
                last_progress = Instant::now();
            }
        }
        Ok(())
    }

    fn send(&self, api: &mut Api, publisher: usize, number: u64, payload: &mut [u8]) {
        let stamp = Stamp {
            publisher: u16::try_from(publisher).unwrap_or(u16::MAX),
            #[expect(clippy::cast_possible_truncation, reason = "the ledger knows the rest")]
            sequence: number as u32,
            intended_ns: 0,
            written_ns: 0,
        };
        stamp.write(payload);
        let id = format!("{publisher}-{number}");
        api.publish_numbered(self.subject.as_bytes(), number, Some(&id), payload);
    }

    fn record_ack_error(&self, publisher: usize, error: Option<String>) {
        if let Some(error) = error {
            let mut errors = self.errors.lock().unwrap_or_else(PoisonError::into_inner);
            errors.push(format!("publisher {publisher}: {error}"));
        }
    }
}

const RETRY_DELAY: Duration = Duration::from_millis(5);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between connection attempts in a cluster. It is longer than `RETRY_DELAY`, because an
/// election can take seconds.
const CLUSTER_RETRY_DELAY: Duration = Duration::from_millis(25);
/// How long to wait for an ack in a cluster before reconnecting. It is short, because if the leader
/// dies, a connection to another server stays open, but gets no responses.
const CLUSTER_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_millis(50);
