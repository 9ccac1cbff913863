//! The parts of its stream that a service may use during a call. A service, such as the MQTT
//! session store, is a state machine that keeps its data in a stream's log. *Hot path* of services.

use crate::api::Server;
use crate::config::StreamConfig;
use crate::consumer::{Interest, Moment, Removal};
use crate::json::Time;
use crate::stream::core::{Ledger, ObservedLog};
use crate::stream::timers::Timers;
use crate::stream::{Consumers, Quota};
use std::fmt;
use std::ops::Deref;
use trunkline_api::ledger::Cause;
use trunkline_base::secrets::Secrets;
use trunkline_log::{Log, Lookup, NewMessage, RemovalMode, Sequence, Storage};

/// Publishes a message, given as subject, reply, headers and payload, once all changes made to the
/// log so far are durable.
pub type Publish<'a> = &'a mut dyn FnMut(&Log, [&[u8]; 4]);

/// A stream as its service sees it during one call.
pub struct ServiceContext<'a> {
    pub log: ServiceLog<'a>,
    pub publish: Publish<'a>,
    pub clients: &'a mut dyn Interest,
    pub server: &'a Server,
    pub config: &'a StreamConfig,
    pub random: &'a mut Secrets,
    /// The additional memory that the stream may use.
    pub memory_allowance: &'a mut u64,
    /// The stream's creation time, which is the same across restarts and replicas.
    pub created: Time,
    pub time: Moment,
    pub is_disk_full: bool,
    pub(super) is_sealed: bool,
    pub(super) quota: &'a Quota,
}

impl ServiceContext<'_> {
    /// Returns how many more bytes of messages the disk, the account and the index can take.
    #[inline]
    pub fn available_bytes(&self) -> u64 {
        let log = &self.log;
        let quota = self.quota;
        if !quota.has_index || log.write_error().is_some() || self.is_disk_full || self.is_sealed {
            return 0;
        }

        let available = quota.account.min(quota.server);
        if log.storage() == Storage::Memory {
            return available;
        }
        let disk_space = log.available_space(&self.server.capacity.disk);
        available.min(disk_space).min(quota.disks)
    }
}

impl fmt::Debug for ServiceContext<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServiceContext")
            .field("time", &self.time)
            .finish()
    }
}

/// The interface through which a service changes its stream's log. It only dereferences to a shared
/// [`Log`], so no message can be appended or removed without notifying the stream's consumers and
/// timers.
#[derive(Debug)]
pub struct ServiceLog<'a> {
    pub(super) log: &'a mut Log,
    /// `None` only for a log without a stream.
    pub(super) observers: Option<Observers<'a>>,
}

/// The components to notify of a log's changes.
#[derive(Debug)]
pub(super) struct Observers<'a> {
    pub(super) consumers: &'a mut Consumers,
    pub(super) timers: &'a mut Timers,
    pub(super) ledger: &'a mut Ledger,
}

impl<'a> ServiceLog<'a> {
    /// Wraps a log that no stream owns, for driving a service in tests.
    pub fn without_stream(log: &'a mut Log) -> ServiceLog<'a> {
        ServiceLog {
            log,
            observers: None,
        }
    }

    /// Stores a message without the publish checks, and wakes the consumers that want it.
    #[inline]
    pub fn append(&mut self, message: &NewMessage<'_>) -> Sequence {
        match self.observed() {
            Some(observed) => observed.append(message),
            None => self.log.append(message),
        }
    }

    /// Removes a message if it exists, and notifies consumers and timers. The message's index entry
    /// must be in memory.
    #[inline]
    pub fn remove(&mut self, sequence: Sequence, time: Moment) {
        let Some(observed) = self.observed() else {
            self.log.remove(sequence, RemovalMode::Plain);
            return;
        };
        debug_assert!(
            observed.consumers.is_empty() || !observed.consumers.outputs.has_deliveries(),
            "deliveries leave first"
        );

        let reason = Removal::Single(Cause::Released);
        observed.remove(sequence, RemovalMode::Plain, reason, time, time.wall);
    }

    #[inline(always)]
    fn observed(&mut self) -> Option<ObservedLog<'_>> {
        let observers = self.observers.as_mut()?;
        Some(ObservedLog {
            log: self.log,
            consumers: observers.consumers,
            timers: observers.timers,
            ledger: observers.ledger,
        })
    }

    /// See [`Log::get`].
    #[inline]
    pub fn get(&mut self, sequence: Sequence) -> Lookup<'_> {
        self.log.get(sequence)
    }

    /// See [`Log::put_state`].
    pub fn put_state(&mut self, name: &[u8], value: &[u8]) {
        self.log.put_state(name, value);
    }

    /// See [`Log::change_state`].
    #[inline]
    pub fn change_state(&mut self, name: &[u8], change: &[u8]) {
        self.log.change_state(name, change);
    }

    /// See [`Log::remove_state`].
    pub fn remove_state(&mut self, name: &[u8]) {
        self.log.remove_state(name);
    }

    /// See [`Log::confirm_leadership`].
    pub fn confirm_leadership(&mut self) {
        self.log.confirm_leadership();
    }
}

impl Deref for ServiceLog<'_> {
    type Target = Log;

    #[inline]
    fn deref(&self) -> &Log {
        self.log
    }
}
