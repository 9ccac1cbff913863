//! Restores a stream after a restart, and writes the states (named values in its log) needed for
//! that. *Control path.*

use super::jobs::Job;
use super::recovery::{Recovery, write_owner_state};
use super::retention::TrimSubjects;
use super::saved::{STREAM, stream_definition, work};
use super::sourcing::POSITIONS;
use super::{Role, Stream};
use crate::api::Server;
use crate::consumer::Moment;
use crate::stream::core::LOST_WORK_STATE;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_consensus::{Testimony, Witnesses};
use trunkline_log::tap::ERASED_STATE;
use trunkline_log::{
    APPLIED_STATE, Applied, FileOp, LOSSES_STATE, Log, LossCause, PENDING_LOSS_STATE, SavedState,
    Sequence,
};

impl Stream {
    /// Restores a stream and its consumers from the log. Returns `None` if the log has no readable
    /// configuration. Publishes must wait until [`Stream::is_ready`].
    pub fn restore(
        server: Arc<Server>,
        mut log: Log,
        states: &BTreeMap<Box<[u8]>, SavedState>,
        seed: u64,
        time: Moment,
    ) -> Option<Stream> {
        let definition = stream_definition(states)?;
        if !log.is_replicated()
            && let Some(applied) = Applied::from_states(states)
        {
            log.start_replication(applied, Some(applied));
        }

        let mut stream = Stream::with_log(server, definition.config, definition.created, log, seed);
        let core = &mut stream.core;
        core.time = time;
        core.open_ledger(states.get(LOST_WORK_STATE), time.wall);
        core.damage = definition.damage;
        core.revision = definition.revision;
        core.is_async = definition.is_async;
        core.update_settings();
        if definition.is_restoring {
            stream.transfers().abort_interrupted_restore();
            return Some(stream);
        }

        if core.log.is_replicated() {
            core.role = Role::Following;
        }
        if let Some(report) = core.log.damage() {
            core.damage.add(report, core.config.retention);
        }
        let is_leading = core.role == Role::Leading;
        if is_leading {
            stream.restore_leader_state(states);
        }

        let recovery = Recovery::new(&mut stream.core, &mut stream.admission);
        stream.queue_job(Job::Recover(recovery));
        stream.core.is_recovering = true;

        // The server may have stopped while it was enforcing the per-subject limit. Skip this after
        // corruption, which may have resurrected messages that must not displace others.
        if is_leading
            && stream.core.config.max_msgs_per_subject > 0
            && stream.core.log.damage().is_none()
        {
            stream.queue_job(Job::TrimSubjects(TrimSubjects::default()));
        }
        Some(stream)
    }

    /// Restores what only a leader has: the list of losses, the consumers, the feeds and the
    /// unfinished removals. Used after a restart and after an election.
    pub(super) fn restore_leader_state(&mut self, states: &BTreeMap<Box<[u8]>, SavedState>) {
        let tail_loss = states.get(PENDING_LOSS_STATE);
        self.core
            .update_losses(tail_loss.map(|state| &state.value[..]));

        // A replica with corrupt states only becomes leader if it is the last one left.
        let damage = self.core.log.damage();
        let suspect_states = damage.map(|report| report.suspect_states.clone());
        self.definitions()
            .restore_consumers(states, &suspect_states.unwrap_or_default());
        self.activity.apply_to_consumers(&mut self.core);
        self.core.resume_awaiting_clients();

        self.feeds().restore_feeds(states.get(POSITIONS));
        self.core.resume_removals();
    }

    /// Whether the stream has recovered its message IDs, TTLs and schedules.
    pub fn is_ready(&self) -> bool {
        self.core.is_ready()
    }

    /// Describes the damage that keeps the stream unhealthy until a user acts. The text is the rest
    /// of a sentence that starts with the stream's name.
    pub fn unresolved_damage(&self) -> Option<String> {
        if self.core.damage.is_unconfirmed {
            let text = "may have lost a change of its configuration or of its consumers to damage: \
                        check them, and update the stream. Until then its limits are not enforced";
            return Some(text.to_owned());
        }
        let name = self.core.damage.offline_consumers.first()?;
        Some(format!(
            "has the damaged consumer {name:?}: create it again, or delete it"
        ))
    }

    /// Records as lost the corrupt messages that no replica can restore. Returns whether the log
    /// changed. Leader only.
    pub fn record_damage(&mut self) -> bool {
        self.core.record_damage()
    }

    /// Records the loss from a forked replica, whose last message has the sequence `last` and the
    /// timestamp `time`. Returns whether nothing is left to do. Leader only.
    pub fn record_fork(&mut self, last: Sequence, time: u64) -> bool {
        self.core.record_fork(last, time)
    }

    /// If a possible loss starts at `first`, sets its witnesses: the absent voters whose logs can
    /// disprove it.
    pub fn set_witnesses(&mut self, first: Sequence, witnesses: Witnesses) {
        self.core.set_witnesses(first, witnesses);
    }

    pub fn awaits_witnesses(&self) -> bool {
        self.core.log.states().contains_key(work::WITNESSES)
    }

