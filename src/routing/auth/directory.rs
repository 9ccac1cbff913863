//! The user directory, which authenticates clients.
//!
//! The order of the checks and the rejection texts follow nats-server (`auth.go`).

use super::callout::{CALLOUT_CHANGED, CalloutRules, Delegation};
use super::certificate::CertificateNames;
use super::distinguished_name::DistinguishedName;
use super::identity::{Identity, Name};
use super::login_failure::LoginFailure;
use super::nonce::{Nonce, NonceKey};
use super::oidc::{OidcRules, Presented, TokenCheck, why_not_found};
use super::password::{Compared, Password, PasswordCheck};
use super::permissions::Permissions;
use super::signature::{verify_proxy, verify_user};
use super::tokens::TokenRules;
use nkeys::KeyPair;
use std::collections::HashMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use subtle::ConstantTimeEq;
use trunkline_base::ids::{AccountId, ClientNumber};
use trunkline_base::peer_address::Peer;
use trunkline_configuration::claims::Token;
use trunkline_configuration::claims::authorization::Grant;
use trunkline_configuration::model::{
    self, Access, Auth, CertMappedTypes, ConnectionType, Credentials, PeerRule, Secret,
    is_default_user,
};
use trunkline_protocols::protocol::connect::ConnectOptions;

/// The compiled set of users that may connect.
#[derive(Clone, Debug)]
pub struct Directory {
    pub(super) rules: LoginRules,
    pub(super) callout: Option<Arc<CalloutRules>>,
    pub(super) oidc: Option<Arc<OidcRules>>,
    /// The user assigned to clients without credentials (`no_auth_user`).
    anonymous: Option<Box<str>>,
    /// Whether users with a name (as opposed to an nkey) authenticate exclusively by client
    /// certificate.
    maps_certificates: bool,
    cert_mapped_types: CertMappedTypes,
    proxies: Vec<KeyPair>,
    /// The public nkeys of the proxies.
    trusted_proxies: Vec<String>,
    /// Whether clients that use the single user or token must connect through a trusted proxy.
    proxy_required: bool,
    /// The highest cost among the configured bcrypt hashes, if there are any.
    hash_cost_max: Option<u32>,
    /// The account of all clients when no credentials are required.
    open_account: AccountId,
    /// Only set if nkey users, proxies or leaf nodes need a nonce. Otherwise `INFO` carries none.
    nonce_key: Option<NonceKey>,
}

/// The authentication mode.
#[derive(Clone, Debug)]
pub(super) enum LoginRules {
    AllClients,
    Token(Password),
    Single {
        user: Box<str>,
        password: Password,
    },
    Users {
        by_name: HashMap<Arc<str>, Arc<User>>,
        by_key: HashMap<Arc<str>, Arc<User>>,
        /// The users of `by_name` that authenticate by peer process credentials, in configuration
        /// order.
        by_peer: Vec<Arc<User>>,
    },
    Tokens(TokenRules),
}

/// A compiled user. A reload keeps the same `Arc` for an unchanged user.
#[derive(Debug)]
pub(super) struct User {
    pub(super) written: model::User,
    pub(super) identity: Identity,
    /// The user's name as a distinguished name, if it is one.
    subject: Option<DistinguishedName>,
    proof: Proof,
    pub(super) proxy_required: bool,
}

/// How a client authenticates as a user.
#[derive(Debug)]
enum Proof {
    Password(Password),
    /// A signature of the nonce with the user's key.
    Signature,
    Process(PeerRule),
}

/// A login attempt: the client's `CONNECT` options, and what the server knows about the connection.
#[derive(Clone, Copy, Debug)]
pub struct Claim<'a> {
    pub connect: &'a ConnectOptions,
    pub nonce: Option<&'a Nonce>,
    pub connection_type: ConnectionType,
    /// The client's certificate, if it presented a valid one.
    pub certificate: Option<&'a CertificateNames>,
    /// The peer process, if the client connected over a Unix socket.
    pub peer: Option<&'a Peer>,
    /// The client's address, if it connected over the network.
    pub address: Option<IpAddr>,
    /// The time since the Unix epoch.
    pub now: Duration,
}

