//! A stream as one of several replicas: following, becoming leader and stepping down. *Hot path* of
//! followers.
//!
//! A follower has no consumers, removes nothing on its own, and only serves direct gets.
//!
//! ```text
//!             take_over              wind_down
//! Following ------------> Leading ------------> SteppingDown
//!     ^                      |                     |
//!     +------- resign -------+------- resign ------+
//! ```

use super::admission::MessageIds;
use super::follower::{Activity, Follower, write_snapshot_ids};
use super::jobs::{Job, Jobs};
use super::recovery::Recovery;
use super::retention::TrimSubjects;
use super::saved::{self, STREAM};
use super::sourcing::POSITIONS;
use super::{Consumers, Role, Stream};
use crate::api::Cluster;
use crate::config::StreamConfig;
use crate::consumer::{Moment, ReplySubject, Status, lost_work_state_name};
use crate::stream::core::LOST_WORK_STATE;
use std::fmt::Debug;
use trunkline_consensus::replica::StateMachine;
use trunkline_log::{Applied, Change, Log, RemovalProgress, Sequence};

/// The state that a replica carries over when it is reopened.
///
/// A deposed leader with uncommitted changes is rebuilt from its log. That log lacks the IDs of
/// removed messages, and the times at which consumers were last active.
#[derive(Debug)]
pub struct UnloggedState {
    ids: MessageIds,
    activity: Activity,
}

impl StateMachine for Stream {
    fn log(&mut self) -> &mut Log {
        self.log_mut()
    }

    #[inline]
    fn apply(&mut self, change: &Change<'_>) -> RemovalProgress {
        match *change {
            Change::PutState(name, record) | Change::ChangeState(name, record) => {
                self.activity.record(&self.core, name, record)
            }
            Change::RemoveState(name) => self.activity.remove(name),
            _ => {}
        }
        Follower::new(&mut self.core, &mut self.admission).apply(change)
    }

    fn extend_snapshot(
        &self,
        from: &mut Sequence,
        end: Option<Sequence>,
        out: &mut Vec<u8>,
    ) -> bool {
        write_snapshot_ids(&self.admission.ids, &self.core.log, from, end, out)
    }
}

impl Stream {
    pub fn role(&self) -> Role {
        self.core.role
    }

    /// Returns the revision of the cluster's catalog (its list of streams) that the configuration
    /// corresponds to, or 0 if the stream has never been in a cluster.
    pub fn revision(&self) -> u64 {
        self.core.revision
    }

    /// Sets the `cluster` field of the stream's responses.
    pub fn set_cluster_info(&mut self, cluster: Cluster) {
        self.core.cluster = Some(Box::new(cluster));
    }

    /// Applies the configuration from a revision of the catalog.
    ///
    /// # Errors
    /// The same as [`Stream::update`].
    pub fn apply_revision(
        &mut self,
        config: &StreamConfig,
        revision: u64,
    ) -> Result<(), crate::errors::ApiError> {
        let old_revision = self.core.revision;
        let is_config_unchanged = config.eq_with_time_zones(&self.core.config);
        if is_config_unchanged && old_revision == 0 {
            self.core.revision = revision;
            self.save(STREAM);
        } else if !is_config_unchanged || self.core.damage.needs_operator() {
            self.core.revision = revision;
            self.update(config.clone())
                .inspect_err(|_| self.core.revision = old_revision)?;
        }

        self.definitions().adjust_consumer_replicas();
        self.core.log.require_sync();
        Ok(())
    }

    /// Turns a new stream into a follower that waits for its first Raft snapshot.
    pub fn start_following(&mut self, group: u64) {
        let applied = Applied {
            group,
            ..Applied::default()
        };
        self.core.log.start_replication(applied, None);
        self.save(STREAM);
        self.core.role = Role::Following;
    }

    /// Makes an unreplicated stream the leader of a new Raft group. Returns `false` if that is not
    /// possible right now.
    pub fn start_group(&mut self, group: u64, time: Moment) -> bool {
        if self.core.has_change_in_progress()
            || self.core.log.files().has_batch_in_flight()
            || !self.core.is_ready()
            || self.core.is_restoring
        {
            return false;
        }

        let applied = Applied {
            group,
            index: 1,
            erased_at: 0,
        };
        self.core.log.start_replication(applied, None);

        // A memory log has stored no states so far, and no log has the states of in-memory
        // consumers.
        self.admission.fast.mark_unsaved();
        self.save_pending_state();
        self.save(STREAM);
        self.save(POSITIONS);
        self.save(LOST_WORK_STATE);
        for name in &self.core.consumer_names() {
            self.save(&saved::config_state_name(name));
            self.save(&lost_work_state_name(name));
            self.core
                .with_consumer(name, time, |consumer, log, outputs| {
                    consumer.save_full_state(log, time.now, outputs);
                });
        }

        self.core.log.lead_new_group();
        true
    }

