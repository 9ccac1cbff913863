//! Opens the files of streams after startup: immediately for streams that have work to do, and on a
//! client's first request for the others. Streams load concurrently. *Control path.*

use super::context::HostContext;
use super::messages::{Status, ToFront};
use super::open_failure::Salvage;
use super::open_stream::OpenStream;
use super::slot::{Cause, Closed, State};
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::catalog::Entry;
use crate::ids::LogId;
use crate::restored::Outage;
use crate::stream::Stream;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_log::{Applied, Log, Opened, Opening, Report, SavedState, Step};

/// Maximum number of an account's streams on this shard that load concurrently at startup. Loads
/// triggered by clients are not limited.
const LOADS_MAX: usize = 8;

impl StreamView<'_> {
    /// Handles a message for a stream that is not open. Returns `true` if the message must wait in
    /// the stream's backlog, and starts loading the stream if necessary. Returns `false` if the
    /// stream is offline.
    #[cold]
    pub(super) fn must_wait(&mut self) -> bool {
        let slot = &*self.slot;
        let now = self.context.responder.time.now;
        if !slot.backlog.is_empty() {
            return true;
        }
        // The stream is recovering or arriving from another shard, unless it has been deleted.
        let Some(closed) = slot.closed() else {
            return slot.config().is_some();
        };
        if !closed.is_worth_waiting_for(now) {
            return false;
        }
        self.load();
        !self.slot.is_settled()
    }

    /// Starts opening the stream's files, unless that is already in progress.
    pub(super) fn load(&mut self) {
        let slot = &mut *self.slot;
        slot.state = match slot.take_state() {
            State::Unloaded(closed) | State::Failed(closed) if slot.opening_orders == 0 => {
                let directory = Arc::clone(&closed.directory);
                let seed = self.context.rng.next_u64();
                let opening = match &closed.cause {
                    Cause::Unloaded(unloaded) => {
                        slot.is_starting = unloaded.loads_at_once();
                        self.context.start.loading += usize::from(slot.is_starting);
                        unloaded.opening(directory, seed)
                    }
                    Cause::Failed(_) | Cause::RolledBack => Opening::listing(directory, seed),
                };
                self.context.scheduler.busy.add(self.key);
                State::Loading(closed, Box::new(opening))
            }
            other => other,
        };
    }

    /// Stops counting the stream as loading for startup, because it is open, has failed or was
    /// deleted.
    pub(super) fn end_start(&mut self) {
        let was_starting = std::mem::take(&mut self.slot.is_starting);
        self.context.start.loading -= usize::from(was_starting);
    }

    /// Runs one step of reading the stream's files.
    pub(super) fn run_loading(&mut self) {
        let slot = &mut *self.slot;
        let State::Loading(_, opening) = &mut slot.state else {
            unreachable!("the stream loads");
        };
        let step = opening.step();
        if matches!(step, Step::More | Step::Waiting) {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            slot.opening_orders += orders.len();
            let orders = orders
                .into_iter()
                .map(|order| (LogId::Stream(slot.id), order));
            self.context.scheduler.orders.extend(orders);
        }
        match step {
            Step::Waiting => {}
            Step::More => {
                self.context.responder.meter.count(price::SLICE);
                self.context.scheduler.busy.add(self.key);
            }
            Step::Failed(_) => self.fail(Outage::Unreadable, None),
            Step::Done(opened) => self.finish_loading(*opened),
        }
    }

    /// Replaces the closed stream's summary with the stream that was read from its files.
    fn finish_loading(&mut self, opened: Opened) {
        let orders = self.slot.opening_orders;
        assert_eq!(orders, 0, "an opening is done while its file work is out");
        let Opened {
            log,
            states,
            report,
            ..
        } = opened;
        if Entry::read(&states).is_none() {
            return self.salvage(log, Applied::among(&states));
        }
        let Some(stream) = self.context.restore_stream(log, &states) else {
            return self.fail_for_config(Salvage::Nothing);
        };
        let name = stream.config().name.clone();
        if name != self.slot.name {
            return self.fail(Outage::NameTaken, Some(entry_of(&stream)));
        }
        // A replica reports losses only after its repair.
        for lost in report.lost.iter().filter(|_| !stream.log().is_replicated()) {
            let first = lost.start();
            let last = lost.end();
            let what = format!("has lost messages {first} to {last}");
            self.context.responder.report(&name, &what);
        }
        for file in &report.missing {
            let what = format!("is missing its file {}", file.name());
            self.context.responder.report(&name, &what);
        }
        // A replica raises no alert, because it is repaired from the other replicas.
        if report != Report::default() && !stream.log().is_replicated() {
            let what = "has damaged files: stop the server and check them";
            self.context.responder.report(&name, what);
        }
        self.subscribe_alone(stream.config().served_subjects());
        let slot = &mut *self.slot;
        let counted = slot.closed().map_or(0, |closed: &Closed| closed.bytes);
        self.context.usage.storage_changes(counted, 0);
        slot.state = State::Recovering(Box::new(OpenStream::new(stream)));
        self.touch();
    }

    /// Keeps the log of a replica whose configuration is lost, so that other replicas can repair
    /// from it.
    fn salvage(&mut self, mut log: Log, mark: Option<Applied>) {
        let Some(mark) = mark.filter(|_| self.context.cluster.is_some()) else {
            return self.fail_for_config(Salvage::Nothing);
        };
        if !log.is_replicated() {
            log.replicate(mark, Some(mark));
        }
        self.fail_for_config(Salvage::Messages(Box::new(log)));
    }

    fn fail_for_config(&mut self, salvage: Salvage) {
        self.fail(Outage::LostConfig, None);
        *self.slot.salvage().expect("`handle_open_failure` has put the stream in the failed state") = salvage;
    }

    /// Opens the stream for messages, once it has reread the state that it needs.
    pub(super) fn finish_recovering(&mut self) {
        let slot = &mut *self.slot;
        let State::Recovering(open) = slot.take_state() else {
            unreachable!("the stream recovers");
        };
        slot.state = State::Open(open);
        self.context.scheduler.busy.add(self.key);
        self.end_start();
    }

    /// Reports the opened stream's configuration to the frontend, which owns the account's catalog.
    /// Call this only when the backlog is empty, or when its next item is a request for the
    /// catalog, so that no update overtakes the backlog.
    pub(super) fn announce_open(&mut self) {
        let slot = &mut *self.slot;
        if let State::Open(open) = &slot.state
            && !std::mem::replace(&mut slot.is_announced, true)
        {
            self.context.send_to_front(ToFront::Status(Box::new(Status {
                id: slot.id,
                name: slot.name.clone(),
                entry: entry_of(&open.stream),
                outage: None,
            })));
        }
    }
}

