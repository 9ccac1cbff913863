//! Restores a stream after a restart, and writes the states (named values in its log) needed for
//! that. *Control path.*

use super::jobs::Job;
use super::recovery::{Recovery, write_memo};
use super::retention::TrimSubjects;
use super::saved::{Created, Damage, STREAM, read, work};
use super::sourcing::POSITIONS;
use super::{Role, Stream};
use crate::api::Server;
use crate::config::StreamConfig;
use crate::consumer::Moment;
use crate::stream::core::LOST_WORK;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_consensus::{Testimony, Witnesses};
use trunkline_log::tap::ERASED_STATE;
use trunkline_log::{
    Applied, FileOp, LOSS_STATE, LOSSES_STATE, Log, LossCause, MARK_STATE, SavedState, Sequence,
};

impl Stream {
    /// Restores a stream and its consumers from the log. Returns `None` if the log has no readable
    /// configuration. Publishes must wait until [`Stream::is_ready`].
    pub fn restored(
        server: Arc<Server>,
        mut log: Log,
        states: &BTreeMap<Box<[u8]>, SavedState>,
        seed: u64,
        time: Moment,
    ) -> Option<Stream> {
        let own: Created<StreamConfig> = read(states.get(STREAM)?)?;
        if let Some(mark) = Applied::among(states).filter(|_| !log.is_replicated()) {
            log.replicate(mark, Some(mark));
        }
        let mut stream = Stream::with_log(server, own.config, own.created, log, seed);
        stream.core.time = time;
        stream.core.open_ledger(states.get(LOST_WORK), time.wall);
        stream.core.damage = own.damage;
        stream.core.revision = own.revision;
        stream.core.is_async = own.is_async;
        stream.core.review_settings();
        if own.is_restoring {
            stream.transfers().give_up_restore();
            return Some(stream);
        }
        if stream.core.log.is_replicated() {
            stream.core.role = Role::Following;
        }
        let mut doubts = BTreeMap::new();
        if let Some(report) = stream.core.log.damage() {
            stream.core.damage.add(report, stream.core.config.retention);
            doubts.clone_from(&report.doubts);
        }
        let is_leading = stream.core.role == Role::Leading;
        if is_leading {
            stream
                .core
                .review_losses(states.get(LOSS_STATE).map(|it| &it.value[..]));
            stream.definitions().restore_consumers(states, &doubts);
            stream.feeds().restore_feeds(states.get(POSITIONS));
            stream.core.resume_removals();
        }
        let recovery = Recovery::new(&mut stream.core, &mut stream.admission);
        stream.jobs.push(&mut stream.core, Job::Recover(recovery));
        stream.core.is_recovering = true;
        // The server may have stopped while it was enforcing the per-subject limit. Skip this after
        // corruption, which may have resurrected messages that must not displace others.
        if is_leading
            && stream.core.config.max_msgs_per_subject > 0
            && stream.core.log.damage().is_none()
        {
            stream
                .jobs
                .push(&mut stream.core, Job::TrimSubjects(TrimSubjects::default()));
        }
        Some(stream)
    }

    /// Whether the stream has recovered its message IDs, TTLs and schedules.
    pub fn is_ready(&self) -> bool {
        self.core.is_ready()
    }