    /// Becomes leader. The log must have all entries. The stream serves once [`Stream::is_ready`].
    pub fn take_over(&mut self, time: Moment) {
        assert_eq!(self.core.role, Role::Following, "it leads once at a time");
        self.core.time = time;
        self.core.role = Role::Leading;
        self.core.log.replicator().become_leader();
        self.admission.snapshot_ids = None;

        let states = self.core.log.states().clone();
        self.core
            .open_ledger(states.get(LOST_WORK_STATE), time.wall);
        self.restore_leader_state(&states);
        self.admission
            .fast
            .restore(&self.core.log, &self.core.server, time.now.nanos());
        self.resume_leading();
    }

    /// Starts recovering what a follower does not track (schedules and consumer backlogs), and
    /// applies the limits.
    pub(super) fn resume_leading(&mut self) {
        self.age_expiry.restart(&mut self.core);
        let recovery = Recovery::for_takeover(&mut self.core, &mut self.admission);
        self.queue_job(Job::Recover(recovery));
        self.core.is_recovering = true;

        // The previous leader may not have finished enforcing the per-subject limit.
        if self.core.config.max_msgs_per_subject > 0 {
            self.queue_job(Job::TrimSubjects(TrimSubjects::default()));
        }
    }

    /// Prepares to transfer leadership, and saves the consumers' progress. Returns the waiting pull
    /// requests as (subject, reply subject, body).
    pub fn wind_down(&mut self, time: Moment) -> Vec<(String, ReplySubject, String)> {
        self.finish_changes();
        self.admission.removed_ids.stop_expiring();

        let mut pulls = Vec::new();
        for name in self.core.consumer_names() {
            let Some(consumer) = self.core.consumers.get_mut(&name) else {
                continue;
            };
            consumer.record_due_for_next_leader(self.core.config.retention, time.now);

            let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{name}", self.core.config.name);
            for (reply, body) in consumer.take_transferable_pulls(time.now) {
                pulls.push((subject.clone(), reply, body));
            }
        }

        self.core.consumers.save_all_progress(&mut self.core.log);
        self.core
            .consumers
            .shut_down(|_| Status::LeadershipChange, &self.core.log);
        self.core.role = Role::SteppingDown;
        pulls
    }

    /// Whether the stream has unsent responses or deliveries.
    pub fn has_unsent_responses(&self) -> bool {
        self.core.replies.bytes() > 0 || !self.core.consumers.outputs.is_empty()
    }

    /// Steps down, after [`Stream::take_pending_responses`] has collected the responses. Returns
    /// the consumers, and the reply subjects of the waiting pull requests. If the log has
    /// uncommitted changes, the stream must be discarded.
    pub fn resign(&mut self) -> (Consumers, Vec<ReplySubject>) {
        self.activity.capture(&self.core);
        let waiting_pulls = self.core.consumers.end_requests();
        self.core.role = Role::Following;
        self.core.is_recovering = false;
        self.core.follower_consumer_count.take();

        self.core.abandon_work();
        self.core.log.detach_tap();
        self.jobs = Jobs::default();
        self.definition_watch = None;
        self.core.log.views().close_selections();
        self.admission.clear_client_state();
        self.admission
            .removed_ids
            .stop(&mut self.admission.ids, &mut self.core);
        self.core.damage.remains.clear();
        (std::mem::take(&mut self.core.consumers), waiting_pulls)
    }

    /// Takes the state that is not in the log. The stream must then be discarded.
    pub fn take_unlogged_state(&mut self) -> UnloggedState {
        UnloggedState {
            ids: std::mem::replace(&mut self.admission.ids, MessageIds::new(0)),
            activity: std::mem::take(&mut self.activity),
        }
    }

    /// Restores the state from `take_unlogged_state`. The stream must be ready, and must have
    /// applied nothing since it was opened. Later messages that turn out to be committed add their
    /// IDs again.
    pub fn restore_unlogged_state(&mut self, unlogged_state: UnloggedState) {
        let UnloggedState { mut ids, activity } = unlogged_state;
        let next = self.core.log.next_sequence();
        ids.truncate(next);
        self.admission.ids = ids;
        self.activity = activity;
        if !self.core.log.contains(next.saturating_sub(1)) {
            // The last stored message has been removed, so `last_id` was recovered from an older
            // message and is wrong.
            self.admission.last_id.clear();
        }
    }
}
