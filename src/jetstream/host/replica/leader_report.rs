//! A stream leader's side of a change in the catalog: it applies the new configuration, and reports
//! its progress to the meta leader until the catalog reflects it. *Hot path* while nothing changes.

use super::leadership::ESTABLISH_TIMEOUT;
use super::{LeaderSince, REPORT_INTERVAL, ReplicaStage, StreamReplica};
use crate::cluster::messages::{LeaderReport, StatusUpdate};
use crate::cluster::{Assignment, Phase};
use crate::errors::ApiError;
use crate::host::context::HostContext;
use crate::host::view::StreamView;
use crate::stream::{Role, SliceStatus};
use trunkline_base::clock::MonoTime;
use trunkline_consensus::{Group, Peer, majority, voters_needed};
use trunkline_log::{Loss, LossCause};

/// A revision of the configuration that the stream could not apply.
#[derive(Debug)]
pub(super) struct RejectedRevision {
    revision: u64,
    error: ApiError,
}

/// The parts of a report whose change makes the leader send it immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReportSummary {
    revision: u64,
    voter_count: usize,
    is_established: bool,
    is_done: bool,
}

impl StreamReplica {
    /// Applies the catalog's configuration on a leader, and reports its progress to the meta
    /// leader. Returns when to report again.
    pub(super) fn report_as_leader(&mut self, view: &mut StreamView<'_>) -> MonoTime {
        let time = view.context.responder.time;
        let assignment = &self.assignment;

        // The meta leader deletes a stream whose restore has failed.
        if assignment.phase == Phase::Creating
            && let Some(open) = view.slot.as_open()
            && let Some(error) = open.stream.restore_failure()
        {
            if self.next_report_at <= time.now {
                view.context
                    .report_failed_creation(assignment, error.clone());
                self.next_report_at = time.now.after(REPORT_INTERVAL);
            }
            return self.next_report_at;
        }

        let may_lead = matches!(
            self.stage,
            ReplicaStage::Unreplicated | ReplicaStage::Member
        );
        let stream = view.slot.recovered_stream().filter(|stream| {
            may_lead
                && stream.role() == Role::Leading
                && stream.is_ready()
                && !stream.is_restoring()
        });
        let state = &mut self.leader_state;
        let Some(stream) = stream else {
            // End the expired handover of a member that was elected, but has not taken over.
            if !view.slot.is_serving && state.term == 0 {
                state
                    .handover
                    .take_if(|handover| handover.deadline <= time.now);
            }
            return MonoTime::NEVER;
        };

        let since = state
            .since
            .get_or_insert_with(|| LeaderSince::new(time))
            .mono;
        if assignment.revision > state.applied_revision
            && assignment.revision >= stream.revision()
            && (assignment.previous.is_none() || self.rejection().is_none())
            && !self.apply_revision(view)
        {
            return time.now.after(REPORT_INTERVAL);
        }

        if self.has_news(view) {
            self.report_progress(view, since)
        } else {
            MonoTime::NEVER
        }
    }

    /// Why the stream has rejected the assignment's revision, if it has.
    fn rejection(&self) -> Option<&ApiError> {
        let rejected = self.leader_state.rejection.as_ref()?;
        (rejected.revision == self.assignment.revision).then_some(&rejected.error)
    }

    /// Applies the assignment's configuration, or records its rejection. Returns `false` if it must
    /// be tried again, because the catalog has no previous configuration to return to.
    fn apply_revision(&mut self, view: &mut StreamView<'_>) -> bool {
        let assignment = &self.assignment;
        let revision = assignment.revision;
        let state = &mut self.leader_state;
        let context = &*view.context;
        let stream = view.slot.stream_mut();

        stream.set_memory_allowance(context.usage.assets.for_stream());
        context.apply_limits(stream, assignment.config.num_replicas);
        match stream.apply_revision(&assignment.config, revision) {
            Ok(()) => {
                state.applied_revision = revision;
                state.revision_position = stream.log().end();
                state.rejection = None;
            }
            Err(error) if assignment.previous.is_some() => {
                state.rejection = Some(RejectedRevision { revision, error });
            }
            Err(_) => return false,
        }
        if !stream.log().is_replicated() {
            stream.log_mut().flush();
        }

        let subjects = stream.config().served_subjects().to_vec();
        let has_acks = !stream.config().no_ack;
        if view.slot.is_serving {
            view.subscribe_as_leader(&subjects, has_acks);
        }
        view.context.scheduler.busy.push(view.key);
        true
    }

    /// The servers whose replicas vote. A stream without a group has only this server, `me`.
    fn voting_servers(&self, me: Peer) -> impl Iterator<Item = Peer> {
        let group = self.group();
        let members = group
            .into_iter()
            .flat_map(|group| group.members().voting_replicas());
        members.chain(group.is_none().then_some(me))
    }

