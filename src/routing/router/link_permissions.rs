//! Which subjects may pass a link (a connection to another server), in each direction. *Imports*
//! come from the other server, and *exports* go to it. *Hot path* of links.

use super::relay::LOOP_PREFIX;
use crate::auth::Permissions;
use crate::links::SizeLimit;
use std::sync::Arc;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::{
    INBOX_PREFIX, Pattern, covers, intersection, is_for_replication, is_imported_reply, relayed,
};
use trunkline_configuration::model::SubjectRules;
use trunkline_protocols::protocol::route::delivery::is_ack;

/// The prefix of JetStream requests without a domain.
const API_PREFIX: &[u8] = b"$JS.API.";
/// Prefixes that do not cross a leaf node link. Each side has its own JetStream, and reaches the
/// other only by its domain.
const JETSTREAM_PREFIXES: [&[u8]; 4] = [API_PREFIX, b"$KV.", b"$OBJ.", b"$MQTT.TL.keeper"];
const JETSTREAM_CLUSTER_PREFIXES: [&[u8]; 2] = [b"$JSC.", b"$NRG."];
/// The prefix on which mirrors and sources receive responses from the streams that they copy, in
/// both Trunkline and nats-server.
const MIRROR_REPLY_PREFIX: &[u8] = b"$JSC.R.";

/// A link's configured policy.
#[derive(Clone, Debug)]
pub struct LinkPolicy {
    /// Publish permissions govern imports, and subscribe permissions govern exports.
    pub permissions: Option<Arc<Permissions>>,
    /// The system account, if the server replicates streams.
    pub replication_account: Option<AccountId>,
    /// Maximum pending bytes of messages. Other protocol lines may use as much again.
    pub pending_max: usize,
    /// Set for a leaf node.
    pub leaf: Option<LeafPolicy>,
}

/// The rules for a leaf node link, in addition to its permissions.
#[derive(Clone, Debug)]
pub struct LeafPolicy {
    /// The permissions of the link's user, without the remote's deny lists. Unlike those lists,
    /// they also apply to stored messages.
    pub user_permissions: Option<Arc<Permissions>>,
    /// Whether the account uses the JetStream of the other side. An empty `default_js_domain`
    /// enables this.
    pub shares_jetstream: bool,
    pub system_api: SystemApi,
    /// With [`SystemApi::Sends`], the accounts that have a remote. The hub may know them by other
    /// names.
    pub bound_accounts: Box<[String]>,
    /// `$JS.<domain>.API.`, if this server serves a domain. Otherwise empty.
    pub local_api_prefix: Box<[u8]>,
    /// Whether this server dialled the link, in which case the permissions are those that the other
    /// server granted it.
    pub is_dialled: bool,
    /// The other server's message size limit.
    pub size_limit: SizeLimit,
}

/// The direction in which JetStream requests cross a system account link. Such requests carry their
/// own account name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemApi {
    /// Requests do not cross, or the link belongs to another account.
    Closed,
    /// This server has no JetStream, and sends requests to its hub.
    Sends,
    /// This server is the hub, and serves the requests.
    Serves,
}

/// Whether a subject is a server-generated reply subject, which permissions cannot name in advance.
fn is_response(subject: &[u8]) -> bool {
    is_imported_reply(subject) || is_ack(subject)
}

/// Whether `rules` allow at least some subjects of a pattern.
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
    /// Whether `subject` is a JetStream request that crosses this system account link in the
    /// direction `direction`.
    #[inline]
    pub fn carries(&self, direction: SystemApi, subject: &[u8]) -> bool {
        self.system_api == direction && subject.starts_with(API_PREFIX)
    }

    /// Whether a subject, or all that a pattern matches, must stay on the other side.
    #[inline]
    pub fn blocks_import(&self, subject: &[u8]) -> bool {
        self.is_local_jetstream_subject(subject) && !self.carries(SystemApi::Serves, subject)
    }

    #[inline]
    fn is_local_jetstream_subject(&self, subject: &[u8]) -> bool {
        let has_prefix =
            |prefixes: &[&[u8]]| prefixes.iter().any(|prefix| subject.starts_with(prefix));
        subject.starts_with(b"$")
            && (!self.shares_jetstream && has_prefix(&JETSTREAM_PREFIXES)
                || has_prefix(&JETSTREAM_CLUSTER_PREFIXES)
                    && !subject.starts_with(MIRROR_REPLY_PREFIX))
    }

    #[inline]
    fn blocks_export(&self, subject: &[u8]) -> bool {
        self.is_local_jetstream_subject(subject) && !self.carries(SystemApi::Sends, subject)
            || !self.local_api_prefix.is_empty() && subject.starts_with(&self.local_api_prefix)
    }
}

