//! Publishes of users with grants: their subjects, their reply subjects, and the headers that a
//! stream obeys. *Control path*, but for [`is_plain_envelope`].

use super::{Judge, Judged, Pass, Ruling, Stop, refuse};
use trunkline_base::subject::{INBOX_PREFIX, covers, intersection, is_publishable};
use trunkline_configuration::model::{AssetKind, Right};
use trunkline_protocols::protocol::headers;
use trunkline_routing::auth::grants::{
    INBOX, USER_INFO, is_of_jetstream, is_ordinary, is_whole, stream_of_put, written_pattern,
};
use trunkline_routing::auth::{Finding, StreamFacts, Topic};

/// The entries of `publish.allow` among which the pattern for a pass is looked for.
const ENTRIES_SEARCHED: usize = 64;

/// Whether a reply subject and headers are the usual ones, which any subject may have.
/// `private_inbox` is that of the user.
#[inline(always)]
pub fn is_plain_envelope(reply: &[u8], headers: &[u8], private_inbox: &[u8]) -> bool {
    (reply.is_empty() || reply.starts_with(INBOX_PREFIX) || reply.starts_with(private_inbox))
        && (headers.is_empty() || !has_order(headers))
}

/// Whether headers tell a stream to change other messages.
#[inline(never)]
fn has_order(headers: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', headers).any(|feed| {
        let name = headers[feed + 1..]
            .strip_prefix(b"Nats-")
            .unwrap_or_default();
        name.starts_with(b"Rollup") || name.starts_with(b"Schedule")
    })
}

impl Judge<'_> {
    /// A message to a subject that is no request to JetStream.
    pub(super) fn publish(&self, subject: &[u8]) -> Judged {
        let pass = |pattern: &str, topic| {
            let pattern = pattern.as_bytes();
            let is_safe =
                is_of_jetstream(pattern) || is_ordinary(pattern) && !self.may_be_imported(pattern);
            let pass = match is_safe {
                true => Pass::of_pattern(pattern),
                false => Pass::Exactly(subject.into()),
            };
            Ok(Ruling::Pass(pass, topic))
        };
        if !is_of_jetstream(subject) && self.is_imported_jetstream(subject) {
            return Err(refuse(
                "the subject leads to the JetStream of another account",
            ));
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
                None => Ok(Ruling::Pass(Pass::Exactly(subject.into()), None)),
            };
        }
        if let Some(pattern) = written_pattern(self.grants, subject) {
            return pass(&pattern, None);
        }
        if let Some(stream) = stream_of_put(subject) {
            return Err(self.lacks(&[Right::Write], &stream));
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

    /// The lists of an account's connections have their inboxes, so no wildcard opens `$SYS`.
    fn shows_inboxes(&self, subject: &[u8]) -> bool {
        let names_it =
            |entry: &String| entry.starts_with("$SYS.") && covers(entry.as_bytes(), subject);
        let mut entries = self.permissions.written().publish.allow.iter().flatten();
        subject.starts_with(b"$SYS.") && subject != USER_INFO && !entries.any(names_it)
    }

    /// The stream that stores a subject, with its pattern, if the user may write to all of it.
    fn stream_with(&self, subject: &[u8]) -> Judged<Option<(String, String)>> {
        let mut all = self.grants.entries.iter();
        let has_any =
            all.any(|it| it.kind == AssetKind::Stream && it.right == Right::Write && is_whole(it));
        let is_possible = has_any && is_ordinary(subject) && is_publishable(subject);
        let (true, Ok(text)) = (is_possible, std::str::from_utf8(subject)) else {
            return Ok(None);
        };
        let pattern_in = |stream: &StreamFacts| {
            let pattern = stream
                .subjects
                .iter()
                .find(|it| covers(it.as_bytes(), subject))?;
            let may_write = self.scope(&stream.name, &[Right::Write]).is_whole;
            may_write.then(|| (stream.name.clone(), pattern.clone()))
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

    /// The server answers on a reply subject, so a stream there would store what the user chooses.
    pub(super) fn check_reply(&self, reply: &[u8]) -> Judged<()> {
        match reply.is_empty() || reply.starts_with(INBOX_PREFIX) {
            true => Ok(()),
            false => self.check_destination("reply subject", reply),
        }
    }

    /// The same for any subject to which the server sends something for this user.
    pub(super) fn check_destination(&self, what: &str, subject: &[u8]) -> Judged<()> {
        let is_own_inbox =
            subject.starts_with(INBOX) && self.permissions.may_subscribe(subject, b"");
        let is_listed = || {
            self.permissions.may_publish(subject)
                && !self.is_imported_jetstream(subject)
                && !self.shows_inboxes(subject)
        };
        match is_own_inbox || is_listed() {
            true => Ok(()),
            false => Err(refuse(format_args!(
                "the {what} {:?} is no inbox of user {:?}, and publish.allow does not have it",
                String::from_utf8_lossy(subject),
                self.grants.user
            ))),
        }
    }

    /// A subject on which the server stores a message for this user.
    pub(super) fn check_target(&self, what: &str, subject: &[u8]) -> Judged<()> {
        let forbidden = || {
            let subject = String::from_utf8_lossy(subject);
            refuse(format_args!(
                "{what} is {subject:?}, where the user may not publish"
            ))
        };
        match self.publish(subject) {
            _ if self.permissions.denies_publish(subject) => Err(forbidden()),
            Err(Stop::Refuse(error)) if error.code == 403 => Err(forbidden()),
            judged => judged.map(drop),
        }
    }

    /// Some headers reach beyond the subject of their message.
    pub(super) fn check_headers(&self, block: &[u8]) -> Judged<()> {
        for (name, value) in headers::iter(block).filter(|(_, value)| !value.is_empty()) {
            let text = || String::from_utf8_lossy(name);
            match name {
                b"Nats-Rollup" | b"Nats-Schedule-Rollup" if !value.eq_ignore_ascii_case(b"sub") => {
                    return Err(refuse(
                        "with grants, a rollup can replace its own subject only",
                    ));
                }
                b"Nats-Schedule-Source" => {
                    return Err(refuse("with grants, a schedule cannot have a source"));
                }
                b"Nats-Schedule-Target" | b"Nats-Scheduler" => self.check_target(&text(), value)?,
                _ => {}
            }
        }
        Ok(())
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
