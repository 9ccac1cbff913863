//! Opens the files of streams after startup: immediately for streams that have work to do, and on a
//! client's first request for the others. Streams load concurrently. *Control path.*

use super::context::HostContext;
use super::messages::{OpenStatus, ToFrontend};
use super::open_failure::Salvage;
use super::open_stream::OpenStream;
use super::slot::{ClosedReason, SlotState};
use super::stream_host::StreamHost;
use super::view::StreamView;
use crate::catalog::Entry;
use crate::ids::LogId;
use crate::restored::Outage;
use crate::stream::Stream;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::budget::cost;
use trunkline_log::{Applied, DamageReport, Log, LogOpener, OpenStep, OpenedLog, SavedState};

/// Maximum number of an account's streams on this shard that load concurrently at startup. Loads
/// triggered by clients are not limited.
const MAX_STARTUP_LOADS: usize = 8;

impl StreamView<'_> {
    /// Handles a message for a stream that is not open. Returns `true` if the message must wait in
    /// the stream's backlog, and starts loading the stream if necessary. Returns `false` if the
    /// stream is offline.
    #[cold]
    pub(super) fn load_or_wait(&mut self) -> bool {
        let slot = &*self.slot;
        let now = self.context.responder.time.now;
        if !slot.backlog.is_empty() {
            return true;
        }

        // The stream is recovering or arriving from another shard, unless it has been deleted.
        let Some(closed) = slot.closed() else {
            return slot.config().is_some();
        };
        if !closed.should_queue_messages(now) {
            return false;
        }
        self.load();
        !self.slot.can_respond()
    }

    /// Starts opening the stream's files, unless that is already in progress.
    pub(super) fn load(&mut self) {
        let slot = &mut *self.slot;
        slot.state = match slot.take_state() {
            SlotState::Unloaded(closed) | SlotState::Failed(closed)
                if slot.opening_ops_in_flight == 0 =>
            {
                let directory = Arc::clone(&closed.directory);
                let seed = self.context.rng.next_u64();
                let opening = match &closed.reason {
                    ClosedReason::Unloaded(unloaded) => {
                        slot.is_loading_for_startup = unloaded.loads_at_startup();
                        self.context.startup.loading_count +=
                            usize::from(slot.is_loading_for_startup);
                        unloaded.start_opening(directory, seed)
                    }
                    ClosedReason::Failed(_) | ClosedReason::RolledBack => {
                        LogOpener::from_directory(directory, seed)
                    }
                };
                self.context.scheduler.busy.push(self.key);
                SlotState::Loading(closed, Box::new(opening))
            }
            other => other,
        };
    }

    /// Stops counting the stream as loading for startup, because it is open, has failed or was
    /// deleted.
    pub(super) fn finish_startup_load(&mut self) {
        let was_starting = std::mem::take(&mut self.slot.is_loading_for_startup);
        self.context.startup.loading_count -= usize::from(was_starting);
    }

    /// Runs one step of reading the stream's files.
    pub(super) fn run_loading(&mut self) {
        let slot = &mut *self.slot;
        let SlotState::Loading(_, opening) = &mut slot.state else {
            unreachable!("the stream loads");
        };
        let step = opening.step();
        if matches!(step, OpenStep::More | OpenStep::Waiting) {
            let mut ops = Vec::new();
            opening.take_requests(&mut ops);
            slot.opening_ops_in_flight += ops.len();
            let ops = ops.into_iter().map(|op| (LogId::Stream(slot.id), op));
            self.context.scheduler.file_ops.extend(ops);
        }

        match step {
            OpenStep::Waiting => {}
            OpenStep::More => {
                self.context.charge(cost::SLICE);
                self.context.scheduler.busy.push(self.key);
            }
            OpenStep::Failed(_) => self.handle_open_failure(Outage::Unreadable, None),
            OpenStep::Done(opened) => self.finish_loading(*opened),
        }
    }

    /// Replaces the closed stream's summary with the stream that was read from its files.
    fn finish_loading(&mut self, opened: OpenedLog) {
        let ops_in_flight = self.slot.opening_ops_in_flight;
        assert_eq!(
            ops_in_flight, 0,
            "an opening is done while its file work is out"
        );

        if Entry::read(&opened.states).is_none() {
            return self.salvage(opened.log, Applied::from_states(&opened.states));
        }
        let Some(stream) = self.context.restore_stream(opened.log, &opened.states) else {
            return self.fail_without_config(Salvage::Nothing);
        };
        if stream.config().name != self.slot.name {
            return self.handle_open_failure(Outage::NameTaken, Some(entry_of(&stream)));
        }

        self.raise_damage_alerts(&opened.report, stream.log().is_replicated());
        self.subscribe_standalone(stream.config().served_subjects());
        let accounted_bytes = self.slot.closed().map_or(0, |closed| closed.bytes);
        self.context.usage.adjust_storage(accounted_bytes, 0);
        self.slot.state = SlotState::Recovering(Box::new(OpenStream::new(stream)));
        self.touch();
    }

    /// Alerts the operator to the damage that was found in the stream's files. A replica reports
    /// only missing files, because it is repaired from the other replicas.
    fn raise_damage_alerts(&mut self, report: &DamageReport, is_replica: bool) {
        let mut alert = |text: &str| self.context.responder.raise_alert(&self.slot.name, text);
        if !is_replica {
            for lost in &report.lost {
                alert(&format!(
                    "has lost messages {} to {}",
                    lost.start(),
                    lost.end()
                ));
            }
        }
        for file in &report.missing {
            alert(&format!("is missing its file {}", file.name()));
        }
        if !is_replica && report.may_lack_removals() {
            alert(&format!("is damaged: {}", DamageReport::LOST_REMOVAL_TEXT));
        }
        if !is_replica && *report != DamageReport::default() {
            alert("has damaged files: stop the server and check them");
        }
    }

    /// Keeps the log of a replica whose configuration is lost, so that other replicas can repair
    /// from it.
    fn salvage(&mut self, mut log: Log, applied: Option<Applied>) {
        let (Some(applied), true) = (applied, self.context.rules.salvages_logs) else {
            return self.fail_without_config(Salvage::Nothing);
        };
        if !log.is_replicated() {
            log.start_replication(applied, Some(applied));
        }
        self.fail_without_config(Salvage::Messages(Box::new(log)));
    }

    fn fail_without_config(&mut self, salvage: Salvage) {
        self.handle_open_failure(Outage::LostConfig, None);
        *self
            .slot
            .salvage()
            .expect("`handle_open_failure` has put the stream in the failed state") = salvage;
    }

    /// Opens the stream for messages, once it has reread the state that it needs.
    pub(super) fn finish_recovering(&mut self) {
        let slot = &mut *self.slot;
        let SlotState::Recovering(open) = slot.take_state() else {
            unreachable!("the stream recovers");
        };
        slot.state = SlotState::Open(open);
        self.context.scheduler.busy.push(self.key);
        self.finish_startup_load();
    }

    /// Reports the opened stream's configuration to the frontend, which owns the account's catalog.
    /// Call this only when the backlog is empty, or when its next item is a request for the
    /// catalog, so that no update overtakes the backlog.
    pub(super) fn report_open(&mut self) {
        let slot = &mut *self.slot;
        if let SlotState::Open(open) = &slot.state
            && !std::mem::replace(&mut slot.is_reported_open, true)
        {
            let entry = entry_of(&open.stream);
            self.report_status(entry, None);
        }
    }

    /// Notifies the frontend that the stream is open or, with an `outage`, offline.
    pub(super) fn report_status(&mut self, entry: Entry, outage: Option<Outage>) {
        let status = Box::new(OpenStatus {
            id: self.slot.id,
            name: self.slot.name.clone(),
            entry,
            outage: outage.map(Outage::text),
        });
        self.context.send_to_frontend(ToFrontend::Status(status));
    }
}

