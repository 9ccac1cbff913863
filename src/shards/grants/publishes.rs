//! Authorizes publishes by users with grants: their subjects, and the headers that a stream acts
//! on. *Control path*, except for [`is_plain_envelope`].

use super::{AuthResult, Authorizer, DestinationKind, GrantDecision, Pass, reject};
use trunkline_base::subject::{INBOX_PREFIX, Pattern, covers, intersection, is_publishable};
use trunkline_configuration::model::{AssetKind, Right};
use trunkline_protocols::protocol::headers;
use trunkline_routing::auth::grants::{
    USER_INFO, find_write_pattern, is_application_pattern, is_jetstream_subject, is_unrestricted,
    put_target_stream,
};
use trunkline_routing::auth::{GrantLookupResult, InspectedStream, LookupTarget};

/// Maximum number of `publish.allow` entries that are searched for a pattern to cache as a pass (an
/// entry that lets later publishes skip this check).
const MAX_ENTRIES_SEARCHED: usize = 64;

/// Whether the reply subject and headers are harmless with any subject, and so need no check.
/// `private_inbox` is the user's inbox prefix.
#[inline(always)]
pub fn is_plain_envelope(reply: &[u8], headers: &[u8], private_inbox: &[u8]) -> bool {
    (reply.is_empty() || reply.starts_with(INBOX_PREFIX) || reply.starts_with(private_inbox))
        && (headers.is_empty() || !has_rollup_or_schedule(headers))
}

/// Whether the headers instruct a stream to change other messages (rollups and schedules).
#[inline(never)]
pub fn has_rollup_or_schedule(headers: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', headers).any(|newline| {
        let name = headers[newline + 1..]
            .strip_prefix(b"Nats-")
            .unwrap_or_default();
        name.starts_with(b"Rollup") || name.starts_with(b"Schedule")
    })
}

