//! Evaluates a user's grants (rights on specific streams and buckets): what they cover, and which
//! subjects they block (docs/decisions/0044). Requests are authorized in the `shards` crate, which
//! knows the JetStream API.
//!
//! Invariant: for a user with grants, no `publish` or `subscribe` entry gives access to a JetStream
//! subject or to all inboxes.

use trunkline_base::bytes::{count_dots, strip_stem};
use trunkline_base::subject::user_inbox::UserInbox;
use trunkline_base::subject::{covers, tokens};
use trunkline_configuration::model::{AssetGrant, AssetKind, Grants, Right, escape_token};

/// The first tokens of the subjects through which stored messages pass.
const JETSTREAM_ROOTS: [&[u8]; 8] = [
    b"$JS", b"$KV", b"$O", b"$OBJ", b"$JSC", b"$NRG", b"$MQTT", b"_STAN",
];
/// The first tokens of reply subjects in transit between accounts or clusters.
const REPLY_ROOTS: [&[u8]; 4] = [b"_R_", b"_GR_", b"$GR", b"$GNR"];
/// The prefix of every inbox's first token.
pub const INBOX_TOKEN: &[u8] = b"_INBOX";
/// Tools send this request before any other.
pub const USER_INFO: &[u8] = b"$SYS.REQ.USER.INFO";

/// The subset of a stream's messages to which a right applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    pub is_unrestricted: bool,
    /// The covered subjects, unless `is_unrestricted` is set.
    pub patterns: Vec<String>,
}

impl Scope {
    /// The union of the scopes that `grants` give for any of `rights` on `stream`.
    pub fn for_stream(grants: &Grants, stream: &str, rights: &[Right]) -> Scope {
        let mut scope = Scope::default();
        for grant in &grants.entries {
            if !rights.contains(&grant.right) || !grant.applies_to(stream) {
                continue;
            }

            scope.is_unrestricted |= is_unrestricted(grant);
            let is_reading = matches!(grant.right, Right::Read | Right::Consume);
            for pattern in &grant.patterns {
                let subject = match AssetKind::from_stream_name(stream) {
                    // A bucket that mirrors another stores its keys under the other bucket's name,
                    // so match any name.
                    (AssetKind::Bucket, _) if is_reading => format!("$KV.*.{pattern}"),
                    (AssetKind::Bucket, bucket) => format!("$KV.{bucket}.{pattern}"),
                    _ => pattern.clone(),
                };
                scope.patterns.push(subject);
            }
        }
        scope.patterns.dedup();
        scope
    }

    pub fn is_empty(&self) -> bool {
        !self.is_unrestricted && self.patterns.is_empty()
    }

    /// Whether the scope includes every message that matches `filter`.
    #[inline]
    pub fn covers(&self, filter: &[u8]) -> bool {
        self.is_unrestricted
            || self
                .patterns
                .iter()
                .any(|pattern| covers(pattern.as_bytes(), filter))
    }

    /// Whether the scope covers all filters of a consumer or source. No filter, or an empty one,
    /// means all messages.
    pub fn covers_all<'f>(&self, filters: impl IntoIterator<Item = &'f str>) -> bool {
        let mut filters = filters.into_iter().peekable();
        let is_covered = |filter: &str| !filter.is_empty() && self.covers(filter.as_bytes());
        self.is_unrestricted || filters.peek().is_some() && filters.all(is_covered)
    }
}

/// Whether a grant applies to all subjects of its stream or bucket.
pub fn is_unrestricted(grant: &AssetGrant) -> bool {
    grant.patterns.is_empty() || grant.patterns.iter().any(|pattern| pattern == ">")
}

fn first_token(subject: &[u8]) -> &[u8] {
    tokens(subject).next().unwrap_or_default()
}

fn is_wildcard(token: &[u8]) -> bool {
    token == b"*" || token == b">"
}

/// Whether a subject belongs to JetStream, so that only a grant can allow it.
#[inline]
pub fn is_jetstream_subject(subject: &[u8]) -> bool {
    matches!(subject.first(), Some(b'$' | b'_')) && JETSTREAM_ROOTS.contains(&first_token(subject))
}