impl HostContext {
    #[inline]
    pub(super) fn can_start_next_load(&self) -> bool {
        !self.startup.waiting.is_empty()
            && self.startup.loading_count < MAX_STARTUP_LOADS
            && !self.scheduler.is_stopping
    }

    /// Whether streams are still loading for startup.
    pub(super) fn is_loading_at_startup(&self) -> bool {
        self.startup.loading_count > 0 || !self.startup.waiting.is_empty()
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
        let mut stream = Stream::restore(Arc::clone(&server), log, states, seed, time)?;
        stream.set_limits(self.limits, server);
        stream.attach_service(self.services);

        let name = &stream.config().name;
        for (consumer, problem) in stream.damaged_consumers() {
            let account = &self.responder.account;
            let text = format!(
                "Consumer {consumer:?} of stream {name:?} of account {account:?} {problem}"
            );
            self.responder.alerts.push(text);
        }
        if let Some(problem) = stream.unresolved_damage() {
            self.responder.raise_alert(name, &problem);
            self.damaged.insert(name.clone());
        }
        Some(stream)
    }
}

impl StreamHost {
    /// Starts loading one more of the streams that load without waiting for a client.
    #[inline]
    pub(super) fn start_next_load(&mut self) {
        if self.context.can_start_next_load()
            && let Some(id) = self.context.startup.waiting.pop_front()
        {
            let is_unloaded =
                |key: &u32| matches!(self.streams[*key].state, SlotState::Unloaded(_));
            match self.streams.key_of(id).filter(is_unloaded) {
                Some(key) => self.view(key).load(),
                None => self.retry_stats_requests(),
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