impl LinkPolicy {
    /// Whether all subjects pass in both directions.
    #[inline]
    pub(super) fn is_unrestricted(&self) -> bool {
        self.permissions.is_none() && self.leaf.is_none()
    }

    /// Whether the other server may send the messages of a subject, or of a whole pattern.
    #[inline]
    pub fn imports(&self, account: AccountId, pattern: &[u8]) -> bool {
        let permissions = self.permissions.as_ref();
        let leaf = self.leaf.as_ref();
        !leaf.is_some_and(|leaf| leaf.blocks_import(pattern))
            && (permissions.is_none_or(|permissions| permissions.may_publish(pattern))
                || leaf.is_some() && is_response(pattern)
                || self.is_replication(account, pattern))
    }

    /// Whether a pattern is announced to a leaf node or gateway. It is if the other server may send
    /// any subject that the pattern matches.
    pub(super) fn should_announce(&self, account: AccountId, pattern: &[u8]) -> bool {
        if pattern.starts_with(LOOP_PREFIX) {
            return true;
        }
        let leaf = self.leaf.as_ref();
        let Some(granted) = &self.permissions else {
            return self.imports(account, pattern);
        };
        if leaf.is_some_and(|leaf| leaf.blocks_import(pattern)) {
            return false;
        }

        // A nats-server hub closes the link on a literal subject that it has not allowed, even a
        // reply subject.
        let would_hub_reject = leaf.is_some_and(|leaf| leaf.is_dialled)
            && is_response(pattern)
            && Pattern::new(pattern).is_some_and(Pattern::is_literal)
            && !granted.may_publish(pattern);

        self.imports(account, pattern) && !would_hub_reject
            || allows_part(&granted.definition().publish, pattern)
            || granted.responses().is_some() && pattern.starts_with(INBOX_PREFIX)
    }

    /// The subjects that other servers may get. `None` for all.
    pub fn export_rules(&self) -> Option<&SubjectRules> {
        Some(&self.permissions.as_ref()?.definition().subscribe)
    }

    /// Whether the other server may get the messages of a pattern or a subject.
    #[inline]
    pub fn exports(&self, account: AccountId, pattern: &[u8], queue: &[u8]) -> bool {
        let permissions = self.permissions.as_ref();
        let leaf = self.leaf.as_ref();
        !leaf.is_some_and(|leaf| leaf.blocks_export(pattern))
            && (permissions.is_none_or(|permissions| permissions.may_subscribe(pattern, queue))
                || leaf.is_some_and(|leaf| leaf.is_dialled) && is_response(pattern)
                || self.is_replication(account, pattern))
    }

    /// Whether a leaf node's subscription is accepted. Each message is checked again.
    pub fn admits_subscription(
        &self,
        account: AccountId,
        pattern: Pattern<'_>,
        queue: &[u8],
    ) -> bool {
        let text = pattern.as_bytes();
        if self.exports(account, text, queue) || text.starts_with(LOOP_PREFIX) {
            return true;
        }

        // A wildcard is accepted if some of its subjects may pass.
        let leaf = self.leaf.as_ref();
        !pattern.is_literal()
            && !leaf.is_some_and(|leaf| leaf.blocks_export(text))
            && self
                .export_rules()
                .is_none_or(|rules| allows_part(rules, text))
    }

    /// Whether a pattern is for replication, which route permissions do not restrict. That includes
    /// the responses to the API requests that were forwarded in the system account.
    fn is_replication(&self, account: AccountId, pattern: &[u8]) -> bool {
        let Some(system) = self.replication_account else {
            return false;
        };
        system == account && is_for_replication(pattern)
            || self.leaf.is_none() && relayed::frontend_prefix(pattern).is_some()
    }
}