impl HostContext {
    #[inline]
    pub(super) fn can_load_for_start(&self) -> bool {
        !self.start.waiting.is_empty()
            && self.start.loading < LOADS_MAX
            && !self.scheduler.is_stopping
    }

    /// Whether streams are still loading for startup.
    pub(super) fn is_restoring(&self) -> bool {
        self.start.loading > 0 || !self.start.waiting.is_empty()
    }

    /// Restores a stream from its log. Returns `None` if its configuration cannot be read.
    pub(super) fn restore_stream(
        &mut self,
        mut log: Log,
        states: &BTreeMap<Box<[u8]>, SavedState>,
    ) -> Option<Stream> {
        let server = Arc::clone(&self.responder.server);
        let time = self.responder.time;
        let seed = self.rng.next_u64();
        server.capacity.tune(&mut log);
        let mut stream = Stream::restored(Arc::clone(&server), log, states, seed, time)?;
        stream.set_limits(self.limits, server);
        stream.attach_service(self.services);
        let name = &stream.config().name;
        for (consumer, what) in stream.damaged_consumers() {
            let account = &self.responder.account;
            let text =
                format!("Consumer {consumer:?} of stream {name:?} of account {account:?} {what}");
            self.responder.troubles.push(text);
        }
        if let Some(what) = stream.open_damage() {
            self.responder.report(name, &what);
            self.damaged.insert(name.clone());
        }
        Some(stream)
    }
}

impl StreamHost {
    /// Starts loading one more of the streams that load without waiting for a client.
    #[inline]
    pub(super) fn load_for_start(&mut self) {
        if self.context.can_load_for_start()
            && let Some(id) = self.context.start.waiting.pop_front()
        {
            let is_unloaded = |key: &u32| matches!(self.streams[*key].state, State::Unloaded(_));
            match self.streams.key_of(id).filter(is_unloaded) {
                Some(key) => self.view(key).load(),
                None => self.answer_surveys(),
            }
        }
    }
}

fn entry_of(stream: &Stream) -> Entry {
    Entry {
        config: stream.config().clone(),
        created: stream.created(),
    }
}
