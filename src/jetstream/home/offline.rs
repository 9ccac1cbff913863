//! Streams whose files cannot be opened. *Control path.*
//!
//! Such a stream is *offline*. It keeps its name, and its subjects as far as a checkpoint tells
//! them, so that no new stream takes its place. Requests and publishes get an error, but for the
//! request that deletes it. Its files are tried again and again, at growing intervals.
//!
//! Invariant: an offline stream is never taken for an absent or an empty one.

use super::Home;
use super::asleep::{Asleep, Sleep, Sleepers};
use crate::api::{Call, Kind};
use crate::catalog::{Claimed, Entry};
use crate::config::StreamConfig;
use crate::consumer::Moment;
use crate::errors::{ApiError, STREAM_OFFLINE};
use crate::json::{self, Time};
use crate::store::StreamDirectory;
use crate::stream::Publication;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use trunkline_configuration::base::clock::Now;

/// Why a stream is offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The system has refused some work on its files.
    Unreadable,
    LostConfig,
    /// Its files have the name of another stream.
    NameTaken,
}

/// What a start knows of a stream whose files it could not open.
#[derive(Debug)]
pub struct Unopened {
    /// The stream as its last checkpoint has it.
    pub entry: Option<Entry>,
    /// The length of its files.
    pub bytes: u64,
    pub outage: Outage,
}

/// The attempts to open the files of an offline stream.
#[derive(Debug, Default)]
pub(super) struct Retry {
    failures: u32,
    failed_at: Now,
    /// The time of the next one.
    pub(super) at: Now,
}

/// The acknowledgement of a message for an offline stream.
#[derive(Serialize)]
struct Refusal<'a> {
    error: ApiError,
    stream: &'a str,
    seq: u64,
}

/// The answer to a pull or a direct get.
pub(super) const OFFLINE_STATUS: &[u8] = b"NATS/1.0 503 Stream Is Offline\r\n\r\n";

const UNLISTED: &str = "the directory of its account could not be read at the start";

/// The wait after the first failure. It doubles with each further one.
const WAIT_MIN: Duration = Duration::from_millis(250);
/// The longest wait for a small stream.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// Reading so much takes some milliseconds. The account waits for a stream up to this size, and
/// each multiple of it makes the longest wait a second longer.
const SMALL_BYTES: u64 = 4 << 20;

impl Outage {
    pub fn text(self) -> &'static str {
        match self {
            Outage::Unreadable => "its files cannot be opened",
            Outage::LostConfig => "its configuration is damaged or missing",
            Outage::NameTaken => "its files have the name of another stream",
        }
    }
}

impl Asleep {
    /// Whether a client's message should wait while the files are opened.
    pub(super) fn is_worth_waiting_for(&self, now: Now) -> bool {
        match &self.sleep {
            Sleep::Resting(_) => true,
            Sleep::Offline(retry) => {
                self.bytes <= SMALL_BYTES && retry.failed_at.after(WAIT_MIN) <= now
            }
        }
    }
}

impl Sleepers {
    pub(super) fn next_retry(&self) -> Now {
        self.retries.first().map_or(Now::NEVER, |(at, _)| *at)
    }
}

impl Home {
    /// Takes in a stream that was there before a restart, and whose files could not be opened.
    ///
    /// # Errors
    /// If another stream has its name.
    pub fn restore_offline(
        &mut self,
        directory: &Arc<StreamDirectory>,
        unopened: Unopened,
        time: Moment,
    ) -> Result<Claimed, &'static str> {
        self.time = time;
        let entry = unopened.entry.unwrap_or_else(|| Entry {
            config: StreamConfig {
                name: directory.stream.clone(),
                max_bytes: -1,
                ..StreamConfig::default()
            },
            created: Time::default(),
        });
        let asleep = Asleep {
            name: entry.config.name.clone(),
            directory: Arc::clone(directory),
            bytes: unopened.bytes,
            consumers: 0,
            sleep: Sleep::Offline(Retry::default()),
        };
        let (key, claimed) = self.add_sleeper(entry, asleep)?;
        self.go_offline(key, unopened.outage);
        Ok(claimed)
    }

    /// The directory of the account could not be listed. So any stream may be there, and all are
    /// offline until the next start.
    pub fn restore_unlisted(&mut self) {
        self.sleepers.are_unlisted = true;
    }

    /// An attempt to open the files of a stream has failed.
    pub(super) fn go_offline(&mut self, key: u32, outage: Outage) {
        let now = self.time.now;
        let Some(asleep) = self.sleepers.streams.get_mut(&key) else {
            return;
        };
        let mut failures = 0;
        if let Sleep::Offline(before) = &asleep.sleep {
            self.sleepers.retries.remove(&(before.at, key));
            failures = before.failures;
        }
        let longest = WAIT_MAX + Duration::from_secs(asleep.bytes / SMALL_BYTES);
        let wait = WAIT_MIN.saturating_mul(2_u32.saturating_pow(failures));
        let at = now.after(wait.min(longest));
        asleep.sleep = Sleep::Offline(Retry {
            failures: failures.saturating_add(1),
            failed_at: now,
            at,
        });
        self.sleepers.retries.insert((at, key));
        let (name, why) = (asleep.name.clone(), outage.text());
        if self.catalog.offline().get(&name) != Some(&why) {
            self.catalog.set_offline(&name, why);
            self.report(&name, &format!("is offline, and is tried again: {why}"));
        }
    }

    /// Begins the next attempt that is due.
    pub(super) fn retry_offline(&mut self) {
        if self.sleepers.next_retry() <= self.time.now
            && let Some((_, key)) = self.sleepers.retries.pop_first()
            && !self.agenda.is_stopping
        {
            self.begin_waking(key);
        }
    }

    /// The error for a request, if it needs a stream that is offline.
    pub(super) fn offline_error(&self, call: &Call<'_>) -> Option<ApiError> {
        let why = match call.kind {
            Kind::AccountInfo => return None,
            _ if self.sleepers.are_unlisted => UNLISTED,
            Kind::StreamDelete => return None,
            _ => *self.catalog.offline().get(call.stream)?,
        };
        Some(STREAM_OFFLINE.with(why))
    }

    /// Tells the publisher that the stream for its message is offline.
    pub(super) fn refuse_offline_message(&mut self, key: u32, message: &Publication<'_>) {
        let Some(Asleep { name, .. }) = self.sleepers.streams.get(&key) else {
            return;
        };
        let entry = self.catalog.entry(name);
        let is_answered = entry.is_some_and(|entry| !entry.config.no_ack);
        if let Some(why) = self.catalog.offline().get(name).filter(|_| is_answered) {
            let payload = json::write(&Refusal {
                error: STREAM_OFFLINE.with(why),
                stream: name,
                seq: 0,
            });
            self.answer(message.reply, b"", &payload);
        }
    }

    /// The streams that are offline or wait for a user, each with the rest of a sentence that says
    /// so. The empty name stands for streams that are not known.
    pub fn unhealthy_streams(&self) -> impl Iterator<Item = (&str, String)> {
        let unlisted = self.sleepers.are_unlisted.then_some(("", UNLISTED));
        let known = self.catalog.offline().iter();
        let known = known.map(|(name, why)| (&**name, *why));
        let offline = unlisted.into_iter().chain(known);
        let offline = offline.map(|(name, why)| (name, format!("is offline: {why}")));
        offline.chain(self.sleepers.damaged.iter().filter_map(|name| {
            let held = self.streams.get(*self.by_name.get(name)?)?;
            Some((&**name, held.stream.open_damage()?))
        }))
    }
}
