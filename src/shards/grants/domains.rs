//! Determines which JetStream an account's grants apply to, and the equivalent forms of its
//! subjects. *Control path.*
//!
//! Another domain or account may have streams and consumers with the same names, so a subject is
//! authorized according to the JetStream that it reaches.
//!
//! If an account without JetStream imports `$JS.API.>` under the same name, grants apply to the
//! imported streams as if they were its own.

use super::{AuthResult, Authorizer, reject};
use trunkline_base::subject::Mapped;
use trunkline_jetstream::consumer::{ConsumerAddress, parse_ack, parse_flow_control};
use trunkline_protocols::events::server_hash;
use trunkline_routing::account::Account;

const API: &str = "$JS.API.";

/// How an ack without a domain is prevented from reaching consumers of other domains and accounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AckRoute {
    /// No other JetStream is reachable.
    #[default]
    Unchanged,
    /// Insert these two tokens: the domain and the account hash.
    WithDomainAndAccount(Box<[u8]>),
    /// The account hash is not known here, but a `+NXT` is rewritten into a pull under this API
    /// prefix.
    Remote(String),
}

/// The prefix of an account's JetStream API subjects, after applying its mappings.
pub fn api_prefix(account: &Account) -> String {
    let info = b"$JS.API.INFO";
    if let Some(mapping) = account.mappings.find(info)
        && !mapping.is_random()
        && let Mapped::To(subject) = mapping.map(info, &mut |_| 0)
        && let Ok(subject) = String::from_utf8(subject)
        && let Some(api) = subject.strip_suffix("INFO")
        && api.starts_with("$JS.")
        && api.ends_with(".API.")
    {
        return api.to_owned();
    }
    API.to_owned()
}

/// Strips the account's default domain from `subject`. Returns `None` if it does not have that
/// domain.
pub fn without_domain(subject: &[u8], account: &Account) -> Option<Vec<u8>> {
    if !subject.starts_with(b"$JS.") || subject.starts_with(API.as_bytes()) {
        return None;
    }

    let rest = subject.strip_prefix(api_prefix(account).as_bytes())?;
    Some(if rest.starts_with(b"$KV.") {
        rest.to_vec()
    } else {
        [API.as_bytes(), rest].concat()
    })
}

/// The consumer that an ack or a flow control response addresses.
pub(super) fn parse_consumer_address(subject: &[u8]) -> Option<ConsumerAddress<'_>> {
    let ack_address = parse_ack(subject).map(|ack| ack.0);
    ack_address.or_else(|| Some(parse_flow_control(subject)?.0))
}

impl Authorizer<'_> {
    /// Whether the account's streams are on this server, or in its cluster.
    pub(super) fn has_local_jetstream(&self) -> bool {
        self.options.jetstream.is_some()
            && self.account.jetstream.is_some()
            && api_prefix(self.account) == API
    }

    /// Whether the account has no JetStream of its own, and so may import one under the standard
    /// subjects.
    pub(super) fn may_import_jetstream(&self) -> bool {
        self.account.jetstream.is_none() && api_prefix(self.account) == API
    }

    /// The domain of the account's streams. Empty without one, or if this server does not know it.
    fn domain(&self) -> String {
        let api = api_prefix(self.account);
        let mapped_domain = api["$JS.".len()..].strip_suffix(".API.");
        let local_domain = self
            .options
            .jetstream
            .as_ref()
            .map(|jetstream| &*jetstream.domain);
        mapped_domain
            .or(local_domain)
            .unwrap_or_default()
            .to_owned()
    }

    pub fn ack_route(&self) -> AckRoute {
        if !self.has_local_jetstream() {
            AckRoute::Remote(api_prefix(self.account))
        } else if self.options.has_peers() || self.may_be_imported(b"$JS.>") {
            let domain = self.domain();
            let hash = server_hash(&self.account.name);
            let domain = if domain.is_empty() { "_" } else { &domain };
            AckRoute::WithDomainAndAccount(format!("{domain}.{hash}.").into_bytes().into())
        } else {
            AckRoute::Unchanged
        }
    }

    /// Rejects an ack that names another JetStream, or that must name one but does not.
    pub(super) fn check_address(&self, address: &ConsumerAddress<'_>) -> AuthResult<()> {
        let is_local = self.has_local_jetstream();
        let is_own_jetstream = match address.account_hash {
            None => is_local || !self.options.writes_v2_acks,
            Some(hash) => {
                address.domain.unwrap_or_default() == self.domain().as_bytes()
                    && (!is_local || hash == server_hash(&self.account.name).as_bytes())
            }
        };

        if is_own_jetstream {
            Ok(())
        } else {
            Err(reject(
                "the ack does not name the account's own JetStream domain",
            ))
        }
    }

    /// The other form of `subject`, from which the default domain has already been stripped. A
    /// request gets the domain added. An ack gets its domain and account hash removed.
    /// `publish.deny` may list either form.
    pub(super) fn equivalent_subject(&self, subject: &[u8]) -> Option<Vec<u8>> {
        if let Some(address) = parse_consumer_address(subject) {
            address.account_hash?;
            // Drop the third and fourth tokens: the domain and the account hash.
            let parts: Vec<&[u8]> = subject.splitn(5, |byte| *byte == b'.').collect();
            return Some([parts[0], parts[1], parts[4]].join(&b'.'));
        }

        let kv_subject = subject.starts_with(b"$KV.").then_some(subject);
        let rest = kv_subject.or_else(|| subject.strip_prefix(API.as_bytes()))?;
        let domain = Some(self.domain()).filter(|domain| !domain.is_empty())?;
        Some([format!("$JS.{domain}.API.").as_bytes(), rest].concat())
    }
}
