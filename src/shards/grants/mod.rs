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

mod bodies;
mod consumers;
mod domains;
mod explanation;
mod facts;
mod imports;
mod listing;
mod outlets;
mod owners;
mod passes;
mod publishes;
mod refusals;
mod requests;
mod streams;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt::Display;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::INBOX_PREFIX;
use trunkline_configuration::config::Options;
use trunkline_configuration::model::{AssetKind, Grants, Right};
use trunkline_jetstream::api::Call;
use trunkline_jetstream::errors::{ApiError, CLUSTER_NOT_AVAILABLE, NOT_GRANTED};
use trunkline_routing::account::{Account, Accounts, HISTORY, SILENCE};
use trunkline_routing::auth::grants::is_of_jetstream;
use trunkline_routing::auth::{Finding, Permissions, Scope, Topic};

pub use domains::{AckRoute, api_of, without_domain};
pub use explanation::explain;
pub use facts::{AssetInfoCache, finding_in, first_stream_in};
pub use listing::Listing;
pub use outlets::Outlet;
pub use owners::ConfiguredOwners;
pub use passes::{Pass, Passes};
pub use publishes::is_plain_envelope;
pub use refusals::Refusal;

/// A client's message, with its subject after the account's mappings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attempt<'a> {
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
    Pass(Pass, Option<Topic>),
    /// Forward the message with this body.
    Rewrite(Vec<u8>),
    /// Do not forward the message, and send this response.
    Answer(Vec<u8>),
}

/// Why a message is not forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The decision needs a lookup in JetStream first.
    Ask(Topic),
    Refuse(ApiError),
}

type Judged<T = GrantDecision> = Result<T, Stop>;

/// Authorizes the messages of one user with grants, using what is known about its account's
/// streams.
#[derive(Clone, Copy, Debug)]
pub struct Judge<'a> {
    pub permissions: &'a Permissions,
    pub grants: &'a Grants,
    pub account: &'a Account,
    /// All accounts, for following imports transitively.
    pub accounts: &'a Accounts,
    pub options: &'a Options,
    /// The user is in the configuration, so a stream's server can look up its grants.
    pub is_configured: bool,
    /// The results of the JetStream lookups made for this message.
    pub asked: &'a [(Topic, Finding)],
    pub recent: Option<(&'a AssetInfoCache, AccountId, Now)>,
}