/// The outcome of authenticating a login attempt.
#[derive(Debug)]
pub enum Verdict {
    Granted(Identity),
    Refused(Refusal),
    /// The client gets this identity if the check succeeds, and is rejected otherwise.
    Check(PasswordCheck, Identity),
    /// The client gets this identity if its token is valid.
    Unverified(Box<TokenCheck>, Identity),
    /// An auth callout service decides. [`Directory::accept`] validates its response.
    Delegated(Box<Delegation>),
}

/// Why a login was rejected. The reason is not sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The text is for the debug log.
    Credentials(&'static str),
    /// The token is invalid. The text is for the debug log.
    Token(LoginFailure, String),
    /// The user may not connect at this time or from this address. The text is for the error log.
    Forbidden(LoginFailure, String),
    /// The user's account is not loaded, or its token is not valid. If `key` is set, the resolver
    /// may have a valid token.
    NoAccount {
        key: Option<String>,
        why: String,
    },
    ProxyNotTrusted,
    ProxyRequired,
}

impl Refusal {
    /// The rejection of an OpenID Connect token.
    pub fn of_oidc(fault: LoginFailure, why: &str) -> Refusal {
        Refusal::Forbidden(fault, format!("OIDC token rejected: {why}"))
    }

    pub fn fault(&self) -> LoginFailure {
        match self {
            Refusal::Credentials(_) => LoginFailure::Credentials,
            Refusal::Token(fault, _) | Refusal::Forbidden(fault, _) => *fault,
            Refusal::NoAccount { why, .. } => LoginFailure::of_account(why),
            Refusal::ProxyNotTrusted | Refusal::ProxyRequired => LoginFailure::Restricted,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Credentials(text) => f.write_str(text),
            Refusal::Token(_, text) | Refusal::Forbidden(_, text) => f.write_str(text),
            Refusal::NoAccount { why, .. } => write!(f, "Account JWT lookup error: {why}"),
            Refusal::ProxyNotTrusted => f.write_str("proxy is not trusted"),
            Refusal::ProxyRequired => f.write_str("proxy connection required"),
        }
    }
}

/// Returned when a user's identity cannot be determined from the configuration alone.
pub(super) const DELEGATED: Refusal =
    Refusal::Credentials("an auth callout authorizes this user: ask the running server");

/// A rejection without a log line. nats-server logs nothing for most rejections.
const SILENT: Verdict = Verdict::Refused(Refusal::Credentials(""));

impl Directory {
    /// Compiles the directory. Nonces are derived from `key`.
    pub fn new(access: &Access<'_>, key: NonceKey) -> Directory {
        Directory::compile(access, key, None)
    }

    /// Compiles the directory for a reloaded configuration. `key` must not change, because clients
    /// may still sign nonces that they have already received.
    pub fn renewed(&self, access: &Access<'_>, key: NonceKey) -> Directory {
        Directory::compile(access, key, Some(self))
    }

    /// Returns a copy with these new, changed or removed accounts applied. For operator mode.
    pub fn with_accounts<'a>(
        &self,
        accounts: impl Iterator<Item = (AccountId, &'a model::Account)>,
    ) -> Directory {
        let mut next = self.clone();
        if let LoginRules::Tokens(rules) = &mut next.rules {
            accounts.for_each(|(id, account)| rules.set(id, account));
        }
        next
    }

    fn compile(access: &Access<'_>, key: NonceKey, old: Option<&Directory>) -> Directory {
        let rules = LoginRules::new(access.auth, old.map(|old| &old.rules));
        let callout = access.callout.map(|callout| {
            let old = old.and_then(|old| old.callout.as_deref());
            Arc::new(CalloutRules::new(callout, access.accounts, old))
        });
        // The keys have already been validated.
        let proxies: Vec<KeyPair> = access
            .trusted_proxies
            .iter()
            .filter_map(|proxy| KeyPair::from_public_key(proxy).ok())
            .collect();
        let needs_nonce = access.needs_nonce
            || !proxies.is_empty()
            || matches!(rules, LoginRules::Tokens(_))
            || matches!(&rules, LoginRules::Users { by_key, .. } if !by_key.is_empty());
        Directory {
            hash_cost_max: rules.hash_cost_max(),
            rules,
            callout,
            oidc: OidcRules::new(access).map(Arc::new),
            anonymous: access.no_auth_user.map(Box::from),
            maps_certificates: access.maps_certificates,
            cert_mapped_types: access.cert_mapped_types,
            proxies,
            trusted_proxies: access.trusted_proxies.to_vec(),
            proxy_required: access.proxy_required,
            open_account: access.open_account,
            nonce_key: needs_nonce.then_some(key),
        }
    }