    /// Handles an absent voter's report of where its log ends. The possible loss is withdrawn once
    /// all such voters have confirmed that they had no further messages. Leader only.
    pub fn handle_testimony(&mut self, testimony: &Testimony) {
        self.core.handle_testimony(testimony);
    }

    /// Records `ranges` as lost. These messages were in corrupt entries of the Raft log of the
    /// replica that founds the group.
    pub fn record_lost_entries(&mut self, ranges: &[(Sequence, Sequence)], time: Moment) {
        self.core.time = time;
        let ranges = ranges.iter().map(|(first, last)| *first..=*last);
        self.core.add_losses(LossCause::Damage, ranges.collect());
    }

    /// Records that the replica that founds the group, after a majority was lost, did not know its
    /// messages from `first` on to be committed.
    pub fn record_uncommitted(&mut self, first: Sequence) {
        self.core.record_uncommitted(first);
    }

    /// Records the loss of the only replica's files, which may have held any number of messages
    /// beyond `floor`.
    pub fn record_lost_files(&mut self, floor: Sequence, time: Moment) {
        self.core.time = time;
        self.core.skip_lost_tail(LossCause::LostMajority, floor);
    }

    /// Iterates over the consumers affected by corruption at startup, each with a message for the
    /// operator.
    pub fn damaged_consumers(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let offline_text = "is damaged, and offline until it is created again or deleted";
        let rewound_text = "may have lost progress to damage, and will redeliver some messages";
        let damage = &self.core.damage;
        let offline = damage.offline_consumers.iter();
        let rewound = damage.rewound_consumers.iter();
        offline
            .map(move |name| (&**name, offline_text))
            .chain(rewound.map(move |name| (&**name, rewound_text)))
    }

    /// Continues writing a checkpoint, if one is due. Call this after [`Log::take_requests`].
    #[inline]
    pub fn continue_checkpoint(&mut self, ops: &mut Vec<FileOp>) {
        if !self.core.log.needs_checkpoint() {
            return;
        }

        // A full disk needs its reserve for the records that free space.
        if self.core.is_ready() && !self.core.is_disk_full() {
            let ids = &self.admission.ids;
            let timers = &self.core.timers;
            let missing = timers.missing(&self.core.config);
            self.core
                .log
                .checkpointer()
                .write(&mut |cursor, out| write_owner_state(ids, timers, missing, cursor, out));
        } else {
            self.core.log.checkpointer().postpone();
        }

        self.log_mut().take_requests(ops);
    }

    /// Rewrites a state if the log wants to discard its earlier records. A state that no component
    /// uses any more is removed, because it would pin all later files on disk. Returns whether
    /// there was such a state.
    pub fn renew_outdated_state(&mut self) -> bool {
        if let Some(name) = self.core.log.take_overgrown_state() {
            // A follower gets the new value from its leader.
            if self.core.role != Role::Following {
                self.save(&name);
            }
            return true;
        }
        let Some(name) = self.core.log.maintenance().outdated_state() else {
            return false;
        };

        let is_service_state = self
            .service()
            .is_some_and(|service| service.owns_state(&name));
        let is_log_state = [APPLIED_STATE, LOSSES_STATE].contains(&&*name)
            || name.starts_with(work::PREFIX)
            || *name == *ERASED_STATE && self.core.server.limits.has_archive;
        if self.core.role != Role::Leading || is_log_state || is_service_state {
            self.core.log.rewrite_state(&name);
            return true;
        }

        if self.core.damage.needs_operator() && *name != *STREAM {
            // Save the damage record with the configuration first, because the corrupt file that
            // reveals the damage may be deleted next.
            self.save(STREAM);
        }

        if !self.save(&name) && !self.core.save_offline_state(&name) {
            self.core.log.remove_state(&name);
        }
        true
    }

    /// Writes the source positions, lost work and work in progress that have changed. Call this
    /// before a commit batch starts or a Raft entry ends.
    #[inline]
    pub fn save_pending_state(&mut self) {
        let core = &mut self.core;
        core.save_lost_work();
        core.save_stuck_removals();
        self.admission.fast.save_changes(&mut core.log);

        // `Stream::run` continues if work is left.
        let _ = self.admission.removed_ids.save(&self.admission.ids, core);

        if core.config.allow_msg_schedules && core.role != Role::Following && core.is_ready() {
            core.timers.schedules.save(&mut core.log);
        }
        if let Some(sourcing) = &mut self.sourcing {
            sourcing.save_positions(core);
        }
    }

    /// Writes the full value of a state, whichever component owns it. Returns whether it has a
    /// value.
    pub(super) fn save(&mut self, name: &[u8]) -> bool {
        let value = if name != STREAM
            && let Some(service) = self.service()
            && service.owns_state(name)
        {
            service.serialize_state(name)
        } else if name == POSITIONS {
            self.sourcing.as_ref().map(|sourcing| sourcing.serialize())
        } else {
            return self.core.save(name);
        };

        if let Some(value) = &value {
            self.core.put_state(name, value);
        }
        value.is_some()
    }
}