impl<'a> Judge<'a> {
    /// Creates an authorizer with no stream metadata. Returns `None` for a user without grants.
    pub fn new(
        permissions: &'a Permissions,
        account: &'a Account,
        accounts: &'a Accounts,
        options: &'a Options,
    ) -> Option<Judge<'a>> {
        Some(Judge {
            permissions,
            grants: permissions.grants()?,
            account,
            accounts,
            options,
            is_configured: true,
            asked: &[],
            recent: None,
        })
    }

    /// Authorizes a message.
    ///
    /// # Errors
    /// If the message is rejected, or must wait for a lookup.
    pub fn judge(&self, attempt: Attempt<'_>) -> Judged {
        let up_to_date = Judge {
            recent: None,
            ..*self
        };
        match self.decide(attempt) {
            // The cached metadata may be stale, so decide again without it.
            Err(Stop::Refuse(_)) if self.recent.is_some() => up_to_date.decide(attempt),
            decided => decided,
        }
    }

    fn decide(&self, attempt: Attempt<'_>) -> Judged {
        let subject = &*self.plain_subject(attempt.subject)?;
        if !attempt.reply.is_empty() && !attempt.reply.starts_with(INBOX_PREFIX) {
            self.check_outlet(Outlet::Reply, "the reply subject", attempt.reply)?;
            // A pull request gets deliveries, and so does an ack with `+NXT`.
            if subject.starts_with(b"$JS.") {
                self.check_deliveries_to(attempt.reply)?;
            }
        }
        let ruling = match Call::of(subject) {
            Some(call) => self.request(&call, subject, attempt.body)?,
            None if subject.starts_with(b"$JS.") => self.response(subject)?,
            None if subject == SILENCE.as_bytes() => self.silence(subject, attempt.body)?,
            None if subject == HISTORY.as_bytes() => self.history(subject, attempt.body)?,
            None => {
                self.check_headers(subject, attempt.headers)?;
                self.publish(subject)?
            }
        };
        let denied = &self.permissions.written().publish.deny;
        // A wildcard pass could then admit subjects that need their own check, so cache only this
        // exact subject.
        let may_reach_more = || {
            subject != attempt.subject
                || !denied.is_empty() && self.equivalent_subject(subject).is_some()
                || is_of_jetstream(subject) && self.imports_jetstream()
        };
        Ok(match ruling {
            GrantDecision::Pass(pass, topic) if may_reach_more() || pass.overlaps_any(denied) => {
                GrantDecision::Pass(Pass::Exactly(attempt.subject.into()), topic)
            }
            ruling => ruling,
        })
    }

    /// Strips the default domain from `subject`. Rejects it if `publish.deny` matches any
    /// equivalent form, or if it leads to another account's JetStream.
    fn plain_subject<'s>(&self, subject: &'s [u8]) -> Judged<Cow<'s, [u8]>> {
        let plain =
            without_domain(subject, self.account).map_or(Cow::Borrowed(subject), Cow::Owned);
        let is_denied = |it: &[u8]| self.permissions.denies_publish(it);
        if is_denied(&plain)
            || self
                .equivalent_subject(&plain)
                .is_some_and(|it| is_denied(&it))
        {
            return Err(refuse("publish.deny has this subject"));
        }
        // With local JetStream, an ack is rewritten to carry its own account's hash, so it cannot
        // leave the account.
        let stays = domains::address_in(subject).is_some() && self.has_local_jetstream();
        if !stays && self.is_imported_jetstream(subject) {
            Err(refuse(
                "the subject leads to the JetStream of another account",
            ))
        } else {
            Ok(plain)
        }
    }

    fn scope(&self, stream: &str, rights: &[Right]) -> Scope {
        Scope::of(self.grants, stream, rights)
    }

    /// Returns the lookup result for `lookup_target`, or requests the lookup. `None` if the stream
    /// or consumer does not exist.
    fn ask(&self, topic: Topic) -> Judged<Option<&'a Finding>> {
        let asked = self.asked.iter().find(|(own, _)| *own == topic);
        match asked.map(|(_, finding)| finding) {
            None => Err(Stop::Ask(topic)),
            Some(Finding::Unknown) => Err(Stop::Refuse(CLUSTER_NOT_AVAILABLE)),
            Some(failed) if facts::is_absent(failed) => Ok(None),
            Some(Finding::Failed(code, err_code, text)) => Err(Stop::Refuse(ApiError {
                code: *code,
                err_code: *err_code,
                description: text.clone().into(),
            })),
            Some(finding) => Ok(Some(finding)),
        }
    }

    /// The rejection for a user that has none of these rights, or not for everything that the
    /// request covers.
    fn lacks(&self, rights: &[Right], stream: &str) -> Stop {
        let (kind, name) = AssetKind::of(stream);
        let verbs: Vec<&str> = rights.iter().map(|right| right.name()).collect();
        let user = &self.grants.user;
        let verbs = verbs.join(" or ");
        let noun = kind.noun();
        match &self.scope(stream, rights).patterns[..] {
            [] => refuse(format_args!(
                "user {user:?} has no grant to {verbs} the {noun} {name:?}"
            )),
            only => refuse(format_args!(
                "user {user:?} may {verbs} only {only:?} of the {noun} {name:?}"
            )),
        }
    }

    fn require(&self, is_granted: bool, rights: &[Right], stream: &str) -> Judged<()> {
        if is_granted {
            Ok(())
        } else {
            Err(self.lacks(rights, stream))
        }
    }
}

fn refuse(reason: impl Display) -> Stop {
    Stop::Refuse(refusal_for(reason))
}

fn refusal_for(reason: impl Display) -> ApiError {
    NOT_GRANTED.with(format_args!("{:.600}", reason.to_string()))
}
