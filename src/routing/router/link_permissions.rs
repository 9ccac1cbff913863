//! Which subjects may pass a link, in each direction. *Hot path* of links.

use super::relay::LOOP_PREFIX;
use crate::auth::Permissions;
use crate::links::SizeLimit;
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{
    INBOX_PREFIX, Pattern, covers, intersection, is_for_replication, is_imported_reply,
};
use trunkline_configuration::model::SubjectRules;
use trunkline_protocols::protocol::route::delivery::is_ack;

/// Begins the subjects of requests to JetStream that name no domain.
const API: &[u8] = b"$JS.API.";
/// Each side of a leaf node's link has a JetStream of its own, and reaches the other one by its
/// domain only.
const OF_JETSTREAM: [&[u8]; 4] = [API, b"$KV.", b"$OBJ.", b"$MQTT.TL.keeper"];
const OF_JETSTREAM_SERVERS: [&[u8]; 2] = [b"$JSC.", b"$NRG."];
/// Mirrors and sources of both brands await the answers of their origins here.
const REPLIES_FOR_MIRRORS: &[u8] = b"$JSC.R.";

/// What the configuration says about a link.
#[derive(Clone, Debug)]
pub struct LinkTerms {
    /// What may be published is imported, and what may be subscribed to is exported.
    pub permissions: Option<Arc<Permissions>>,
    /// The system account, if the server replicates streams.
    pub replicates_in: Option<AccountId>,
    /// Bytes of messages that may wait. Other lines may take as many again.
    pub pending_max: usize,
    /// For a leaf node.
    pub border: Option<LeafPolicy>,
}

/// What holds for a leaf node beside its permissions.
#[derive(Clone, Debug)]
pub struct LeafPolicy {
    /// An empty `default_js_domain` lets the account use the JetStream of the other side.
    pub shares_jetstream: bool,
    pub system_api: SystemApi,
    /// With [`SystemApi::Asks`], the accounts with a remote. The hub may give them other names.
    pub bound_accounts: Box<[String]>,
    /// `$JS.<domain>.API.`, if this server answers for a domain. Otherwise empty.
    pub own_api: Box<[u8]>,
    /// The permissions are those that the other server has given to this one.
    pub is_dialled: bool,
    /// What the other server takes.
    pub size_limit: SizeLimit,
}

/// Which way requests to JetStream pass a link of the system account. They name their own accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemApi {
    /// They do not pass, or the link is of another account.
    Closed,
    /// This server has no JetStream, and sends them to its hub.
    Asks,
    /// This server is the hub, and answers them.
    Answers,
}

/// The server has chosen such a subject, so no permission can name it.
fn is_response(subject: &[u8]) -> bool {
    is_imported_reply(subject) || is_ack(subject)
}

/// Whether rules allow some subject of a pattern.
fn allows_part(rules: &SubjectRules, pattern: &[u8]) -> bool {
    let overlaps = |entry: &String| {
        let subject = entry.split_ascii_whitespace().next().unwrap_or_default();
        intersection(subject.as_bytes(), pattern).is_some()
    };
    let is_denied = |entry: &String| !entry.contains(' ') && covers(entry.as_bytes(), pattern);
    let allow = rules.allow.as_ref();
    allow.is_none_or(|allow| allow.iter().any(overlaps)) && !rules.deny.iter().any(is_denied)
}

impl LeafPolicy {
    /// Whether a subject is that of a request which passes through the system account in this way.
    #[inline]
    pub fn carries(&self, way: SystemApi, subject: &[u8]) -> bool {
        self.system_api == way && subject.starts_with(API)
    }

    /// Whether a subject, or all that a pattern matches, must stay on the other side.
    #[inline]
    pub fn withholds(&self, subject: &[u8]) -> bool {
        self.separates(subject) && !self.carries(SystemApi::Answers, subject)
    }

    #[inline]
    fn separates(&self, subject: &[u8]) -> bool {
        let is_among = |all: &[&[u8]]| all.iter().any(|prefix| subject.starts_with(prefix));
        subject.starts_with(b"$")
            && (!self.shares_jetstream && is_among(&OF_JETSTREAM)
                || is_among(&OF_JETSTREAM_SERVERS) && !subject.starts_with(REPLIES_FOR_MIRRORS))
    }

    #[inline]
    fn keeps(&self, subject: &[u8]) -> bool {
        self.separates(subject) && !self.carries(SystemApi::Asks, subject)
            || !self.own_api.is_empty() && subject.starts_with(&self.own_api)
    }
}

impl LinkTerms {
    /// Whether the other server may send the messages of a subject, or of a whole pattern.
    #[inline]
    pub fn imports(&self, account: AccountId, pattern: &[u8]) -> bool {
        let permissions = self.permissions.as_ref();
        let border = self.border.as_ref();
        !border.is_some_and(|border| border.withholds(pattern))
            && (permissions.is_none_or(|permissions| permissions.may_publish(pattern))
                || border.is_some() && is_response(pattern)
                || self.is_replication(account, pattern))
    }

    /// Whether a leaf node or a gateway is told of a pattern: if it may send a part of it.
    pub(super) fn asks_for(&self, account: AccountId, pattern: &[u8]) -> bool {
        let may_respond = |own: &Permissions| own.responses().is_some();
        let is_withheld = self.border.as_ref().is_some_and(|it| it.withholds(pattern));
        let permissions = self.permissions.as_deref().filter(|_| !is_withheld);
        // A hub of nats-server closes the link for a literal subject that it has not allowed, even
        // for that of a response.
        let is_refused = self.border.as_ref().is_some_and(|it| it.is_dialled)
            && is_response(pattern)
            && Pattern::new(pattern).is_some_and(Pattern::is_literal)
            && permissions.is_some_and(|own| !own.may_publish(pattern));
        self.imports(account, pattern) && !is_refused
            || pattern.starts_with(LOOP_PREFIX)
            || permissions.is_some_and(|own| allows_part(&own.written().publish, pattern))
            || permissions.is_some_and(may_respond) && pattern.starts_with(INBOX_PREFIX)
    }

    /// The subjects that other servers may get. `None` for all.
    pub fn export(&self) -> Option<&SubjectRules> {
        Some(&self.permissions.as_ref()?.written().subscribe)
    }

    /// Whether the other server may get the messages of a pattern or a subject.
    #[inline]
    pub fn exports(&self, account: AccountId, pattern: &[u8], queue: &[u8]) -> bool {
        let permissions = self.permissions.as_ref();
        let border = self.border.as_ref();
        !border.is_some_and(|border| border.keeps(pattern))
            && (permissions.is_none_or(|permissions| permissions.may_subscribe(pattern, queue))
                || border.is_some_and(|border| border.is_dialled) && is_response(pattern)
                || self.is_replication(account, pattern))
    }

    /// Whether a subscription of a leaf node counts. Each message is judged again.
    pub fn admits(&self, account: AccountId, pattern: Pattern<'_>, queue: &[u8]) -> bool {
        let text = pattern.as_bytes();
        let is_kept = self
            .border
            .as_ref()
            .is_some_and(|border| border.keeps(text));
        self.exports(account, text, queue)
            || text.starts_with(LOOP_PREFIX)
            || !pattern.is_literal()
                && !is_kept
                && self.export().is_none_or(|rules| allows_part(rules, text))
    }

    /// The permissions of routes do not apply to the subjects of replication.
    fn is_replication(&self, account: AccountId, pattern: &[u8]) -> bool {
        self.replicates_in == Some(account) && is_for_replication(pattern)
    }
}