    /// Whether the leader may know something that the catalog does not reflect.
    fn has_news(&self, view: &mut StreamView<'_>) -> bool {
        let assignment = &self.assignment;
        let stream = view.slot.stream_mut();
        if stream.revision() > assignment.revision {
            return true;
        }

        let voters = self.voting_servers(view.context.known_peers().me);
        if is_assignment_stable(assignment) && voters.eq(assignment.voters.iter().copied()) {
            return false;
        }

        let is_revision_durable = self.leader_state.applied_revision == assignment.revision
            && stream.log().durable() >= self.leader_state.revision_position;
        is_revision_durable || self.rejection().is_some()
    }

    /// Reports how far the group has come towards its assignment. The stream took over at `since`.
    /// Returns when to report again.
    fn report_progress(&mut self, view: &mut StreamView<'_>, since: MonoTime) -> MonoTime {
        let time = view.context.responder.time;
        let known_peers = view.context.known_peers();
        let assignment = &self.assignment;
        let wanted = &assignment.wanted;
        let stream = view.slot.stream_mut();
        let voters: Vec<Peer> = self.voting_servers(known_peers.me).collect();
        let wanted_voter_count = wanted.iter().filter(|peer| voters.contains(peer)).count();
        let has_all_voters = wanted_voter_count == wanted.len();

        // The other replicas are about to be deleted, so this one must be verified as intact.
        let origin = assignment.origin.as_ref();
        let is_shrinking = origin.is_some_and(|(servers, _)| servers.len() > wanted.len());
        let mut verification = SliceStatus::Idle;
        if is_shrinking && has_all_voters {
            let state = &mut self.leader_state;
            if state.verify_revision != assignment.revision {
                state.verify_revision = assignment.revision;
                state.verify_cursor = 1;
            }
            verification = stream.log_mut().verify_messages(&mut state.verify_cursor);
        }

        let group = self.group();
        let total_voters = group.map_or(1, |group| group.members().voters().count());
        let awaits_voter = wanted
            .iter()
            .any(|peer| known_peers.is_up(*peer) && !voters.contains(peer));
        let is_established = wanted_voter_count >= majority(wanted.len())
            && total_voters >= voters_needed(wanted.len())
            && (!awaits_voter || since.after(ESTABLISH_TIMEOUT) <= time.now);

        let removes_replicas = assignment.active.len() > wanted_voter_count;
        let is_done = has_all_voters
            && verification == SliceStatus::Idle
            && (!is_shrinking || stream.log().unlisted_losses().is_empty())
            && group.is_none_or(|group| {
                group.members().0.len() == wanted_voter_count
                    && (!removes_replicas || group.is_membership_settled())
            });

        let is_ahead = stream.revision() > assignment.revision;
        let is_damage = |loss: &Loss| loss.cause == LossCause::Damage && loss.is_recent(time.wall);
        let report = LeaderReport {
            last_sequence: stream.log().state().last,
            has_damage_loss: stream.log().losses().all().iter().any(is_damage),
            later_config: is_ahead.then(|| (stream.revision(), Box::new(stream.config().clone()))),
            number: assignment.number,
            group: group.map_or(0, |group| group.identity().group),
            revision: assignment.revision,
            is_established,
            is_done,
            refusal: self.rejection().cloned(),
            committed: group.map_or(0, Group::committed),
            voters,
        };
        self.send_report(view.context, report);

        if verification == SliceStatus::More {
            time.now
        } else {
            self.next_report_at
        }
    }

    /// Sends a report if it is new or due, and would change the catalog.
    fn send_report(&mut self, context: &mut HostContext, report: LeaderReport) {
        let now = context.responder.time.now;
        let summary = ReportSummary {
            revision: report.revision,
            voter_count: report.voters.len(),
            is_established: report.is_established,
            is_done: report.is_done,
        };
        let is_new = self.leader_state.last_report != summary;
        if !is_new && self.next_report_at > now {
            return;
        }

        self.leader_state.last_report = summary;
        self.next_report_at = now.after(REPORT_INTERVAL);
        if self.assignment.apply_report(&report).is_some() {
            context.send_status(StatusUpdate::Report(report));
        } else if !is_new && let Some(member) = &mut self.member {
            member.group.invite(&self.assignment.wanted);
        }
    }
}

impl HostContext {
    /// Reports to the meta leader that a new stream could not be created or restored.
    pub(super) fn report_failed_creation(&mut self, assignment: &Assignment, error: ApiError) {
        self.send_status(StatusUpdate::Report(LeaderReport {
            number: assignment.number,
            group: assignment.group,
            revision: assignment.revision,
            refusal: Some(error),
            ..LeaderReport::default()
        }));
    }
}

/// Whether the assignment has no change in progress, so the meta leader needs no report from the
/// stream's leader.
pub(super) fn is_assignment_stable(assignment: &Assignment) -> bool {
    assignment.phase == Phase::Ready
        && assignment.previous.is_none()
        && assignment.founder.is_none()
        && !assignment.is_forced
        && assignment.is_settled()
}
