//! Judges the messages of users with grants for streams and buckets (docs/decisions/0044). The
//! user's own server does that, so it holds wherever the stream is.
//!
//! | file | what is in it |
//! |---|---|
//! | `requests` | the table of the JetStream API: the rights that each request needs |
//! | `consumers` | pulls, acks, and who may create or use a consumer |
//! | `streams` | gets, purges, backups, and the settings of a stream that lead to other data |
//! | `bodies` | the JSON of such requests, which every server must read in the same way |
//! | `publishes` | all other subjects, reply subjects, and headers that a stream obeys |
//! | `imports` | the subjects that lead to the JetStream of another account |
//! | `passes` | the subjects of a connection that need no new judgement. *Hot path.* |
//! | `facts` | what JetStream has said of streams and consumers, and a shard's memory of it |
//! | `listing` | lists with only what the user may use |
//! | `refusals` | the errors that clients get |
//! | `explanation` | `trunkline explain` for such users |
//!
//! Invariants
//! - A subject of JetStream that the table does not know is refused.
//! - What JetStream has not answered is neither allowed nor taken for absent.
//! - Only the facts that a message has asked for itself can refuse it, or let it change anything
//!   but the progress of a consumer.

mod bodies;
mod consumers;
mod explanation;
mod facts;
mod imports;
mod listing;
mod passes;
mod publishes;
mod refusals;
mod requests;
mod streams;

#[cfg(test)]
mod tests;

use std::fmt::Display;
use trunkline_base::clock::Now;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::Mapped;
use trunkline_configuration::model::{AssetKind, Grants, Right};
use trunkline_jetstream::api::Call;
use trunkline_jetstream::errors::{ApiError, CLUSTER_NOT_AVAILABLE, NOT_GRANTED};
use trunkline_jetstream::json::UnknownFields;
use trunkline_routing::account::{Account, Accounts};
use trunkline_routing::auth::{Finding, Permissions, Scope, Topic};

pub use explanation::explain;
pub use facts::{RecentFacts, finding_in, writable_stream_in};
pub use listing::Listing;
pub use passes::{Pass, Passes};
pub use publishes::is_plain_envelope;
pub use refusals::Refusal;

const API: &str = "$JS.API.";

/// A message of a client, with the subject that the account's mappings have given it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attempt<'a> {
    pub subject: &'a [u8],
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub body: &'a [u8],
}

/// What becomes of a message that is allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ruling {
    /// It goes on as it is.
    Route,
    /// So do further messages with such subjects. That relies on the facts about the topic.
    Pass(Pass, Option<Topic>),
    /// It goes on with this body.
    Rewrite(Vec<u8>),
    /// This is its answer.
    Answer(Vec<u8>),
}

/// Why a message does not go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    /// JetStream must be asked first.
    Ask(Topic),
    Refuse(ApiError),
}

type Judged<T = Ruling> = Result<T, Stop>;

/// A user with grants, and what is known of its account's streams.
#[derive(Clone, Copy, Debug)]
pub struct Judge<'a> {
    pub permissions: &'a Permissions,
    pub grants: &'a Grants,
    pub account: &'a Account,
    /// All accounts, for the imports of those that `account` imports from.
    pub accounts: &'a Accounts,
    pub unknown_fields: UnknownFields,
    /// What JetStream has answered for this message.
    pub asked: &'a [(Topic, Finding)],
    pub recent: Option<(&'a RecentFacts, AccountId, Now)>,
}

/// The beginning of the API subjects of an account's JetStream, after its mappings.
pub fn api_of(account: &Account) -> String {
    let info = b"$JS.API.INFO";
    let mapping = account.mappings.find(info).filter(|it| !it.is_random());
    let mapped = match mapping.map(|it| it.map(info, &mut |_| 0)) {
        Some(Mapped::To(subject)) => String::from_utf8(subject).unwrap_or_default(),
        _ => String::new(),
    };
    let has_domain = |api: &&str| api.starts_with("$JS.") && api.ends_with(".API.");
    let api = mapped.strip_suffix("INFO").filter(has_domain);
    api.unwrap_or(API).to_owned()
}

/// The subject without the account's default domain, if it has that.
fn without_domain(subject: &[u8], account: &Account) -> Option<Vec<u8>> {
    let may_have_one = subject.starts_with(b"$JS.") && !subject.starts_with(API.as_bytes());
    let api = may_have_one.then(|| api_of(account))?;
    let rest = subject.strip_prefix(api.as_bytes())?;
    Some(match rest.starts_with(b"$KV.") {
        true => rest.to_vec(),
        false => [API.as_bytes(), rest].concat(),
    })
}

impl<'a> Judge<'a> {
    /// # Errors
    /// If the message is refused, or must wait.
    pub fn judge(&self, attempt: Attempt<'_>) -> Judged {
        let up_to_date = Judge {
            recent: None,
            ..*self
        };
        match self.decide(attempt) {
            Err(Stop::Refuse(_)) if self.recent.is_some() => up_to_date.decide(attempt),
            decided => decided,
        }
    }

    fn decide(&self, attempt: Attempt<'_>) -> Judged {
        if self.permissions.denies_publish(attempt.subject) {
            return Err(refuse("publish.deny has this subject"));
        }
        let plain = without_domain(attempt.subject, self.account);
        let subject = plain.as_deref().unwrap_or(attempt.subject);
        self.check_reply(attempt.reply)?;
        let ruling = match Call::of(subject) {
            Some(call) => self.request(&call, subject, attempt.body)?,
            None if subject.starts_with(b"$JS.") => self.response(subject)?,
            None => {
                self.check_headers(attempt.headers)?;
                self.publish(subject)?
            }
        };
        let denied = &self.permissions.written().publish.deny;
        Ok(match ruling {
            Ruling::Pass(pass, topic) if plain.is_some() || pass.overlaps_any(denied) => {
                Ruling::Pass(Pass::Exactly(attempt.subject.into()), topic)
            }
            ruling => ruling,
        })
    }

    fn scope(&self, stream: &str, rights: &[Right]) -> Scope {
        Scope::of(self.grants, stream, rights)
    }

    /// What JetStream has answered for this message. `None` if the stream or consumer is absent.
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

    /// The user has none of these rights, or not for all that the request concerns.
    fn lacks(&self, rights: &[Right], stream: &str) -> Stop {
        let (kind, name) = AssetKind::of(stream);
        let verbs: Vec<&str> = rights.iter().map(|right| right.name()).collect();
        let (user, verbs, noun) = (&self.grants.user, verbs.join(" or "), kind.noun());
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
        match is_granted {
            true => Ok(()),
            false => Err(self.lacks(rights, stream)),
        }
    }
}

fn refuse(reason: impl Display) -> Stop {
    Stop::Refuse(NOT_GRANTED.with(format_args!("{:.600}", reason.to_string())))
}