/// Whether a pattern matches only application subjects: no inboxes, and no subjects reserved by the
/// server.
pub fn is_application_pattern(pattern: &[u8]) -> bool {
    let first = first_token(pattern);
    let is_special =
        is_jetstream_subject(first) || REPLY_ROOTS.contains(&first) || first == b"$SYS";
    !is_special && !is_wildcard(first) && !first.starts_with(INBOX_TOKEN)
}

/// The prefix of the user's private inboxes, to which no other user with grants can subscribe.
pub fn private_inbox(grants: &Grants) -> String {
    format!("_INBOX_{}.", escape_token(&grants.user))
}

/// The server-side mapping for the inboxes that the user's clients call `_INBOX.…`.
pub fn user_inbox(grants: &Grants) -> UserInbox {
    UserInbox::new(&escape_token(&grants.user))
}

/// What a user's grants decide about a subscription.
pub(super) struct GrantVerdict {
    pub(super) is_allowed: bool,
    /// The rule that decides, as a sentence for `explanation`.
    pub(super) reason: &'static str,
}

/// Whether the user may subscribe, and why. Returns `None` if `subscribe.allow` decides.
pub(super) fn authorize_subscription(
    grants: &Grants,
    subscribe_allow: &[String],
    pattern: &[u8],
) -> Option<GrantVerdict> {
    let verdict = |is_allowed, reason| Some(GrantVerdict { is_allowed, reason });
    let first = first_token(pattern);
    if is_wildcard(first) {
        let reason = "with grants, a subscription cannot begin with a wildcard: it would get the \
                      replies to others";
        return verdict(false, reason);
    }

    // Inboxes: the user's own, and those with a custom prefix that `subscribe.allow` lists.
    let parts: Vec<&[u8]> = tokens(pattern).take(6).collect();
    if let [INBOX_TOKEN, name, ..] = parts[..]
        && !is_wildcard(name)
    {
        let reason = "grants include inboxes, which get only the replies to this user";
        return verdict(true, reason);
    }
    if pattern.starts_with(private_inbox(grants).as_bytes()) {
        return verdict(true, "grants include the inboxes with the user's name");
    }
    if first.starts_with(INBOX_TOKEN) {
        let mut listed = subscribe_allow.iter().map(String::as_bytes);
        if first != INBOX_TOKEN
            && listed.any(|entry| first_token(entry) == first && covers(entry, pattern))
        {
            return None;
        }
        return verdict(false, "with grants, the inboxes of others are closed");
    }

    // JetStream: only the advisories of a stream that the user manages.
    if let [b"$JS", b"EVENT", _, b"STREAM" | b"CONSUMER", _, stream] = parts[..]
        && !is_wildcard(stream)
    {
        let scope = Scope::for_stream(grants, &String::from_utf8_lossy(stream), &[Right::Manage]);
        let reason = "the advisories of a stream need a grant to manage it";
        return verdict(scope.is_unrestricted, reason);
    }
    if is_jetstream_subject(first) || REPLY_ROOTS.contains(&first) {
        let reason =
            "with grants, no subscription gets the subjects of JetStream or the replies to others";
        return verdict(false, reason);
    }
    None
}

/// The stream that a key-value or object store put subject writes to.
pub fn put_target_stream(subject: &[u8]) -> Option<String> {
    let mut parts = tokens(subject);
    let prefix = match parts.next()? {
        b"$KV" => "KV_",
        b"$O" => "OBJ_",
        _ => return None,
    };
    let name = std::str::from_utf8(parts.next()?).ok()?;
    parts.next().map(|_| format!("{prefix}{name}"))
}

/// Finds a pattern in a write grant that matches `subject`. For a plain stream, a match is not
/// sufficient to allow the publish, because only JetStream knows which stream captures the subject.
pub fn find_write_pattern(grants: &Grants, subject: &[u8]) -> Option<String> {
    let matches_subject = |pattern: &String| covers(pattern.as_bytes(), subject);
    if let Some(stream) = put_target_stream(subject) {
        let mut scope = Scope::for_stream(grants, &stream, &[Right::Write]);
        if scope.is_unrestricted {
            let [kind, name] = [0, 1].map(|at| tokens(subject).nth(at).unwrap_or_default());
            let full_pattern = [kind, name, b">"].join(&b'.');
            scope.patterns = vec![String::from_utf8_lossy(&full_pattern).into_owned()];
        }
        return scope.patterns.into_iter().find(matches_subject);
    }

    if !is_application_pattern(subject) {
        return None;
    }
    grants
        .entries
        .iter()
        .filter(|grant| grant.kind == AssetKind::Stream && grant.right == Right::Write)
        .filter(|grant| !is_unrestricted(grant))
        .flat_map(|grant| &grant.patterns)
        .find(|pattern| matches_subject(pattern))
        .cloned()
}