    /// Whether a client must authenticate before any other operation.
    pub fn wants_credentials(&self) -> bool {
        !matches!(self.rules, LoginRules::AllClients)
    }

    /// Whether users are defined by JWTs, either in operator mode or through an auth callout.
    pub fn takes_tokens(&self) -> bool {
        matches!(self.rules, LoginRules::Tokens(_)) || self.callout.is_some()
    }

    /// Whether OpenID Connect tokens are accepted.
    pub fn has_oidc(&self) -> bool {
        self.oidc.is_some()
    }

    /// Whether the first `INFO` asks for credentials. It does not if the configuration names a user
    /// for clients without credentials. Later `INFO`s always do.
    pub fn announces_credentials(&self) -> bool {
        let is_named = |name: &str| !is_default_user(name);
        self.wants_credentials() && !self.anonymous.as_deref().is_some_and(is_named)
    }

    /// The number of keys that a proxy's signature is checked against.
    pub fn proxy_count(&self) -> usize {
        self.proxies.len()
    }

    /// The nonce for a client, if a user or proxy could sign it.
    pub fn nonce(&self, client: ClientNumber) -> Option<Nonce> {
        self.nonce_key.as_ref().map(|key| key.nonce(client))
    }

    /// Authenticates a `CONNECT`.
    pub fn examine(&self, claim: &Claim<'_>) -> Verdict {
        let connect = claim.connect;
        let is_proxied = !connect.proxy_signature.is_empty() && !self.proxies.is_empty();
        if is_proxied && verify_proxy(&self.proxies, claim.nonce, &connect.proxy_signature).is_err()
        {
            return Verdict::Refused(Refusal::ProxyNotTrusted);
        }
        if let Some(token) = self.oidc.as_ref().and_then(|oidc| oidc.find(connect)) {
            return match self.identity_by(&token, claim) {
                Ok(_) if self.proxy_required && !is_proxied => {
                    Verdict::Refused(Refusal::ProxyRequired)
                }
                Ok(identity) => Verdict::Unverified(Box::new(token.check()), identity),
                Err(refusal) => Verdict::Refused(refusal),
            };
        }
        if let Some(verdict) = self.delegate(claim, is_proxied) {
            return verdict;
        }
        match self.authenticate_locally(claim, is_proxied) {
            Verdict::Granted(identity) => Verdict::Granted(self.guard(identity)),
            Verdict::Check(check, identity) => Verdict::Check(check, self.guard(identity)),
            Verdict::Refused(refusal) => {
                let of_token = self.oidc.as_ref().and_then(|_| why_not_found(connect));
                Verdict::Refused(of_token.unwrap_or(refusal))
            }
            other => other,
        }
    }

    /// Builds the identity described by an OIDC token's claims. Rejects a name that matches a
    /// configured user, because the client would get that user's consumers, limits and
    /// `Nats-Sender`.
    pub(super) fn identity_by(
        &self,
        token: &Presented<'_>,
        claim: &Claim<'_>,
    ) -> Result<Identity, Refusal> {
        let oidc = self.oidc.as_ref().expect("an OIDC token is found only if OIDC is configured");
        let identity = oidc.identity(token, claim)?;
        let name: Arc<str> = identity.verified_name().into();
        let configured = [Name::User(Arc::clone(&name)), Name::Nkey(name)];
        if configured
            .iter()
            .any(|name| self.rules.user(name).is_some())
        {
            Err(Refusal::Forbidden(
                LoginFailure::Restricted,
                "OIDC token rejected: a configured user has its name; set name_prefix".to_owned(),
            ))
        } else {
            Ok(self.guard(identity))
        }
    }

