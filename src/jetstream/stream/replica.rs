//! A stream as one of several replicas: how it follows, takes over and resigns. *Hot path* of
//! followers.
//!
//! A follower has no consumers, removes nothing by itself, and answers only direct gets. It keeps
//! the ids and the lifetimes of its messages current, so a takeover reads no message unless the
//! stream allows schedules.

use super::follower::NO_SEQUENCE;
use super::headers::{Name, PublishHeaders};
use super::jobs::{Job, Jobs};
use super::recovery::Recovery;
use super::replies::Replies;
use super::retention::{Ageing, TrimSubjects};
use super::saved::{self, Created, STREAM};
use super::sourcing::POSITIONS;
use super::timers::Lifetime;
use super::{Consumers, Stream};
use crate::api::Cluster;
use crate::config::{StreamConfig, memory_of};
use crate::consumer::{Moment, ReplySubject, Status};
use crate::json::{self, Nanos, UnknownFields};
use std::collections::BTreeMap;
use trunkline_consensus::replica::Machine;
use trunkline_log::{Applied, Change, Forgotten, Log, NewMessage, Sequence};

/// What a stream does among its replicas. Without any it leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leading,
    /// It begins nothing new, and waits for the commit of what it has done.
    Leaving,
    Following,
}

impl Machine for Stream {
    fn log(&mut self) -> &mut Log {
        self.log_mut()
    }

    #[inline]
    fn apply(&mut self, change: &Change<'_>) -> Forgotten {
        let next = self.log.next_sequence();
        if let Change::PutState(name, record) | Change::ChangeState(name, record) = *change {
            self.note_activity(name, record);
        }
        let forgotten = self.log.apply(change);
        match *change {
            Change::Append(sequence, message) if sequence >= next => {
                self.remember(sequence, &message)
            }
            Change::Append(NO_SEQUENCE, part) => {
                self.take_copied_ids(&part);
            }
            // A message that no consumer has wanted, and that had no id.
            Change::SkipTo(to, _) if to.checked_sub(next) == Some(1) => {
                self.admission.last_id.clear();
            }
            Change::Remove(first, last) if first < last => {
                let timed = self.timers.lifetimes.between(first, last);
                let gone = timed.filter(|sequence| !self.log.contains(*sequence));
                for sequence in gone.collect::<Vec<_>>() {
                    self.timers.removed(sequence);
                }
            }
            Change::Remove(sequence, _) | Change::Erase(sequence) => self.timers.removed(sequence),
            Change::PutState(STREAM, value) => self.follow_config(value),
            Change::RemoveState(name) => self.forget_activity(name),
            _ => {}
        }
        forgotten
    }

    fn copy_knowledge(
        &self,
        from: &mut Sequence,
        end: Option<Sequence>,
        out: &mut Vec<u8>,
    ) -> bool {
        self.copy_ids(from, end, out)
    }
}

impl Stream {
    pub fn role(&self) -> Role {
        self.role
    }

    /// The revision of the cluster's catalog that its configuration has. 0: it has never been in a
    /// cluster.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Sets what its answers show as `cluster`.
    pub fn show_cluster(&mut self, cluster: Cluster) {
        self.cluster = Some(Box::new(cluster));
    }

    /// Takes the configuration of a revision of the catalog.
    ///
    /// # Errors
    /// As [`Stream::update`].
    pub fn revise(
        &mut self,
        config: &StreamConfig,
        revision: u64,
    ) -> Result<(), crate::errors::ApiError> {
        let before = self.revision;
        if *config == self.config && before == 0 {
            self.revision = revision;
            self.save(STREAM);
        } else if *config != self.config || self.damage.needs_user() {
            self.revision = revision;
            self.update(config.clone())
                .inspect_err(|_| self.revision = before)?;
        }
        self.fit_replicas_of_consumers();
        Ok(())
    }

    /// Makes a new stream a follower that waits for its first copy.
    pub fn begin_to_follow(&mut self, group: u64) {
        self.log.replicate(
            Applied {
                group,
                ..Applied::default()
            },
            None,
        );
        self.save(STREAM);
        self.role = Role::Following;
    }

