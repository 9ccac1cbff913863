//! The one check for all subjects that a user chooses, and to which another party then sends with
//! its own rights. *Control path.*
//!
//! | message | its subject is in | [`Outlet`] |
//! |---|---|---|
//! | an answer of JetStream or a service | the reply subject, or MQTT's response topic | `Reply` |
//! | a trace event | `Nats-Trace-Dest` | `Reply` |
//! | a delivery, a heartbeat or a backup's chunk | `deliver_subject` | `Reply` |
//! | a dead letter | the consumer's metadata | `Stored` |
//! | a scheduled message | `Nats-Schedule-Target`, `Nats-Scheduler` | `Stored` |
//! | a republished message | the stream's `republish` | `Pattern` |
//!
//! The will of an MQTT device is judged as a publish of that device.

use super::imports::mapped_subjects;
use super::{Judge, Judged, Stop, refuse};
use trunkline_base::subject::{covers, intersection};
use trunkline_routing::auth::grants::{INBOX, is_ordinary};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outlet {
    /// An inbox of the user, or a subject of `publish.allow`.
    Reply,
    /// A subject of `publish.allow`, or of a grant to write.
    Stored,
    /// A pattern within `publish.allow`.
    Pattern,
}

impl Judge<'_> {
    /// `what` names the setting or the header with the subject.
    ///
    /// # Errors
    /// If the subject is closed to the user, or a mapping leads to such a subject.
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