/// The common prefix of a consumer's ack subjects, through the dot after its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckPrefix {
    text: Box<[u8]>,
    /// The number of dots after the prefix. The two ack subject formats differ only in token count,
    /// so it must match.
    suffix_dots: usize,
}

impl AckPrefix {
    /// Parses an ack subject into its prefix, stream name and consumer name.
    pub fn parse(subject: &[u8]) -> Option<(AckPrefix, &str, &str)> {
        let rest = subject.strip_prefix(b"$JS.ACK.")?;
        let dots = count_dots(rest);
        // The old format has 7 tokens after `$JS.ACK.`. The new one has at least 9, of which the
        // first two are the domain and the account hash.
        let prefix_tokens = match dots {
            6 => 0,
            8.. => 2,
            _ => return None,
        };

        let mut parts = rest
            .splitn(prefix_tokens + 3, |byte| *byte == b'.')
            .skip(prefix_tokens);
        let mut name = || std::str::from_utf8(parts.next()?).ok();
        let stream = name()?;
        let consumer = name()?;
        let suffix_len = parts.next()?.len();

        let prefix = AckPrefix {
            text: subject[..subject.len() - suffix_len].into(),
            suffix_dots: dots - prefix_tokens - 2,
        };
        Some((prefix, stream, consumer))
    }

    /// Whether a subject is an ack for the same consumer. *Hot path.*
    #[inline(always)]
    pub fn matches(&self, subject: &[u8]) -> bool {
        matches!(strip_stem(&self.text, subject), Some(rest) if count_dots(rest) == self.suffix_dots)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grants(tags: &[&str]) -> Grants {
        let tags: Vec<_> = tags
            .iter()
            .map(|it| format!("trunkline.grant:{it}"))
            .collect();
        let grants = Grants::from_tags(&tags).expect("valid").expect("grants");
        let user = "ann".to_owned();
        Grants { user, ..grants }
    }

    #[test]
    fn no_list_opens_the_inboxes_of_others_or_jetstream() {
        let grants = grants(&["stream:S:manage"]);
        let allowed = [">", "_INBOX.>", "_INBOX_app.>"].map(str::to_owned);
        for (pattern, verdict) in [
            ("_INBOX.x.*", Some(true)),
            ("_INBOX_ann.>", Some(true)),
            ("$JS.EVENT.*.CONSUMER.*.S.>", Some(true)),
            ("_INBOX_app.>", None),
            ("orders.>", None),
            (">", Some(false)),
            ("*.x.*", Some(false)),
            ("_INBOX.>", Some(false)),
            ("_INBOX.*.1", Some(false)),
            ("_INBOX_bob.>", Some(false)),
            ("_R_.>", Some(false)),
            ("$KV.b.>", Some(false)),
            ("$JS.EVENT.>", Some(false)),
            ("$JS.EVENT.*.CONSUMER.*.T.>", Some(false)),
            ("$JS.EVENT.*.CONSUMER.*.*", Some(false)),
        ] {
            let found = authorize_subscription(&grants, &allowed, pattern.as_bytes());
            assert_eq!(found.map(|found| found.is_allowed), verdict, "{pattern}");
        }
    }

    #[test]
    fn a_stem_takes_no_ack_that_names_another_consumer() {
        let (prefix, stream, consumer) =
            AckPrefix::parse(b"$JS.ACK.S.c.1.2.3.4.5").expect("an ack");
        assert_eq!((stream, consumer), ("S", "c"));
        assert!(prefix.matches(b"$JS.ACK.S.c.9.9.9.9.9"));
        assert!(
            !prefix.matches(b"$JS.ACK.S.c.T.d.1.2.3.4.5")
                && !prefix.matches(b"$JS.ACK.S.cc.1.2.3.4.5")
        );
        let (prefix, stream, consumer) =
            AckPrefix::parse(b"$JS.ACK.T.d.S.7.1.2.3.4.5").expect("an ack");
        assert_eq!((stream, consumer), ("S", "7"));
        assert!(!prefix.matches(b"$JS.ACK.T.d.S.7.1.2.3"));
    }
}