    /// Makes a stream without replicas the leader of a new group. Returns `false` if this is not
    /// the moment for it.
    pub fn found_group(&mut self, group: u64, time: Moment) -> bool {
        if self.is_amid_change()
            || self.log.files().has_batch_out()
            || !self.is_ready()
            || self.is_restoring
        {
            return false;
        }
        self.log.replicate(
            Applied {
                group,
                index: 1,
                erased_at: 0,
            },
            None,
        );
        // A log in memory has kept no state so far, and no log has those of consumers in memory.
        self.note_positions();
        self.save(STREAM);
        self.save(POSITIONS);
        let names: Vec<String> = self.consumers.names_after("").map(str::to_owned).collect();
        for name in &names {
            self.save(&saved::config_of(name));
            self.tell_consumer(name, time, |consumer, log, outputs| {
                consumer.note_whole(log, time.now, outputs);
            });
        }
        self.log.lead_new_group();
        true
    }

    /// Begins to lead. Its log has all entries. It serves when [`Stream::is_ready`].
    pub fn take_over(&mut self, time: Moment) {
        assert_eq!(self.role, Role::Following, "it leads once at a time");
        (self.time, self.role) = (time, Role::Leading);
        self.log.replicator().lead();
        self.admission.copied_ids = None;
        let states = self.log.states().clone();
        self.restore_consumers(&states, &BTreeMap::new());
        self.hand_out_activity();
        self.restore_feeds(states.get(POSITIONS));
        self.resume_leading();
    }

    /// Learns what a log that was filled as a follower's does not tell, and applies the limits.
    pub(super) fn resume_leading(&mut self) {
        self.ageing = Ageing::default();
        let recovery = Recovery::of_takeover(self);
        self.jobs.push(Job::Recover(recovery));
        self.is_recovering = true;
        // The last leader may have left this half done.
        if self.config.max_msgs_per_subject > 0 {
            self.jobs.push(Job::TrimSubjects(TrimSubjects::default()));
        }
    }

    /// Prepares to hand the lead over, and notes the progress of consumers. Returns the pulls that
    /// wait, as subject, reply subject and body.
    pub fn wind_down(&mut self, time: Moment) -> Vec<(String, ReplySubject, String)> {
        self.finish_changes();
        let mut pulls = Vec::new();
        for name in self
            .consumers
            .names_after("")
            .map(str::to_owned)
            .collect::<Vec<_>>()
        {
            let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{name}", self.config.name);
            let own = self.consumers.get_mut(&name).map(|it| {
                it.hand_over_due(self.config.retention, time.now);
                it.hand_over_pulls(time.now)
            });
            pulls.extend(
                own.into_iter()
                    .flatten()
                    .map(|(reply, body)| (subject.clone(), reply, body)),
            );
        }
        self.consumers.note_all(&mut self.log);
        self.consumers
            .shut_down(|_| Status::LeadershipChange, &self.log);
        self.role = Role::Leaving;
        pulls
    }

    /// Whether something that it wants to say has not left.
    pub fn has_answers(&self) -> bool {
        self.replies.bytes() > 0 || !self.consumers.outputs.is_empty()
    }

    /// Ceases to lead. Answers that have not left are dropped: their outcome is unknown. Returns
    /// its consumers, and the reply subjects of the pull requests that wait. If the log has
    /// uncommitted changes, the stream is of no further use.
    pub fn resign(&mut self) -> (Consumers, Vec<ReplySubject>) {
        self.keep_activity();
        let waiting = self.consumers.end();
        (self.role, self.is_recovering) = (Role::Following, false);
        (self.jobs, self.replies) = (Jobs::default(), Replies::default());
        self.admission.forget_clients();
        self.damage.remains.clear();
        (std::mem::take(&mut self.consumers), waiting)
    }

    #[inline]
    fn remember(&mut self, sequence: Sequence, message: &NewMessage<'_>) {
        self.admission.last_id.clear();
        if message.headers.is_empty() {
            return;
        }
        let headers = PublishHeaders::of(message.headers);
        if let Some(id) = headers.get(Name::Id) {
            self.admission.last_id.extend_from_slice(id);
            if self.config.duplicate_window != Nanos::ZERO {
                self.admission.ids.insert(id, sequence, message.time);
            }
        }
        if self.config.allow_msg_ttl
            && let Some(lifetime) = headers.get(Name::Ttl).and_then(Lifetime::read)
        {
            self.timers
                .lifetimes
                .insert(sequence, message.time, lifetime);
        }
    }

    fn follow_config(&mut self, value: &[u8]) {
        let Ok(own) = json::read::<Created<StreamConfig>>(value, UnknownFields::Ignore) else {
            return;
        };
        let old = std::mem::replace(&mut self.config, own.config);
        (self.created, self.damage, self.revision) = (own.created, own.damage, own.revision);
        self.config_bytes = memory_of(&self.config);
        self.admission.update(&old, &self.config);
        self.timers.follow_update(&old, &self.config);
        self.pin_index();
    }
}
