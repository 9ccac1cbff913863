//! Authorizes the messages of users with grants for streams and buckets (docs/decisions/0044). The
//! check runs on the user's own server, so it applies wherever the stream is hosted.
//!
//! | file | contents |
//! |---|---|
//! | `requests` | the table of JetStream API requests, and the rights that each needs |
//! | `consumers` | pulls, acks, and who may create or use a consumer |
//! | `streams` | gets, purges, backups, and stream settings that give access to other data |
//! | `bodies` | the JSON of such requests, which every server must interpret identically |
//! | `publishes` | all other subjects, and headers that a stream acts on |
//! | `effects` | applies `publish` and `subscribe` to what a message causes, also without grants |
//! | `stored_reads` | the subjects that a request may read from a stream |
//! | `outlets` | subjects that a user makes the server or a service send to |
//! | `owners` | rechecks the grants of a consumer's owner after a reload |
//! | `domains` | which JetStream the grants apply to, and equivalent forms of its subjects |
//! | `imports` | subjects that lead to another account's JetStream |
//! | `passes` | a connection's cache of authorized subjects. *Hot path.* |
//! | `asset_info` | stream and consumer metadata from JetStream, and each shard's cache of it |
//! | `listing` | lists filtered to what the user may use |
//! | `rejections` | the errors that clients receive |
//! | `explanation` | `trunkline explain` for such users |
//!
//! Invariants
//! - A JetStream subject that is not in the table is rejected.
//! - If JetStream has not answered a lookup, the message is not allowed, and the asset is not
//!   assumed to be absent.
//! - Cached metadata never causes a rejection, and never lets a message change anything but a
//!   consumer's progress. Both require metadata fetched for that message.

mod asset_info;
mod bodies;
mod consumers;
mod domains;
mod effects;
mod explanation;
mod imports;
mod listing;
mod outlets;
mod owners;
mod passes;
mod publishes;
mod rejections;
mod requests;
mod stored_reads;
mod streams;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt::Display;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::{AssetKind, Grants, Right};
use trunkline_jetstream::api::Call;
use trunkline_jetstream::errors::{ApiError, CLUSTER_NOT_AVAILABLE, NOT_GRANTED};
use trunkline_routing::account::{Account, Accounts, HISTORY, LIST, SILENCE};
use trunkline_routing::auth::grants::is_jetstream_subject;
use trunkline_routing::auth::{GrantLookupResult, LookupTarget, Permissions, Scope};

pub use asset_info::{AssetInfoCache, has_message, parse_first_stream, parse_lookup_result};
pub use domains::{AckRoute, api_prefix, without_domain};
pub use effects::{EffectCheck, ReadPass, has_publish_rules, names_destination, put_in_domain};
pub use explanation::explain;
pub use imports::jetstream_aliases;
pub use listing::Listing;
pub use outlets::DestinationKind;
pub use owners::ConfiguredOwners;
pub use passes::{Pass, PassCache};
pub use publishes::{has_rollup_or_schedule, is_plain_envelope};
pub use rejections::Rejection;

/// A client's message, with its subject after the account's mappings.
#[derive(Clone, Copy, Debug, Default)]
pub struct PublishAttempt<'a> {
    pub subject: &'a [u8],
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub body: &'a [u8],
}

/// How an allowed message is handled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GrantDecision {
    /// Forward the message unchanged.
    Route,
    /// Forward the message, and cache a pass: an entry that lets further messages with matching
    /// subjects skip this check. The decision depends on the metadata of the lookup target, if
    /// there is one.
    RouteAndCache(Pass, Option<LookupTarget>),
    /// Forward the message with this body.
    Rewrite(Vec<u8>),
    /// Do not forward the message, and send this response.
    Respond(Vec<u8>),
}

impl GrantDecision {
    /// Forwards the message, and caches a pass for exactly `subject`.
    fn cache_literal(subject: &[u8], depends_on: Option<LookupTarget>) -> GrantDecision {
        GrantDecision::RouteAndCache(Pass::Literal(subject.into()), depends_on)
    }
}

