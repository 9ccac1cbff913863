//! Handles requests that arrive after their subscription was removed. *Off the hot path.*
//!
//! The sender of such an *orphaned request* expected a recipient, so its client was not sent a "no
//! responders" status. If the subscriber was a stream's leader that has lost leadership, it still
//! owes the client a response. The request is therefore republished in the system account, under a
//! prefix. A former leader listens there for a while, without attracting messages meant for its
//! successor.
//!
//! The system account has its own route, so a server may learn that a subscription was removed
//! before it learns that the former leader is listening. The server therefore keeps its clients'
//! orphaned requests for a short time.
//!
//! Invariant: an orphaned request had no recipient where it was detected, and is never orphaned
//! twice.

use super::delivery::Envelope;
use super::delivery_hooks::{Unwatched, Watch};
use super::{Origin, Publisher, Router, Sender};
use crate::interest::{Audience, CacheHint, Scope};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::orphans::{self, LISTENER_SUBJECT, is_for_leader};
use trunkline_protocols::protocol::message::Message;

/// How long an orphaned request waits for a listener. Most never get one, because they were not for
/// a stream.
const WAIT_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WAITING_BYTES_MAX: usize = 512 << 10;
/// Extra bytes charged per subject, which bounds the work of one poll.
const SUBJECT_OVERHEAD_BYTES: usize = 1 << 10;
/// The memory overhead of a reply subject.
const REPLY_OVERHEAD_BYTES: usize = 48;

/// The orphaned requests for which no listener is known yet.
#[derive(Debug, Default)]
pub(super) struct WaitingOrphans {
    groups: Vec<OrphanGroup>,
    bytes: usize,
    poll_at: Option<MonoTime>,
}

/// Orphaned requests that arrived together. `subject` includes the prefix.
#[derive(Debug)]
struct OrphanGroup {
    subject: Vec<u8>,
    replies: Vec<Box<[u8]>>,
    bytes: usize,
    expires_at: MonoTime,
}

impl WaitingOrphans {
    /// Queues an orphaned request, unless the queue is full.
    fn enqueue(&mut self, subject: &[u8], reply: &[u8], now: MonoTime) {
        let expires_at = now.after(WAIT_MAX);
        let last = self.groups.last();
        let starts_group =
            last.is_none_or(|last| last.expires_at != expires_at || last.subject != subject);
        let subject_bytes = usize::from(starts_group) * (SUBJECT_OVERHEAD_BYTES + subject.len());
        let bytes = subject_bytes + REPLY_OVERHEAD_BYTES + reply.len();
        if self.bytes + bytes > WAITING_BYTES_MAX {
            return;
        }

        if starts_group {
            self.groups.push(OrphanGroup {
                subject: subject.to_vec(),
                replies: Vec::new(),
                bytes: 0,
                expires_at,
            });
        }
        let last = self
            .groups
            .last_mut()
            .expect("the last group is for this subject");
        last.replies.push(reply.into());
        last.bytes += bytes;
        self.bytes += bytes;

        self.poll_at = self.poll_at.or_else(|| Some(now.after(POLL_INTERVAL)));
    }
}

impl Router {
    /// Forwards the first `count` messages to former leaders. They came from another shard or
    /// server and found no recipient.
    #[cold]
    #[inline(never)]
    pub(super) fn report_orphans(
        &mut self,
        envelope: &Envelope<'_>,
        count: usize,
        watch: &impl Watch,
    ) {
        if !watch.delivers() || watch.shown_subject().is_some() {
            return;
        }

        // Only requests are forwarded. Those of the system account need no reply subject.
        let uniform = envelope.uniform.take(count);
        let first = &envelope.uniform.first;
        let account = envelope.routing.scope.account();
        let system = self.interest.accounts().system();
        let is_system = account == system;
        let is_request = if is_system {
            is_for_leader(first.subject)
        } else {
            let origin = envelope.routing.publisher.origin();
            matches!(origin, Origin::Client | Origin::Link)
        };
        let mut requests = uniform
            .iter_single()
            .map(|single| single.first)
            .filter(|message| is_system || !message.reply().is_empty())
            .peekable();
        if !is_request || requests.peek().is_none() {
            return;
        }

        // Waiting helps only if the listener may be on another server, because only such a listener
        // can become known late.
        let may_wait = !is_system && !envelope.is_routed() && self.links.has_routes();
        if !may_wait && !self.has_former_leader() {
            return;
        }
        let account_name = (!is_system).then(|| self.interest.accounts().name(account));
        let subject = [orphans::prefix(account_name).as_bytes(), first.subject].concat();
        if may_wait && !self.has_orphan_listener(&subject) {
            for request in requests {
                self.charge(cost::OPERATION);
                self.orphans.enqueue(&subject, request.reply(), self.now);
            }
            return;
        }

        // The orphaned request of a local client may have been meant for another server, so it may
        // be routed. One that came from a route stays on this server.
        let scope = if envelope.is_routed() {
            Scope::new(system, Audience::ROUTED)
        } else {
            Scope::published(system)
        };
        let mut tail = Vec::new();
        let mut hint = CacheHint::default();
        for request in requests {
            let payload = if is_system { request.payload() } else { b"" };
            tail.clear();
            let message = Message::write(&subject, request.reply(), b"", payload, &mut tail);
            self.publish_orphan(scope, message, &mut hint);
        }
    }

    /// When [`Router::report_waiting_orphans`] has something to do.
    pub fn orphans_due_at(&self) -> Option<MonoTime> {
        self.orphans.poll_at
    }

    /// If a poll is due, forwards the orphaned requests whose listener has become known, and drops
    /// expired ones.
    pub fn report_waiting_orphans(&mut self) {
        if self.orphans.poll_at.is_none_or(|at| at > self.now) {
            return;
        }

        let scope = Scope::published(self.interest.accounts().system());
        let mut tail = Vec::new();
        let mut hint = CacheHint::default();
        for group in std::mem::take(&mut self.orphans).groups {
            if self.has_orphan_listener(&group.subject) {
                for reply in &group.replies {
                    tail.clear();
                    let message = Message::write(&group.subject, reply, b"", b"", &mut tail);
                    self.publish_orphan(scope, message, &mut hint);
                }
            } else if self.now < group.expires_at {
                self.orphans.bytes += group.bytes;
                self.orphans.groups.push(group);
                self.orphans.poll_at = Some(self.now.after(POLL_INTERVAL));
            }
        }
    }

    /// Whether a former leader on any server listens for orphaned requests.
    fn has_former_leader(&mut self) -> bool {
        let system = self.interest.accounts().system();
        self.interest
            .has_subscription(system, LISTENER_SUBJECT.as_bytes(), true)
    }

    /// Whether a former leader on any server listens to `subject`, which includes the prefix.
    fn has_orphan_listener(&mut self, subject: &[u8]) -> bool {
        self.charge(cost::LOOKUP);
        let scope = Scope::published(self.interest.accounts().system());
        let hint = &mut CacheHint::default();
        self.has_former_leader() && self.interest.has_recipients(scope, subject, hint)
    }

    fn publish_orphan(&mut self, scope: Scope, message: Message<'_>, hint: &mut CacheHint) {
        self.charge(cost::OPERATION + message.tail.len() / cost::COPIED_BYTES_PER_STEP);
        let publisher = Publisher {
            sender: Sender::server(self.lanes.shard()),
            scope,
            echo: true,
            hint,
        };
        self.publish_in_account(publisher, message, None, Unwatched);
    }
}

#[cfg(test)]
mod tests;
