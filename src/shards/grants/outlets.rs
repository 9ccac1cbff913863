//! The single check for every subject that a user chooses, and that another party then sends to
//! with its own rights. *Control path.*
//!
//! | message | source of the subject | [`DestinationKind`] |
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
use super::{AuthResult, Authorizer, NotAllowed, reject};
use trunkline_base::subject::{covers, intersection};
use trunkline_routing::auth::grants::{INBOX_TOKEN, is_application_pattern};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DestinationKind {
    /// One of the user's inboxes, or a subject in `publish.allow`.
    Reply,
    /// A subject that a stream may store: one in `publish.allow`, or covered by a write grant.
    Stored,
    /// A pattern within `publish.allow`.
    Pattern,
}

impl Authorizer<'_> {
    /// Checks that the user may direct messages to `subject`. `setting` names the setting or header
    /// that contains it.
    ///
    /// # Errors
    /// If the user may not send to the subject, or to one that a mapping produces from it.
    pub fn check_destination(
        &self,
        kind: DestinationKind,
        setting: &str,
        subject: &[u8],
    ) -> AuthResult<()> {
        let mapped = mapped_subjects(self.account, subject);
        for destination in std::iter::once(subject).chain(mapped.iter().map(|target| &**target)) {
            if !self.may_send_to(kind, destination)? {
                return Err(reject(format_args!(
                    "{setting} leads to {:?}, where user {:?} may not publish",
                    String::from_utf8_lossy(destination),
                    self.grants.user
                )));
            }
        }
        Ok(())
    }

    fn may_send_to(&self, kind: DestinationKind, subject: &[u8]) -> AuthResult<bool> {
        let permissions = self.permissions;
        match kind {
            DestinationKind::Pattern => return Ok(self.may_publish_all(subject)),
            DestinationKind::Reply
                if subject.starts_with(INBOX_TOKEN) && permissions.may_subscribe(subject, b"") =>
            {
                return Ok(true);
            }
            DestinationKind::Reply if !permissions.may_publish(subject) => return Ok(false),
            DestinationKind::Reply | DestinationKind::Stored => {}
        }

        match self
            .normalize_subject(subject)
            .and_then(|normalized| self.authorize_publish(&normalized))
        {
            Err(NotAllowed::Reject(error)) if error.code == 403 => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Whether `publish` allows every subject of a pattern.
    pub(super) fn may_publish_all(&self, pattern: &[u8]) -> bool {
        let rules = &self.permissions.definition().publish;
        let overlaps = |entry: &String| intersection(entry.as_bytes(), pattern).is_some();
        is_application_pattern(pattern)
            && rules
                .allow
                .iter()
                .flatten()
                .any(|entry| covers(entry.as_bytes(), pattern))
            && !rules.deny.iter().any(overlaps)
            && !self.may_be_imported(pattern)
    }
}