    /// Describes the damage that keeps the stream unhealthy until a user acts. The text is the rest
    /// of a sentence that starts with the stream's name.
    pub fn open_damage(&self) -> Option<String> {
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
    pub fn list_damage(&mut self) -> bool {
        self.core.list_damage()
    }

    /// Records the loss from a forked replica, whose last message has the sequence `last` and the
    /// timestamp `time`. Returns whether nothing is left to do. Leader only.
    pub fn list_fork(&mut self, last: Sequence, time: u64) -> bool {
        self.core.list_fork(last, time)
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
    /// all such voters have reported. Leader only.
    pub fn handle_testimony(&mut self, testimony: &Testimony) {
        self.core.handle_testimony(testimony);
    }

    /// Records `ranges` as lost. These messages were in corrupt entries of the Raft log of the
    /// replica that founds the group.
    pub fn list_lost_entries(&mut self, ranges: &[(Sequence, Sequence)], time: Moment) {
        self.core.time = time;
        let ranges = ranges.iter().map(|(first, last)| *first..=*last);
        self.core.add_losses(LossCause::Damage, ranges.collect());
    }

    /// Records the loss of the only replica's files, which may have held any number of messages
    /// beyond `floor`.
    pub fn list_lost_files(&mut self, floor: Sequence, time: Moment) {
        self.core.time = time;
        self.core.skip_lost_end(LossCause::LostMajority, floor);
    }

    /// Iterates over the consumers affected by corruption at startup, each with a message for the
    /// operator.
    pub fn damaged_consumers(&self) -> impl Iterator<Item = (&str, &'static str)> {
        let offline = "is damaged, and offline until it is created again or deleted";
        let set_back = "may have lost progress to damage, and will redeliver some messages";
        let Damage {
            offline_consumers: names,
            set_back: others,
            ..
        } = &self.core.damage;
        let names = names.iter().map(move |name| (&**name, offline));
        names.chain(others.iter().map(move |name| (&**name, set_back)))
    }

    /// Continues writing a checkpoint, if one is due. Call this after [`Log::take_orders`].
    #[inline]
    pub fn take_checkpoint(&mut self, orders: &mut Vec<FileOp>) {
        if !self.core.log.wants_checkpoint() {
            return;
        }
        // A full disk needs its reserve for the records that free space.
        if self.core.is_ready() && !self.core.is_disk_full() {
            let ids = &self.admission.ids;
            let timers = (&self.core.timers, self.core.timers.lacks(&self.core.config));
            self.core
                .log
                .checkpointer()
                .write(&mut |place, out| write_memo(ids, timers, place, out));
        } else {
            self.core.log.checkpointer().put_off();
        }
        self.log_mut().take_orders(orders);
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
        let Some(name) = self.core.log.upkeep().outdated_state() else {
            return false;
        };
        let is_of_service = self.service().is_some_and(|it| it.owns_state(&name));
        let is_of_log = [MARK_STATE, LOSSES_STATE].contains(&&*name)
            || name.starts_with(work::PREFIX)
            || *name == *ERASED_STATE && self.core.server.limits.has_archive;
        if self.core.role != Role::Leading || is_of_log || is_of_service {
            self.core.log.rewrite_state(&name);
            return true;
        }
        if self.core.damage.needs_user() && *name != *STREAM {
            // Save the damage record with the configuration first, because the corrupt file that
            // reveals the damage may be deleted next.
            self.save(STREAM);
        }
        if !self.save(&name) && !self.core.save_remains(&name) {
            self.core.log.remove_state(&name);
        }
        true
    }

    /// Writes the source positions, lost work and work in progress that have changed. Call this
    /// before a commit batch starts or a Raft entry ends.
    #[inline]
    pub fn save_positions(&mut self) {
        self.core.save_lost_work();
        self.core.save_stuck_removals();
        self.admission.fast.save_changes(&mut self.core.log);
        let core = &mut self.core;
        if !core.timers.schedules.is_empty() && core.role != Role::Following && core.is_ready() {
            core.timers.schedules.save_backlog(&mut core.log);
        }
        if let Some(own) = &mut self.sourcing {
            own.save_positions(&mut self.core);
        }
    }

    /// Writes the full value of a state, whichever component owns it. Returns whether it has a
    /// value.
    pub(super) fn save(&mut self, name: &[u8]) -> bool {
        let value = match self
            .service()
            .filter(|it| name != STREAM && it.owns_state(name))
        {
            Some(service) => service.whole_state(name),
            None if name == POSITIONS => self.sourcing.as_ref().map(|own| own.saved()),
            None => return self.core.save(name),
        };
        value
            .inspect(|value| self.core.put_state(name, value))
            .is_some()
    }
}