impl Authorizer<'_> {
    /// Authorizes a message that is not a JetStream request.
    pub(super) fn authorize_publish(&self, subject: &[u8]) -> AuthResult {
        let pass = |pattern: &str, lookup_target| {
            let pattern = pattern.as_bytes();
            let may_cache_pattern = is_jetstream_subject(pattern)
                || is_application_pattern(pattern) && !self.may_be_imported(pattern);
            let pass = if may_cache_pattern {
                Pass::from_pattern(pattern)
            } else {
                Pass::Literal(subject.into())
            };
            Ok(GrantDecision::RouteAndCache(pass, lookup_target))
        };

        if subject.starts_with(b"_STAN.") {
            return Err(reject("NATS Streaming is closed to users with grants"));
        }
        if self.is_forbidden_sys_request(subject) {
            return Err(reject(
                "with grants, a request to $SYS needs an entry of publish.allow that begins with $SYS",
            ));
        }

        if self.permissions.may_publish(subject) {
            let entries = self.permissions.definition().publish.allow.iter().flatten();
            let covers_subject = |entry: &&String| {
                is_application_pattern(entry.as_bytes()) && covers(entry.as_bytes(), subject)
            };
            return match entries.take(MAX_ENTRIES_SEARCHED).find(covers_subject) {
                Some(entry) => pass(entry, None),
                None => Ok(GrantDecision::cache_literal(subject, None)),
            };
        }

        if let Some(stream) = put_target_stream(subject) {
            let pattern = find_write_pattern(self.grants, subject)
                .ok_or_else(|| self.missing_grant(&[Right::Write], &stream))?;
            return pass(&pattern, None);
        }

        match self.find_writable_stream(subject)? {
            Some((stream, pattern)) => pass(&pattern, Some(LookupTarget::Stream(stream))),
            None => Err(reject(format_args!(
                "user {:?} may not publish to {:?}: there is no grant to write to it, and no entry \
                 of publish.allow matches it",
                self.grants.user,
                String::from_utf8_lossy(subject)
            ))),
        }
    }

    /// Whether this is a `$SYS` request that no explicit `$SYS` entry allows. Connection lists
    /// reveal inboxes, so a bare wildcard does not grant access to `$SYS`.
    fn is_forbidden_sys_request(&self, subject: &[u8]) -> bool {
        let is_explicit_match =
            |entry: &String| entry.starts_with("$SYS.") && covers(entry.as_bytes(), subject);
        let mut entries = self.permissions.definition().publish.allow.iter().flatten();
        subject.starts_with(b"$SYS.") && subject != USER_INFO && !entries.any(is_explicit_match)
    }

    /// Returns the stream that stores `subject` if the user may write it there, and a pattern of
    /// such subjects.
    fn find_writable_stream(&self, subject: &[u8]) -> AuthResult<Option<(String, String)>> {
        let mut entries = self.grants.entries.iter();
        let has_write_grant = entries.any(|grant| {
            grant.kind == AssetKind::Stream && grant.right == Right::Write && is_unrestricted(grant)
        }) || find_write_pattern(self.grants, subject).is_some();
        let may_be_writable =
            has_write_grant && is_application_pattern(subject) && is_publishable(subject);
        if !may_be_writable {
            return Ok(None);
        }
        let Ok(text) = std::str::from_utf8(subject) else {
            return Ok(None);
        };

        if let Some((cache, account, now)) = self.cache {
            for stream in cache.streams(account, now) {
                if let Some(pattern) = self.writable_pattern(stream, subject) {
                    return Ok(Some((stream.name.clone(), pattern)));
                }
            }
        }

        let target = LookupTarget::StreamForSubject(text.to_owned());
        let Some(GrantLookupResult::Stream(stream)) = self.lookup(target)? else {
            return Ok(None);
        };
        let pattern = self.writable_pattern(stream, subject);
        Ok(pattern.map(|pattern| (stream.name.clone(), pattern)))
    }

    /// A pattern that covers `subject`, and whose subjects `stream` stores and the user may write.
    fn writable_pattern(&self, stream: &InspectedStream, subject: &[u8]) -> Option<String> {
        let covers_subject = |pattern: &&String| covers(pattern.as_bytes(), subject);
        let stored = stream.subjects.iter().find(covers_subject)?;
        let scope = self.scope(&stream.name, &[Right::Write]);
        let granted = if scope.is_unrestricted {
            ">"
        } else {
            scope.patterns.iter().find(covers_subject)?
        };
        String::from_utf8(intersection(stored.as_bytes(), granted.as_bytes())?).ok()
    }

    /// Whether the user may roll up `subject`. A rollup removes the messages of all subjects that
    /// its wildcards match.
    fn may_roll_up(&self, subject: &[u8]) -> bool {
        Pattern::new(subject).is_none_or(Pattern::is_literal)
            || find_write_pattern(self.grants, subject).is_some()
                && !self.permissions.denies_any_publish(subject)
    }

    /// Checks the headers whose effect extends beyond their message's subject.
    pub(super) fn check_headers(&self, subject: &[u8], block: &[u8]) -> AuthResult<()> {
        for (name, value) in headers::iter(block).filter(|(_, value)| !value.is_empty()) {
            match name {
                b"Nats-Rollup" | b"Nats-Schedule-Rollup" if !value.eq_ignore_ascii_case(b"sub") => {
                    return Err(reject(
                        "with grants, a rollup can replace its own subject only",
                    ));
                }
                b"Nats-Rollup" if !self.may_roll_up(subject) => {
                    return Err(reject(
                        "with grants, a rollup with wildcards needs one grant for all that they match",
                    ));
                }
                b"Nats-Schedule-Source" => {
                    return Err(reject("with grants, a schedule cannot have a source"));
                }
                b"Nats-Schedule-Target" | b"Nats-Scheduler" => {
                    let setting = String::from_utf8_lossy(name);
                    self.check_destination(DestinationKind::Stored, &setting, value)?
                }
                _ => {}
            }
        }
        Ok(())
    }
}