    /// Validates the callout service's response for a delegated client. The accounts may have
    /// changed while the request was in flight, so the client's own credentials are checked again
    /// too.
    ///
    /// # Errors
    /// If the login is rejected.
    pub fn accept(
        &self,
        grant: &Grant,
        delegation: &Delegation,
        claim: &Claim<'_>,
    ) -> Result<Identity, Refusal> {
        match self.examine(claim) {
            Verdict::Delegated(now) => now.confirm(delegation, claim.now)?,
            Verdict::Refused(refusal) => return Err(refusal),
            Verdict::Granted(_) | Verdict::Check(..) | Verdict::Unverified(..) => {
                return Err(CALLOUT_CHANGED);
            }
        }
        match (&self.rules, &self.callout) {
            (LoginRules::Tokens(rules), _) => rules.accept(grant, delegation, claim),
            (_, Some(callout)) => callout.accept(grant, delegation, claim),
            (_, None) => Err(Refusal::Credentials("There is no auth callout")),
        }
    }

    /// Looks up a configured user by name or nkey. Returns its definition and its identity.
    pub fn configured(&self, name: &str) -> Option<(&model::User, &Identity)> {
        let LoginRules::Users {
            by_name, by_key, ..
        } = &self.rules
        else {
            return None;
        };
        let user = by_name.get(name).or_else(|| by_key.get(name))?;
        Some((&user.written, &user.identity))
    }

    /// The identity that `user` would have after logging in. `user` is a name or an nkey. With OIDC
    /// or in operator mode, it is a token instead. Checks no credentials, because it is only used
    /// to explain permissions.
    ///
    /// # Errors
    /// If there is no such user, or an auth callout decides about it.
    pub fn identity_of(&self, user: &str, now: Duration) -> Result<Identity, Refusal> {
        let connect = ConnectOptions {
            token: Secret::new(user),
            ..ConnectOptions::default()
        };
        if let Some(oidc) = &self.oidc {
            let claim = Claim {
                connect: &connect,
                nonce: None,
                connection_type: ConnectionType::Standard,
                certificate: None,
                peer: None,
                address: None,
                now,
            };
            if let Some(token) = oidc.find(&connect) {
                return self.identity_by(&token, &claim);
            } else if let Some(refusal) = why_not_found(&connect) {
                return Err(refusal);
            }
        }
        let identity = match &self.rules {
            LoginRules::Tokens(rules) => {
                let user = Token::user(user).map_err(|error| {
                    Refusal::Token(LoginFailure::InvalidToken, error.to_string())
                })?;
                return rules.identity_of(&user, now);
            }
            LoginRules::Users { .. } => self.configured(user).map(|(_, it)| it.clone()),
            LoginRules::Single { user: known, .. } => (**known == *user).then(Identity::default),
            LoginRules::AllClients | LoginRules::Token(_) => Some(Identity::default()),
        };
        let identity = identity.filter(|identity| self.checks_itself(user, identity.account));
        identity
            .map(|identity| self.guard(identity))
            .ok_or(match self.callout {
                Some(_) => DELEGATED,
                None => Refusal::Credentials("the configuration has no such user"),
            })
    }

    /// The verdict for a client that is subject to the configured callout, or `None` if it is
    /// exempt.
    fn delegate(&self, claim: &Claim<'_>, is_proxied: bool) -> Option<Verdict> {
        let callout = self.callout.as_ref()?;
        let found = self.find(claim, &mut |_| {});
        let (name, account, proxy_required) = match (found, &self.rules) {
            (Some((user, _)), _) => (
                user.written.name(),
                user.identity.account,
                user.proxy_required,
            ),
            // A token proves no user name, so it never makes a client one of the callout's own
            // users.
            (None, LoginRules::Token(_)) => ("", AccountId::GLOBAL, self.proxy_required),
            (None, _) => (&*claim.connect.user, AccountId::GLOBAL, self.proxy_required),
        };
        if callout.exempts(name, account) {
            return None;
        }
        if proxy_required && !is_proxied {
            return Some(Verdict::Refused(Refusal::ProxyRequired));
        }
        let default_user = found
            .filter(|(user, is_anonymous)| *is_anonymous && !is_default_user(user.written.name()))
            .map(|(user, _)| user.written.credentials.clone());
        Some(Verdict::Delegated(Box::new(Delegation {
            default_user,
            ..callout.delegation(is_proxied)
        })))
    }

    fn checks_itself(&self, name: &str, account: AccountId) -> bool {
        self.callout
            .as_ref()
            .is_none_or(|callout| callout.exempts(name, account))
    }

    pub(super) fn guard(&self, identity: Identity) -> Identity {
        match &self.callout {
            Some(callout) => callout.guard(identity),
            None => identity,
        }
    }

