//! The single check for every subject that a user chooses, and that another party then sends to
//! with its own rights. *Control path.*
//!
//! | message | source of the subject | [`Outlet`] |
//! |---|---|---|
//! | a JetStream or service response | the reply subject, or MQTT's response topic | `Reply` |
//! | a trace event | `Nats-Trace-Dest` | `Reply` |
//! | a delivery, a heartbeat or a backup's chunk | `deliver_subject` | `Reply` |
//! | a dead letter | the consumer's metadata | `Stored` |
//! | a scheduled message | `Nats-Schedule-Target`, `Nats-Scheduler` | `Stored` |
//! | a republished message | the stream's `republish` | `Pattern` |
//!
//! An MQTT device's will is authorized as a publish by that device.

use super::imports::mapped_subjects;
use super::{Judge, Judged, Stop, refuse};
use trunkline_base::subject::{covers, intersection};
use trunkline_routing::auth::grants::{INBOX, is_ordinary};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlet {
    /// One of the user's inboxes, or a subject in `publish.allow`.
    Reply,
    /// A subject that a stream may store: one in `publish.allow`, or covered by a write grant.
    Stored,
    /// A pattern within `publish.allow`.
    Pattern,
}

impl Judge<'_> {
    /// Checks that the user may direct messages to `subject`. `what` names the setting or header
    /// that contains it.
    ///
    /// # Errors
    /// If the user may not send to the subject, or to one that a mapping produces from it.
    pub fn check_outlet(&self, outlet: Outlet, what: &str, subject: &[u8]) -> Judged<()> {
        let mapped = mapped_subjects(self.account, subject);
        for one in std::iter::once(subject).chain(mapped.iter().map(|it| &**it)) {
            if !self.is_open(outlet, one)? {
                return Err(refuse(format_args!(
                    "{what} leads to {:?}, where user {:?} may not publish",
                    String::from_utf8_lossy(one),
                    self.grants.user
                )));
            }
        }
        Ok(())
    }

    fn is_open(&self, outlet: Outlet, subject: &[u8]) -> Judged<bool> {
        let permissions = self.permissions;
        match outlet {
            Outlet::Pattern => return Ok(self.may_publish_all(subject)),
            Outlet::Reply
                if subject.starts_with(INBOX) && permissions.may_subscribe(subject, b"") =>
            {
                return Ok(true);
            }
            Outlet::Reply if !permissions.may_publish(subject) => return Ok(false),
            Outlet::Reply | Outlet::Stored => {}
        }
        match self
            .plain_subject(subject)
            .and_then(|plain| self.publish(&plain))
        {
            Err(Stop::Refuse(error)) if error.code == 403 => Ok(false),
            judged => judged.map(|_| true),
        }
    }

    /// Whether `publish` allows every subject of a pattern.
    pub(super) fn may_publish_all(&self, pattern: &[u8]) -> bool {
        let rules = &self.permissions.written().publish;
        let overlaps = |entry: &String| intersection(entry.as_bytes(), pattern).is_some();
        is_ordinary(pattern)
            && rules
                .allow
                .iter()
                .flatten()
                .any(|entry| covers(entry.as_bytes(), pattern))
            && !rules.deny.iter().any(overlaps)
            && !self.may_be_imported(pattern)
    }
}
