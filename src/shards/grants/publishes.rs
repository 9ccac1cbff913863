//! Authorizes publishes by users with grants: their subjects, and the headers that a stream acts
//! on. *Control path*, except for [`is_plain_envelope`].

use super::{GrantDecision, Judge, Judged, Outlet, Pass, refuse};
use trunkline_base::subject::{INBOX_PREFIX, Pattern, covers, intersection, is_publishable};
use trunkline_configuration::model::{AssetKind, Right};
use trunkline_protocols::protocol::headers;
use trunkline_routing::auth::grants::{
    USER_INFO, is_of_jetstream, is_ordinary, is_whole, stream_of_put, written_pattern,
};
use trunkline_routing::auth::{Finding, InspectedStream, Topic};

/// Maximum number of `publish.allow` entries that are searched for a pattern to cache as a pass (an
/// entry that lets later publishes skip this check).
const ENTRIES_SEARCHED: usize = 64;

/// Whether the reply subject and headers are harmless with any subject, and so need no check.
/// `private_inbox` is the user's inbox prefix.
#[inline(always)]
pub fn is_plain_envelope(reply: &[u8], headers: &[u8], private_inbox: &[u8]) -> bool {
    (reply.is_empty() || reply.starts_with(INBOX_PREFIX) || reply.starts_with(private_inbox))
        && (headers.is_empty() || !has_rollup_or_schedule(headers))
}

/// Whether the headers instruct a stream to change other messages (rollups and schedules).
#[inline(never)]
fn has_rollup_or_schedule(headers: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', headers).any(|feed| {
        let name = headers[feed + 1..]
            .strip_prefix(b"Nats-")
            .unwrap_or_default();
        name.starts_with(b"Rollup") || name.starts_with(b"Schedule")
    })
}

impl Judge<'_> {
    /// Authorizes a message that is not a JetStream request.
    pub(super) fn publish(&self, subject: &[u8]) -> Judged {
        let pass = |pattern: &str, topic| {
            let pattern = pattern.as_bytes();
            let is_safe =
                is_of_jetstream(pattern) || is_ordinary(pattern) && !self.may_be_imported(pattern);
            let pass = if is_safe {
                Pass::of_pattern(pattern)
            } else {
                Pass::Exactly(subject.into())
            };
            Ok(GrantDecision::Pass(pass, topic))
        };
        if subject.starts_with(b"_STAN.") {
            return Err(refuse("NATS Streaming is closed to users with grants"));
        }
        if self.shows_inboxes(subject) {
            return Err(refuse(
                "with grants, a request to $SYS needs an entry of publish.allow that begins with $SYS",
            ));
        }
        if self.permissions.may_publish(subject) {
            let entries = self.permissions.written().publish.allow.iter().flatten();
            let has_it = |entry: &&String| {
                is_ordinary(entry.as_bytes()) && covers(entry.as_bytes(), subject)
            };
            return match entries.take(ENTRIES_SEARCHED).find(has_it) {
                Some(entry) => pass(entry, None),
                None => Ok(GrantDecision::Pass(Pass::Exactly(subject.into()), None)),
            };
        }
        if let Some(stream) = stream_of_put(subject) {
            let pattern = written_pattern(self.grants, subject);
            return pass(
                &pattern.ok_or_else(|| self.lacks(&[Right::Write], &stream))?,
                None,
            );
        }
        match self.stream_with(subject)? {
            Some((stream, pattern)) => pass(&pattern, Some(Topic::Stream(stream))),
            None => Err(refuse(format_args!(
                "user {:?} may not publish to {:?}: no grant to write and no entry of \
                 publish.allow has it",
                self.grants.user,
                String::from_utf8_lossy(subject)
            ))),
        }
    }

    /// Whether this is a `$SYS` request that no explicit `$SYS` entry allows. Connection lists
    /// reveal inboxes, so a bare wildcard does not grant access to `$SYS`.
    fn shows_inboxes(&self, subject: &[u8]) -> bool {
        let names_it =
            |entry: &String| entry.starts_with("$SYS.") && covers(entry.as_bytes(), subject);
        let mut entries = self.permissions.written().publish.allow.iter().flatten();
        subject.starts_with(b"$SYS.") && subject != USER_INFO && !entries.any(names_it)
    }

    /// Returns the stream that stores `subject` if the user may write it there, and a pattern of
    /// such subjects.
    fn stream_with(&self, subject: &[u8]) -> Judged<Option<(String, String)>> {
        let mut all = self.grants.entries.iter();
        let has_any = all
            .any(|it| it.kind == AssetKind::Stream && it.right == Right::Write && is_whole(it))
            || written_pattern(self.grants, subject).is_some();
        let is_possible = has_any && is_ordinary(subject) && is_publishable(subject);
        let (true, Ok(text)) = (is_possible, std::str::from_utf8(subject)) else {
            return Ok(None);
        };
        let pattern_in = |stream: &InspectedStream| {
            let pattern = stream
                .subjects
                .iter()
                .find(|it| covers(it.as_bytes(), subject))?;
            let scope = self.scope(&stream.name, &[Right::Write]);
            let granted = if scope.is_whole {
                ">"
            } else {
                scope
                    .patterns
                    .iter()
                    .find(|it| covers(it.as_bytes(), subject))?
            };
            let both = intersection(pattern.as_bytes(), granted.as_bytes())?;
            Some((stream.name.clone(), String::from_utf8(both).ok()?))
        };
        let recent = (self.recent)
            .and_then(|(all, account, now)| all.streams(account, now).find_map(pattern_in));
        if recent.is_some() {
            return Ok(recent);
        }
        Ok(match self.ask(Topic::StreamOf(text.to_owned()))? {
            Some(Finding::Stream(stream)) => pattern_in(stream),
            _ => None,
        })
    }

    /// Whether the user may roll up `subject`. A rollup removes the messages of all subjects that
    /// its wildcards match.
    fn may_roll_up(&self, subject: &[u8]) -> bool {
        let denied = &self.permissions.written().publish.deny;
        let is_denied = |entry: &String| intersection(entry.as_bytes(), subject).is_some();
        Pattern::new(subject).is_none_or(Pattern::is_literal)
            || written_pattern(self.grants, subject).is_some() && !denied.iter().any(is_denied)
    }

    /// Checks the headers whose effect extends beyond their message's subject.
    pub(super) fn check_headers(&self, subject: &[u8], block: &[u8]) -> Judged<()> {
        for (name, value) in headers::iter(block).filter(|(_, value)| !value.is_empty()) {
            let text = || String::from_utf8_lossy(name);
            match name {
                b"Nats-Rollup" | b"Nats-Schedule-Rollup" if !value.eq_ignore_ascii_case(b"sub") => {
                    return Err(refuse(
                        "with grants, a rollup can replace its own subject only",
                    ));
                }
                b"Nats-Rollup" if !self.may_roll_up(subject) => {
                    return Err(refuse(
                        "with grants, a rollup with wildcards needs one grant for all that they match",
                    ));
                }
                b"Nats-Schedule-Source" => {
                    return Err(refuse("with grants, a schedule cannot have a source"));
                }
                b"Nats-Schedule-Target" | b"Nats-Scheduler" => {
                    self.check_outlet(Outlet::Stored, &text(), value)?
                }
                _ => {}
            }
        }
        Ok(())
    }
}