    fn authenticate_locally(&self, claim: &Claim<'_>, is_proxied: bool) -> Verdict {
        let connect = claim.connect;
        match &self.rules {
            LoginRules::AllClients => Verdict::Granted(Identity {
                account: self.open_account,
                ..Identity::default()
            }),
            LoginRules::Token(_) | LoginRules::Single { .. }
                if self.proxy_required && !is_proxied =>
            {
                Verdict::Refused(Refusal::ProxyRequired)
            }
            LoginRules::Token(token) => self.decide(
                token.compare(&connect.token),
                Identity::default(),
                &connect.token,
            ),
            LoginRules::Single { user, password } => {
                let same_user = user.as_bytes().ct_eq(connect.user.as_bytes());
                let compared = password.compare(&connect.password);
                if bool::from(same_user) {
                    self.decide(compared, Identity::default(), &connect.password)
                } else {
                    self.reject_unknown_user(claim)
                }
            }
            LoginRules::Users { .. } => self.authenticate_user(claim, is_proxied),
            LoginRules::Tokens(rules) => rules
                .examine(claim, is_proxied)
                .unwrap_or_else(Verdict::Refused),
        }
    }

    /// The user that the client's certificate maps to, with nats-server's debug lines about the
    /// search. Returns `None` if certificates are not mapped to users.
    pub fn certified(&self, claim: &Claim<'_>) -> Option<(Option<Arc<str>>, Vec<String>)> {
        let mut told = Vec::new();
        let found = self.find(claim, &mut |line| told.push(line));
        if told.is_empty() {
            return None;
        }
        let user = match found.map(|(user, _)| &user.identity.name) {
            Some(Some(Name::User(name))) => Some(Arc::clone(name)),
            _ => None,
        };
        Some((user, told))
    }

    /// Whether a client's first operation may be something other than `CONNECT`. Such a client is
    /// authenticated as one without credentials. This requires a `no_auth_user` that has a name. An
    /// nkey user does not qualify.
    pub fn allows_clients_without_connect(&self, connection_type: ConnectionType) -> bool {
        let LoginRules::Users { by_name, .. } = &self.rules else {
            return false;
        };
        let user = self.anonymous.as_deref().and_then(|name| by_name.get(name));
        user.is_some_and(|user| {
            let is_process = matches!(user.proof, Proof::Process(_));
            !user.proxy_required && !is_process && user.may_come_by(connection_type)
        })
    }

    pub(super) fn has_proxies(&self) -> bool {
        !self.proxies.is_empty()
    }

    /// Whether any proxy that `before` trusted is no longer trusted.
    pub(super) fn has_lost_a_proxy_of(&self, before: &Directory) -> bool {
        let is_believed = |proxy: &String| self.trusted_proxies.contains(proxy);
        !before.trusted_proxies.iter().all(is_believed)
    }

    pub(super) fn has_same_proxy_requirement(&self, other: &Directory) -> bool {
        self.proxy_required == other.proxy_required
    }

    fn authenticate_user(&self, claim: &Claim<'_>, is_proxied: bool) -> Verdict {
        let connect = claim.connect;
        let Some((user, is_anonymous)) = self.find(claim, &mut |_| {}) else {
            return self.reject_unknown_user(claim);
        };
        if !user.may_come_by(claim.connection_type) {
            return self.reject_unknown_user(claim);
        }
        if user.proxy_required && !is_proxied {
            return Verdict::Refused(Refusal::ProxyRequired);
        }
        let identity = user.identity.clone();
        match &user.proof {
            // A user that is authenticated by its process must always match the peer. Any other
            // user can be the default for clients without credentials.
            Proof::Process(rule) if rule.admits(claim.peer) => Verdict::Granted(identity),
            Proof::Process(_) => self.reject_unknown_user(claim),
            _ if is_anonymous => Verdict::Granted(identity),
            Proof::Password(_) if self.lacks_certificate_for(user) => {
                self.reject_unknown_user(claim)
            }
            Proof::Password(password) => self.decide(
                password.compare(&connect.password),
                identity,
                &connect.password,
            ),
            Proof::Signature => match verify_user(&connect.nkey, claim.nonce, &connect.signature) {
                Ok(()) => Verdict::Granted(identity),
                Err(why) => Verdict::Refused(Refusal::Credentials(why)),
            },
        }
    }