/// Why a message is not forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotAllowed {
    /// The decision needs a lookup in JetStream first.
    NeedsLookup(LookupTarget),
    Reject(ApiError),
}

type AuthResult<T = GrantDecision> = Result<T, NotAllowed>;

/// Authorizes the messages of one user with grants, using what is known about its account's
/// streams.
#[derive(Clone, Copy, Debug)]
pub struct Authorizer<'a> {
    pub permissions: &'a Permissions,
    pub grants: &'a Grants,
    pub account: &'a Account,
    /// All accounts, for following imports transitively.
    pub accounts: &'a Accounts,
    pub options: &'a Options,
    /// The user is in the configuration, so a stream's server can look up its grants.
    pub is_configured_user: bool,
    /// The connection was open before its user got grants, so an ephemeral consumer without an
    /// owner may be its own.
    pub may_use_unowned: bool,
    /// The results of the JetStream lookups made for this message.
    pub lookups: &'a [(LookupTarget, GrantLookupResult)],
    pub cache: Option<(&'a AssetInfoCache, AccountId, MonoTime)>,
}

impl<'a> Authorizer<'a> {
    /// Creates an authorizer with no stream metadata. Returns `None` for a user without grants.
    pub fn new(
        permissions: &'a Permissions,
        account: &'a Account,
        accounts: &'a Accounts,
        options: &'a Options,
    ) -> Option<Authorizer<'a>> {
        Some(Authorizer {
            permissions,
            grants: permissions.grants()?,
            account,
            accounts,
            options,
            is_configured_user: true,
            may_use_unowned: false,
            lookups: &[],
            cache: None,
        })
    }

    /// Authorizes a message.
    ///
    /// # Errors
    /// If the message is rejected, or must wait for a lookup.
    pub fn authorize(&self, attempt: PublishAttempt<'_>) -> AuthResult {
        let uncached = Authorizer {
            cache: None,
            ..*self
        };
        match self.decide(attempt) {
            // The cached metadata may be stale, so decide again without it.
            Err(NotAllowed::Reject(_)) if self.cache.is_some() => uncached.decide(attempt),
            result => result,
        }
    }

    fn decide(&self, attempt: PublishAttempt<'_>) -> AuthResult {
        let subject = &*self.normalize_subject(attempt.subject)?;
        if !attempt.reply.is_empty() && !attempt.reply.starts_with(INBOX_PREFIX) {
            self.check_destination(DestinationKind::Reply, "the reply subject", attempt.reply)?;
            // A pull request gets deliveries, and so does an ack with `+NXT`.
            if subject.starts_with(b"$JS.") {
                self.check_deliveries_to(attempt.reply)?;
            }
        }

        let decision = match Call::parse(subject) {
            Some(call) => self.authorize_request(&call, subject, attempt.body)?,
            None if subject.starts_with(b"$JS.") => self.authorize_response(subject)?,
            None if subject == SILENCE.as_bytes() => {
                self.authorize_silence(subject, attempt.body)?
            }
            None if subject == LIST.as_bytes() => {
                return Err(reject("no grant covers the lists of the whole account"));
            }
            None if subject == HISTORY.as_bytes() => {
                self.authorize_history(subject, attempt.body)?
            }
            None => {
                self.check_headers(subject, attempt.headers)?;
                self.authorize_publish(subject)?
            }
        };

        let denied = &self.permissions.definition().publish.deny;
        // A wildcard pass could then admit subjects that need their own check, so cache only this
        // exact subject.
        let may_reach_more = || {
            subject != attempt.subject
                || !denied.is_empty() && self.equivalent_subject(subject).is_some()
                || is_jetstream_subject(subject) && self.imports_jetstream()
        };
        Ok(match decision {
            GrantDecision::RouteAndCache(pass, lookup_target)
                if may_reach_more() || pass.overlaps_any(denied) =>
            {
                GrantDecision::cache_literal(attempt.subject, lookup_target)
            }
            decision => decision,
        })
    }

    /// Strips the default domain from `subject`. Rejects it if `publish.deny` matches any
    /// equivalent form, or if it leads to another account's JetStream.
    fn normalize_subject<'s>(&self, subject: &'s [u8]) -> AuthResult<Cow<'s, [u8]>> {
        let subject_without_domain =
            without_domain(subject, self.account).map_or(Cow::Borrowed(subject), Cow::Owned);
        let is_denied = |form: &[u8]| self.permissions.denies_publish(form);
        let equivalent = self.equivalent_subject(&subject_without_domain);
        if is_denied(&subject_without_domain) || equivalent.as_deref().is_some_and(is_denied) {
            return Err(reject("publish.deny has this subject"));
        }

        // With local JetStream, an ack is rewritten to carry its own account's hash, so it cannot
        // leave the account.
        let stays_in_account =
            domains::parse_consumer_address(subject).is_some() && self.has_local_jetstream();
        if !stays_in_account && self.is_imported_jetstream(subject) {
            Err(reject(
                "the subject leads to the JetStream of another account",
            ))
        } else {
            Ok(subject_without_domain)
        }
    }

    fn scope(&self, stream: &str, rights: &[Right]) -> Scope {
        Scope::for_stream(self.grants, stream, rights)
    }

    /// Whether the user has `right` on all subjects of `stream`.
    fn has_unrestricted(&self, stream: &str, right: Right) -> bool {
        self.scope(stream, &[right]).is_unrestricted
    }

    fn require_unrestricted(&self, stream: &str, right: Right) -> AuthResult<()> {
        self.require(self.has_unrestricted(stream, right), &[right], stream)
    }

    /// Returns the lookup result for `lookup_target`, or requests the lookup. `None` if the stream
    /// or consumer does not exist.
    fn lookup(&self, lookup_target: LookupTarget) -> AuthResult<Option<&'a GrantLookupResult>> {
        find_lookup(self.lookups, lookup_target)
    }

    /// The rejection for a user that has none of these rights, or not for everything that the
    /// request covers.
    fn missing_grant(&self, rights: &[Right], stream: &str) -> NotAllowed {
        let (kind, name) = AssetKind::from_stream_name(stream);
        let verbs: Vec<&str> = rights.iter().map(|right| right.name()).collect();
        let user = &self.grants.user;
        let verbs = match verbs.split_last() {
            Some((last, others)) if !others.is_empty() => {
                format!("{} or {last}", others.join(", "))
            }
            _ => verbs.concat(),
        };
        let noun = kind.noun();

        match &self.scope(stream, rights).patterns[..] {
            [] => reject(format_args!(
                "user {user:?} has no grant to {verbs} the {noun} {name:?}"
            )),
            patterns => reject(format_args!(
                "user {user:?} may {verbs} only {patterns:?} of the {noun} {name:?}"
            )),
        }
    }

    fn require(&self, is_granted: bool, rights: &[Right], stream: &str) -> AuthResult<()> {
        if is_granted {
            Ok(())
        } else {
            Err(self.missing_grant(rights, stream))
        }
    }
}

/// See [`Authorizer::lookup`].
fn find_lookup(
    lookups: &[(LookupTarget, GrantLookupResult)],
    lookup_target: LookupTarget,
) -> AuthResult<Option<&GrantLookupResult>> {
    let entry = lookups.iter().find(|(key, _)| *key == lookup_target);
    match entry.map(|(_, lookup_result)| lookup_result) {
        None => Err(NotAllowed::NeedsLookup(lookup_target)),
        Some(GrantLookupResult::NoResponse) => Err(NotAllowed::Reject(CLUSTER_NOT_AVAILABLE)),
        Some(failure) if asset_info::is_absent(failure) => Ok(None),
        Some(GrantLookupResult::Failed(code, err_code, text)) => {
            Err(NotAllowed::Reject(ApiError {
                code: *code,
                err_code: *err_code,
                description: text.clone().into(),
            }))
        }
        Some(lookup_result) => Ok(Some(lookup_result)),
    }
}

fn reject(reason: impl Display) -> NotAllowed {
    NotAllowed::Reject(rejection_for(reason))
}

fn rejection_for(reason: impl Display) -> ApiError {
    NOT_GRANTED.with(format_args!("{:.600}", reason.to_string()))
}