    /// Whether this user's only credential is a certificate, although this listener does not map
    /// certificates to users. The default user for clients without credentials needs no proof.
    pub(super) fn lacks_certificate_for(&self, user: &User) -> bool {
        !self.maps_certificates
            && self.cert_mapped_types.is_only_credential_of(&user.written)
            && self.anonymous.as_deref() != Some(user.written.name())
    }

    /// Rejects a client whose user does not exist or may not log in this way.
    ///
    /// If bcrypt hashes are configured, the rejection takes as long as a hash comparison. Otherwise
    /// the timing would reveal which user names exist.
    fn reject_unknown_user(&self, claim: &Claim<'_>) -> Verdict {
        let connect = claim.connect;
        let has_keys =
            matches!(&self.rules, LoginRules::Users { by_key, .. } if !by_key.is_empty());
        let names_key = has_keys && !connect.nkey.is_empty();
        if connect.user.is_empty() || names_key || self.maps_certificates {
            return SILENT;
        }
        self.reject_with_delay(&connect.password)
    }

    fn reject_with_delay(&self, given: &Secret) -> Verdict {
        match self.hash_cost_max {
            Some(cost) => {
                let check = PasswordCheck::futile(given).beside(cost);
                Verdict::Check(check, Identity::default())
            }
            None => SILENT,
        }
    }

    fn decide(&self, compared: Compared, identity: Identity, given: &Secret) -> Verdict {
        match compared {
            Compared::Same => Verdict::Granted(identity),
            Compared::Different => self.reject_with_delay(given),
            Compared::Later(check) => {
                let cost = self.hash_cost_max.unwrap_or_default();
                Verdict::Check(check.beside(cost), identity)
            }
        }
    }

    /// Finds the user that a client claims to be. The flag is `true` if the client is treated as
    /// having no credentials.
    fn find(&self, claim: &Claim<'_>, tell: &mut dyn FnMut(String)) -> Option<(&User, bool)> {
        let LoginRules::Users {
            by_name,
            by_key,
            by_peer,
        } = &self.rules
        else {
            return None;
        };
        let connect = claim.connect;
        let has_no_password =
            connect.user.is_empty() && connect.password.is_empty() && connect.token.is_empty();
        let anonymous = self.anonymous.as_deref().filter(|_| has_no_password);
        // As in nats-server, the client's nkey is ignored if no nkey users are configured.
        if !by_key.is_empty() {
            if !connect.nkey.is_empty() {
                let user = by_key.get(&*connect.nkey)?;
                // A client need not prove ownership of the default user's key.
                return Some((user, self.anonymous.as_deref() == Some(&*connect.nkey)));
            }
            if let Some(user) = anonymous.and_then(|name| by_key.get(name)) {
                return Some((user, true));
            }
        }
        if has_no_password && connect.nkey.is_empty() && claim.peer.is_some() {
            let mut users = by_peer.iter();
            if let Some(user) = users.find(|user| user.is_process(claim.peer)) {
                return Some((user, false));
            }
        }
        if let Some(user) = by_name.get(&*connect.user)
            && user.is_process(claim.peer)
        {
            return Some((user, false));
        }
        if self.maps_certificates {
            return Some((find_by_certificate(by_name, claim, tell)?, false));
        }
        if let Some(user) = anonymous.and_then(|name| by_name.get(name)) {
            return Some((user, true));
        }
        Some((by_name.get(&*connect.user)?, false))
    }
}

impl LoginRules {
    fn new(auth: &Auth, old: Option<&LoginRules>) -> LoginRules {
        match auth {
            Auth::None => LoginRules::AllClients,
            Auth::Operators(trust) => {
                let old = match old {
                    Some(LoginRules::Tokens(old)) => Some(old),
                    _ => None,
                };
                LoginRules::Tokens(TokenRules::new(trust, old))
            }
            Auth::Token(token) => LoginRules::Token(Password::new(token)),
            Auth::UserPassword { user, password } => LoginRules::Single {
                user: user.as_str().into(),
                password: Password::new(password),
            },
            Auth::Users(users) => {
                let mut by_name = HashMap::new();
                let mut by_key = HashMap::new();
                let mut by_peer = Vec::new();
                for user in users {
                    let name: Arc<str> = user.name().into();
                    let (named, all) = match &user.credentials {
                        Credentials::Password { .. } | Credentials::Process { .. } => {
                            (Name::User(name.clone()), &mut by_name)
                        }
                        Credentials::Nkey(_) => (Name::Nkey(name.clone()), &mut by_key),
                    };
                    let before = old.and_then(|old| old.user(&named));
                    let before = before.filter(|before| before.written == *user);
                    let kept = before.map_or_else(|| Arc::new(User::new(user, named)), Arc::clone);
                    if matches!(kept.proof, Proof::Process(_)) {
                        by_peer.push(Arc::clone(&kept));
                    }
                    all.insert(name, kept);
                }
                LoginRules::Users {
                    by_name,
                    by_key,
                    by_peer,
                }
            }
        }
    }
}

impl LoginRules {
    pub(super) fn user(&self, name: &Name) -> Option<&Arc<User>> {
        match (self, name) {
            (LoginRules::Users { by_name, .. }, Name::User(name)) => by_name.get(name),
            (LoginRules::Users { by_key, .. }, Name::Nkey(key)) => by_key.get(key),
            _ => None,
        }
    }

    fn hash_cost_max(&self) -> Option<u32> {
        match self {
            LoginRules::AllClients | LoginRules::Tokens(_) => None,
            LoginRules::Token(password) | LoginRules::Single { password, .. } => password.cost(),
            LoginRules::Users { by_name, .. } => {
                let costs = by_name.values().filter_map(|user| match &user.proof {
                    Proof::Password(password) => password.cost(),
                    Proof::Signature | Proof::Process(_) => None,
                });
                costs.max()
            }
        }
    }

    /// Whether both admit exactly the same clients. Always `false` for modes with individual users.
    pub(super) fn admits_same_clients(&self, other: &LoginRules) -> bool {
        match (self, other) {
            (LoginRules::AllClients, LoginRules::AllClients) => true,
            (LoginRules::Token(token), LoginRules::Token(other)) => token == other,
            (
                LoginRules::Single { user, password },
                LoginRules::Single {
                    user: other_user,
                    password: other_password,
                },
            ) => user == other_user && password == other_password,
            _ => false,
        }
    }
}

impl User {
    fn new(user: &model::User, name: Name) -> User {
        let proof = match &user.credentials {
            Credentials::Password { password, .. } => Proof::Password(Password::new(password)),
            Credentials::Nkey(_) => Proof::Signature,
            Credentials::Process { rule, .. } => Proof::Process(*rule),
        };
        let subject = match &name {
            Name::User(name) => DistinguishedName::parse(name),
            Name::Nkey(_) | Name::Token(_) => None,
        };
        User {
            written: user.clone(),
            subject,
            identity: Identity {
                account: user.account,
                permissions: user
                    .permissions
                    .as_ref()
                    .map(|permissions| Arc::new(Permissions::new(permissions))),
                name: Some(name),
            },
            proof,
            proxy_required: user.proxy_required,
        }
    }

    /// Whether the peer credentials reported by the kernel match this user.
    fn is_process(&self, peer: Option<&Peer>) -> bool {
        matches!(&self.proof, Proof::Process(rule) if rule.admits(peer))
    }

    pub(super) fn may_come_by(&self, connection_type: ConnectionType) -> bool {
        self.written.may_come_by(connection_type)
    }
}

fn find_by_certificate<'d>(
    by_name: &'d HashMap<Arc<str>, Arc<User>>,
    claim: &Claim<'_>,
    tell: &mut dyn FnMut(String),
) -> Option<&'d User> {
    let may_come = |user: &&User| user.may_come_by(claim.connection_type);
    let by_text = |name: &str| by_name.get(name).map(|user| &**user).filter(may_come);
    let by_subject = |subject: &DistinguishedName| {
        let named = || {
            let users = by_name.iter().map(|(name, user)| (&**name, &**user));
            let users = users.filter(|(_, user)| may_come(user));
            users.filter_map(|(name, user)| Some((name, user, user.subject.as_ref()?)))
        };
        let same = named().find(|(.., name)| *name == subject);
        let reordered = || named().find(|(.., name)| name.has_same_names(subject));
        same.or_else(reordered).map(|(name, user, _)| (name, user))
    };
    let Some(certificate) = claim.certificate else {
        tell("User required in cert, no TLS connection state".to_owned());
        return None;
    };
    certificate.find(by_text, by_subject, tell)
}
