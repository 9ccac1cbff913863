//! The user directory, which authenticates clients.
//!
//! The order of the checks and the rejection texts follow nats-server (`auth.go`).
//!
//! On a Unix socket, a client without credentials becomes the first user whose `peer_user` and
//! `peer_group` match its process. A client that names a user must match that user's. Such a user
//! has no password, and cannot be the `no_auth_user`.

use super::callout::{CALLOUT_CHANGED, CalloutRules, Delegation};
use super::certificate::CertificateNames;
use super::distinguished_name::DistinguishedName;
use super::identity::{Identity, UserName};
use super::login_failure::LoginFailure;
use super::nonce::{Nonce, NonceKey};
use super::oidc::{OidcRules, PresentedToken, TokenCheck, unmatched_token_error};
use super::password::{Comparison, Password, PasswordCheck};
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
use trunkline_base::peer_address::PeerCredentials;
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
    no_auth_user: Option<Box<str>>,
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
    SharedToken(Password),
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
    Operator(TokenRules),
}

/// A compiled user. A reload keeps the same `Arc` for an unchanged user.
#[derive(Debug)]
pub(super) struct User {
    pub(super) config: model::User,
    pub(super) identity: Identity,
    /// The user's name as a distinguished name, if it is one.
    subject: Option<DistinguishedName>,
    method: AuthMethod,
    pub(super) proxy_required: bool,
}

/// How a client authenticates as a user.
#[derive(Debug)]
enum AuthMethod {
    Password(Password),
    /// A signature of the nonce with the user's key.
    Signature,
    Process(PeerRule),
}

/// A login attempt: the client's `CONNECT` options, and what the server knows about the connection.
#[derive(Clone, Copy, Debug)]
pub struct LoginAttempt<'a> {
    pub connect: &'a ConnectOptions,
    pub nonce: Option<&'a Nonce>,
    pub connection_type: ConnectionType,
    /// The client's certificate, if it presented a valid one.
    pub certificate: Option<&'a CertificateNames>,
    /// The peer process, if the client connected over a Unix socket.
    pub peer: Option<&'a PeerCredentials>,
    /// The client's address, if it connected over the network.
    pub address: Option<IpAddr>,
    /// The time since the Unix epoch.
    pub now: Duration,
}

/// The outcome of authenticating a login attempt.
#[derive(Debug)]
pub enum Verdict {
    Granted(Identity),
    Rejected(Rejection),
    /// The client gets this identity if the check succeeds, and is rejected otherwise.
    CheckPassword(PasswordCheck, Identity),
    /// The client gets this identity if its token is valid.
    CheckToken(Box<TokenCheck>, Identity),
    /// An auth callout service decides. [`Directory::accept_callout`] validates its response.
    Delegated(Box<Delegation>),
}

/// Why a login was rejected. The reason is not sent to the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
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
        reason: String,
    },
    ProxyNotTrusted,
    ProxyRequired,
}

impl Rejection {
    /// The rejection of an OpenID Connect token.
    pub fn oidc(failure: LoginFailure, reason: &str) -> Rejection {
        Rejection::Forbidden(failure, format!("OIDC token rejected: {reason}"))
    }

    pub fn failure(&self) -> LoginFailure {
        match self {
            Rejection::Credentials(_) => LoginFailure::Credentials,
            Rejection::Token(failure, _) | Rejection::Forbidden(failure, _) => *failure,
            Rejection::NoAccount { reason, .. } => LoginFailure::from_account_error(reason),
            Rejection::ProxyNotTrusted | Rejection::ProxyRequired => LoginFailure::Restricted,
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Rejection::Credentials(text) => f.write_str(text),
            Rejection::Token(_, text) | Rejection::Forbidden(_, text) => f.write_str(text),
            Rejection::NoAccount { reason, .. } => write!(f, "Account JWT lookup error: {reason}"),
            Rejection::ProxyNotTrusted => f.write_str("proxy is not trusted"),
            Rejection::ProxyRequired => f.write_str("proxy connection required"),
        }
    }
}

/// Returned when a user's identity cannot be determined from the configuration alone.
pub(super) const DELEGATED: Rejection =
    Rejection::Credentials("an auth callout authorizes this user: ask the running server");

/// A rejection without a log line. nats-server logs nothing for most rejections.
const SILENT_REJECTION: Verdict = Verdict::Rejected(Rejection::Credentials(""));

impl Directory {
    /// Compiles the directory. Nonces are derived from `key`.
    pub fn new(access: &Access<'_>, key: NonceKey) -> Directory {
        Directory::compile(access, key, None)
    }

    /// Compiles the directory for a reloaded configuration. `key` must not change, because clients
    /// may still sign nonces that they have already received.
    pub fn reloaded(&self, access: &Access<'_>, key: NonceKey) -> Directory {
        Directory::compile(access, key, Some(self))
    }

    /// Returns a copy with these new, changed or removed accounts applied. For operator mode.
    pub fn with_accounts<'a>(
        &self,
        accounts: impl Iterator<Item = (AccountId, &'a model::Account)>,
    ) -> Directory {
        let mut next = self.clone();
        if let LoginRules::Operator(rules) = &mut next.rules {
            accounts.for_each(|(id, account)| rules.set_account(id, account));
        }
        next
    }

    fn compile(access: &Access<'_>, nonce_key: NonceKey, old: Option<&Directory>) -> Directory {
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
            || matches!(rules, LoginRules::Operator(_))
            || matches!(&rules, LoginRules::Users { by_key, .. } if !by_key.is_empty());
        Directory {
            hash_cost_max: rules.hash_cost_max(),
            rules,
            callout,
            oidc: OidcRules::new(access).map(Arc::new),
            no_auth_user: access.no_auth_user.map(Box::from),
            maps_certificates: access.maps_certificates,
            cert_mapped_types: access.cert_mapped_types,
            proxies,
            trusted_proxies: access.trusted_proxies.to_vec(),
            proxy_required: access.proxy_required,
            open_account: access.open_account,
            nonce_key: needs_nonce.then_some(nonce_key),
        }
    }

    /// Whether a client must authenticate before any other operation.
    pub fn requires_credentials(&self) -> bool {
        !matches!(self.rules, LoginRules::AllClients)
    }

    /// Whether users are defined by JWTs, either in operator mode or through an auth callout.
    pub fn accepts_jwts(&self) -> bool {
        matches!(self.rules, LoginRules::Operator(_)) || self.callout.is_some()
    }

    /// Whether OpenID Connect tokens are accepted.
    pub fn has_oidc(&self) -> bool {
        self.oidc.is_some()
    }

    /// Whether the first `INFO` asks for credentials. It does not if the configuration names a user
    /// for clients without credentials. Later `INFO`s always do.
    pub fn announces_credentials(&self) -> bool {
        let is_named = |name: &str| !is_default_user(name);
        self.requires_credentials() && !self.no_auth_user.as_deref().is_some_and(is_named)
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
    pub fn authenticate(&self, attempt: &LoginAttempt<'_>) -> Verdict {
        let connect = attempt.connect;
        let is_proxied = !connect.proxy_signature.is_empty() && !self.proxies.is_empty();
        if is_proxied
            && verify_proxy(&self.proxies, attempt.nonce, &connect.proxy_signature).is_err()
        {
            return Verdict::Rejected(Rejection::ProxyNotTrusted);
        }
        if let Some(token) = self.oidc.as_ref().and_then(|oidc| oidc.find_token(connect)) {
            return match self.oidc_identity(&token, attempt) {
                Ok(_) if self.proxy_required && !is_proxied => {
                    Verdict::Rejected(Rejection::ProxyRequired)
                }
                Ok(identity) => Verdict::CheckToken(Box::new(token.to_check()), identity),
                Err(rejection) => Verdict::Rejected(rejection),
            };
        }
        if let Some(verdict) = self.callout_verdict(attempt, is_proxied) {
            return verdict;
        }
        match self.authenticate_locally(attempt, is_proxied) {
            Verdict::Granted(identity) => Verdict::Granted(self.deny_callout_requests(identity)),
            Verdict::CheckPassword(check, identity) => {
                Verdict::CheckPassword(check, self.deny_callout_requests(identity))
            }
            Verdict::Rejected(rejection) => {
                let oidc_rejection = self
                    .oidc
                    .as_ref()
                    .and_then(|_| unmatched_token_error(connect));
                Verdict::Rejected(oidc_rejection.unwrap_or(rejection))
            }
            other => other,
        }
    }

    /// Builds the identity described by an OIDC token's claims. Rejects a name that matches a
    /// configured user, because the client would get that user's consumers, limits and
    /// `Nats-Sender`.
    pub(super) fn oidc_identity(
        &self,
        token: &PresentedToken<'_>,
        attempt: &LoginAttempt<'_>,
    ) -> Result<Identity, Rejection> {
        let oidc = self
            .oidc
            .as_ref()
            .expect("an OIDC token is found only if OIDC is configured");
        let identity = oidc.identity(token, attempt)?;
        let name: Arc<str> = identity.verified_name().into();
        let names = [UserName::User(Arc::clone(&name)), UserName::Nkey(name)];
        if names.iter().any(|name| self.rules.user(name).is_some()) {
            Err(Rejection::Forbidden(
                LoginFailure::Restricted,
                "OIDC token rejected: a configured user has its name; set name_prefix".to_owned(),
            ))
        } else {
            Ok(self.deny_callout_requests(identity))
        }
    }

    /// Validates the callout service's response for a delegated client. The accounts may have
    /// changed while the request was in flight, so the client's own credentials are checked again
    /// too.
    ///
    /// # Errors
    /// If the login is rejected.
    pub fn accept_callout(
        &self,
        grant: &Grant,
        delegation: &Delegation,
        attempt: &LoginAttempt<'_>,
    ) -> Result<Identity, Rejection> {
        match self.authenticate(attempt) {
            Verdict::Delegated(current) => current.revalidate(delegation, attempt.now)?,
            Verdict::Rejected(rejection) => return Err(rejection),
            Verdict::Granted(_) | Verdict::CheckPassword(..) | Verdict::CheckToken(..) => {
                return Err(CALLOUT_CHANGED);
            }
        }
        match (&self.rules, &self.callout) {
            (LoginRules::Operator(rules), _) => rules.accept_callout(grant, delegation, attempt),
            (_, Some(callout)) => callout.accept(grant, delegation, attempt),
            (_, None) => Err(Rejection::Credentials("There is no auth callout")),
        }
    }

    /// Looks up a configured user by name or nkey. Returns its definition and its identity.
    pub fn configured_user(&self, name: &str) -> Option<(&model::User, &Identity)> {
        let LoginRules::Users {
            by_name, by_key, ..
        } = &self.rules
        else {
            return None;
        };
        let user = by_name.get(name).or_else(|| by_key.get(name))?;
        Some((&user.config, &user.identity))
    }

    /// The identity that `user` would have after logging in. `user` is a name or an nkey. With OIDC
    /// or in operator mode, it is a token instead. Checks no credentials, because it is only used
    /// to explain permissions.
    ///
    /// # Errors
    /// If there is no such user, or an auth callout decides about it.
    pub fn identity_of(&self, user: &str, now: Duration) -> Result<Identity, Rejection> {
        let connect = ConnectOptions {
            token: Secret::new(user),
            ..ConnectOptions::default()
        };
        if let Some(oidc) = &self.oidc {
            let attempt = LoginAttempt {
                connect: &connect,
                nonce: None,
                connection_type: ConnectionType::Standard,
                certificate: None,
                peer: None,
                address: None,
                now,
            };
            if let Some(token) = oidc.find_token(&connect) {
                return self.oidc_identity(&token, &attempt);
            } else if let Some(rejection) = unmatched_token_error(&connect) {
                return Err(rejection);
            }
        }
        let identity = match &self.rules {
            LoginRules::Operator(rules) => {
                let user = Token::user(user).map_err(|error| {
                    Rejection::Token(LoginFailure::InvalidToken, error.to_string())
                })?;
                return rules.identity_of(&user, now);
            }
            LoginRules::Users { .. } => self
                .configured_user(user)
                .map(|(_, user_identity)| user_identity.clone()),
            LoginRules::Single {
                user: configured_name,
                ..
            } => (**configured_name == *user).then(Identity::default),
            LoginRules::AllClients | LoginRules::SharedToken(_) => Some(Identity::default()),
        };
        let identity = identity.filter(|identity| self.is_callout_exempt(user, identity.account));
        identity
            .map(|identity| self.deny_callout_requests(identity))
            .ok_or(match self.callout {
                Some(_) => DELEGATED,
                None => Rejection::Credentials("the configuration has no such user"),
            })
    }

    /// The verdict for a client that is subject to the configured callout, or `None` if it is
    /// exempt.
    fn callout_verdict(&self, attempt: &LoginAttempt<'_>, is_proxied: bool) -> Option<Verdict> {
        let callout = self.callout.as_ref()?;
        let found = self.find_user(attempt, &mut |_| {});
        let (name, account, proxy_required) = match (found, &self.rules) {
            (Some((user, _)), _) => (
                user.config.name(),
                user.identity.account,
                user.proxy_required,
            ),
            // A token proves no user name, so it never makes a client one of the callout's own
            // users.
            (None, LoginRules::SharedToken(_)) => ("", AccountId::GLOBAL, self.proxy_required),
            (None, _) => (
                &*attempt.connect.user,
                AccountId::GLOBAL,
                self.proxy_required,
            ),
        };
        if callout.exempts(name, account) {
            return None;
        }
        if proxy_required && !is_proxied {
            return Some(Verdict::Rejected(Rejection::ProxyRequired));
        }
        let default_user = found
            .filter(|(user, is_anonymous)| *is_anonymous && !is_default_user(user.config.name()))
            .map(|(user, _)| user.config.credentials.clone());
        Some(Verdict::Delegated(Box::new(Delegation {
            default_user,
            ..callout.delegation(is_proxied)
        })))
    }

    fn is_callout_exempt(&self, name: &str, account: AccountId) -> bool {
        self.callout
            .as_ref()
            .is_none_or(|callout| callout.exempts(name, account))
    }

    pub(super) fn deny_callout_requests(&self, identity: Identity) -> Identity {
        match &self.callout {
            Some(callout) => callout.deny_callout_requests(identity),
            None => identity,
        }
    }

    fn authenticate_locally(&self, attempt: &LoginAttempt<'_>, is_proxied: bool) -> Verdict {
        let connect = attempt.connect;
        match &self.rules {
            LoginRules::AllClients => Verdict::Granted(Identity {
                account: self.open_account,
                ..Identity::default()
            }),
            LoginRules::SharedToken(_) | LoginRules::Single { .. }
                if self.proxy_required && !is_proxied =>
            {
                Verdict::Rejected(Rejection::ProxyRequired)
            }
            LoginRules::SharedToken(token) => self.verdict_for(
                token.compare(&connect.token),
                Identity::default(),
                &connect.token,
            ),
            LoginRules::Single { user, password } => {
                let same_user = user.as_bytes().ct_eq(connect.user.as_bytes());
                let comparison = password.compare(&connect.password);
                if bool::from(same_user) {
                    self.verdict_for(comparison, Identity::default(), &connect.password)
                } else {
                    self.reject_unknown_user(attempt)
                }
            }
            LoginRules::Users { .. } => self.authenticate_user(attempt, is_proxied),
            LoginRules::Operator(rules) => rules
                .authenticate(attempt, is_proxied)
                .unwrap_or_else(Verdict::Rejected),
        }
    }

    /// The user that the client's certificate maps to, with nats-server's debug lines about the
    /// search. Returns `None` if certificates are not mapped to users.
    pub fn certificate_user(
        &self,
        attempt: &LoginAttempt<'_>,
    ) -> Option<(Option<Arc<str>>, Vec<String>)> {
        let mut log_lines = Vec::new();
        let found = self.find_user(attempt, &mut |line| log_lines.push(line));
        if log_lines.is_empty() {
            return None;
        }
        let user = match found.map(|(user, _)| &user.identity.name) {
            Some(Some(UserName::User(name))) => Some(Arc::clone(name)),
            _ => None,
        };
        Some((user, log_lines))
    }

    /// Whether a client's first operation may be something other than `CONNECT`. Such a client is
    /// authenticated as one without credentials. This requires a `no_auth_user` that has a name. An
    /// nkey user does not qualify.
    pub fn allows_clients_without_connect(&self, connection_type: ConnectionType) -> bool {
        let LoginRules::Users { by_name, .. } = &self.rules else {
            return false;
        };
        let user = self
            .no_auth_user
            .as_deref()
            .and_then(|name| by_name.get(name));
        user.is_some_and(|user| {
            let uses_peer_auth = matches!(user.method, AuthMethod::Process(_));
            !user.proxy_required && !uses_peer_auth && user.allows_connection_type(connection_type)
        })
    }

    pub(super) fn has_proxies(&self) -> bool {
        !self.proxies.is_empty()
    }

    /// Whether any proxy that `previous` trusted is no longer trusted.
    pub(super) fn dropped_any_proxy(&self, previous: &Directory) -> bool {
        let is_trusted = |proxy: &String| self.trusted_proxies.contains(proxy);
        !previous.trusted_proxies.iter().all(is_trusted)
    }

    pub(super) fn has_same_proxy_requirement(&self, other: &Directory) -> bool {
        self.proxy_required == other.proxy_required
    }

    fn authenticate_user(&self, attempt: &LoginAttempt<'_>, is_proxied: bool) -> Verdict {
        let connect = attempt.connect;
        let Some((user, is_anonymous)) = self.find_user(attempt, &mut |_| {}) else {
            return self.reject_unknown_user(attempt);
        };
        if !user.allows_connection_type(attempt.connection_type) {
            return self.reject_unknown_user(attempt);
        }
        if user.proxy_required && !is_proxied {
            return Verdict::Rejected(Rejection::ProxyRequired);
        }
        let identity = user.identity.clone();
        match &user.method {
            // A user that is authenticated by its process must always match the peer. Any other
            // user can be the default for clients without credentials.
            AuthMethod::Process(rule) if rule.matches(attempt.peer) => Verdict::Granted(identity),
            AuthMethod::Process(_) => self.reject_unknown_user(attempt),
            _ if is_anonymous => Verdict::Granted(identity),
            AuthMethod::Password(_) if self.lacks_certificate_for(user) => {
                self.reject_unknown_user(attempt)
            }
            AuthMethod::Password(password) => self.verdict_for(
                password.compare(&connect.password),
                identity,
                &connect.password,
            ),
            AuthMethod::Signature => {
                match verify_user(&connect.nkey, attempt.nonce, &connect.signature) {
                    Ok(()) => Verdict::Granted(identity),
                    Err(reason) => Verdict::Rejected(Rejection::Credentials(reason)),
                }
            }
        }
    }

    /// Whether this user's only credential is a certificate, although this listener does not map
    /// certificates to users. The default user for clients without credentials needs no proof.
    pub(super) fn lacks_certificate_for(&self, user: &User) -> bool {
        !self.maps_certificates
            && self.cert_mapped_types.is_only_credential_of(&user.config)
            && self.no_auth_user.as_deref() != Some(user.config.name())
    }

    /// Rejects a client whose user does not exist or may not log in this way.
    ///
    /// If bcrypt hashes are configured, the rejection takes as long as a hash comparison. Otherwise
    /// the timing would reveal which user names exist.
    fn reject_unknown_user(&self, attempt: &LoginAttempt<'_>) -> Verdict {
        let connect = attempt.connect;
        let has_keys =
            matches!(&self.rules, LoginRules::Users { by_key, .. } if !by_key.is_empty());
        let has_nkey = has_keys && !connect.nkey.is_empty();
        if connect.user.is_empty() || has_nkey || self.maps_certificates {
            return SILENT_REJECTION;
        }
        self.reject_with_delay(&connect.password)
    }

    fn reject_with_delay(&self, password: &Secret) -> Verdict {
        match self.hash_cost_max {
            Some(cost) => {
                let check = PasswordCheck::dummy(password).with_cost_max(cost);
                Verdict::CheckPassword(check, Identity::default())
            }
            None => SILENT_REJECTION,
        }
    }

    fn verdict_for(
        &self,
        comparison: Comparison,
        identity: Identity,
        password: &Secret,
    ) -> Verdict {
        match comparison {
            Comparison::Match => Verdict::Granted(identity),
            Comparison::Mismatch => self.reject_with_delay(password),
            Comparison::Deferred(check) => {
                let cost = self.hash_cost_max.unwrap_or_default();
                Verdict::CheckPassword(check.with_cost_max(cost), identity)
            }
        }
    }

    /// Finds the user that a client claims to be. The flag is `true` if the client is treated as
    /// having no credentials.
    fn find_user(
        &self,
        attempt: &LoginAttempt<'_>,
        log: &mut dyn FnMut(String),
    ) -> Option<(&User, bool)> {
        let LoginRules::Users {
            by_name,
            by_key,
            by_peer,
        } = &self.rules
        else {
            return None;
        };
        let connect = attempt.connect;
        let has_no_credentials =
            connect.user.is_empty() && connect.password.is_empty() && connect.token.is_empty();
        let no_auth_user = self.no_auth_user.as_deref().filter(|_| has_no_credentials);
        // As in nats-server, the client's nkey is ignored if no nkey users are configured.
        if !by_key.is_empty() {
            if !connect.nkey.is_empty() {
                let user = by_key.get(&*connect.nkey)?;
                // A client need not prove ownership of the default user's key.
                return Some((user, self.no_auth_user.as_deref() == Some(&*connect.nkey)));
            }
            if let Some(user) = no_auth_user.and_then(|name| by_key.get(name)) {
                return Some((user, true));
            }
        }
        if has_no_credentials && connect.nkey.is_empty() && attempt.peer.is_some() {
            let mut users = by_peer.iter();
            if let Some(user) = users.find(|user| user.matches_peer(attempt.peer)) {
                return Some((user, false));
            }
        }
        if let Some(user) = by_name.get(&*connect.user)
            && user.matches_peer(attempt.peer)
        {
            return Some((user, false));
        }
        if self.maps_certificates {
            return Some((find_by_certificate(by_name, attempt, log)?, false));
        }
        if let Some(user) = no_auth_user.and_then(|name| by_name.get(name)) {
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
                    Some(LoginRules::Operator(old)) => Some(old),
                    _ => None,
                };
                LoginRules::Operator(TokenRules::new(trust, old))
            }
            Auth::Token(token) => LoginRules::SharedToken(Password::new(token)),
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
                    let (key, map) = match &user.credentials {
                        Credentials::Password { .. } | Credentials::Process { .. } => {
                            (UserName::User(name.clone()), &mut by_name)
                        }
                        Credentials::Nkey(_) => (UserName::Nkey(name.clone()), &mut by_key),
                    };
                    let previous = old.and_then(|old| old.user(&key));
                    let previous = previous.filter(|previous| previous.config == *user);
                    let compiled =
                        previous.map_or_else(|| Arc::new(User::new(user, key)), Arc::clone);
                    if matches!(compiled.method, AuthMethod::Process(_)) {
                        by_peer.push(Arc::clone(&compiled));
                    }
                    map.insert(name, compiled);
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
    pub(super) fn user(&self, name: &UserName) -> Option<&Arc<User>> {
        match (self, name) {
            (LoginRules::Users { by_name, .. }, UserName::User(name)) => by_name.get(name),
            (LoginRules::Users { by_key, .. }, UserName::Nkey(key)) => by_key.get(key),
            _ => None,
        }
    }

    fn hash_cost_max(&self) -> Option<u32> {
        match self {
            LoginRules::AllClients | LoginRules::Operator(_) => None,
            LoginRules::SharedToken(password) | LoginRules::Single { password, .. } => {
                password.cost()
            }
            LoginRules::Users { by_name, .. } => {
                let costs = by_name.values().filter_map(|user| match &user.method {
                    AuthMethod::Password(password) => password.cost(),
                    AuthMethod::Signature | AuthMethod::Process(_) => None,
                });
                costs.max()
            }
        }
    }

    /// Whether both admit exactly the same clients. Always `false` for modes with individual users.
    pub(super) fn admits_same_clients(&self, other: &LoginRules) -> bool {
        match (self, other) {
            (LoginRules::AllClients, LoginRules::AllClients) => true,
            (LoginRules::SharedToken(token), LoginRules::SharedToken(other)) => token == other,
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
    fn new(user: &model::User, name: UserName) -> User {
        let method = match &user.credentials {
            Credentials::Password { password, .. } => AuthMethod::Password(Password::new(password)),
            Credentials::Nkey(_) => AuthMethod::Signature,
            Credentials::Process { rule, .. } => AuthMethod::Process(*rule),
        };
        let subject = match &name {
            UserName::User(name) => DistinguishedName::parse(name),
            UserName::Nkey(_) | UserName::Token(_) => None,
        };
        User {
            config: user.clone(),
            subject,
            identity: Identity {
                account: user.account,
                permissions: user
                    .permissions
                    .as_ref()
                    .map(|permissions| Arc::new(Permissions::new(permissions))),
                name: Some(name),
            },
            method,
            proxy_required: user.proxy_required,
        }
    }

    /// Whether the peer credentials reported by the kernel match this user.
    fn matches_peer(&self, peer: Option<&PeerCredentials>) -> bool {
        matches!(&self.method, AuthMethod::Process(rule) if rule.matches(peer))
    }

    pub(super) fn allows_connection_type(&self, connection_type: ConnectionType) -> bool {
        self.config.allows_connection_type(connection_type)
    }
}

fn find_by_certificate<'d>(
    by_name: &'d HashMap<Arc<str>, Arc<User>>,
    attempt: &LoginAttempt<'_>,
    log: &mut dyn FnMut(String),
) -> Option<&'d User> {
    let is_allowed = |user: &&User| user.allows_connection_type(attempt.connection_type);
    let by_text = |name: &str| by_name.get(name).map(|user| &**user).filter(is_allowed);
    let by_subject = |subject: &DistinguishedName| {
        let candidates = || {
            let users = by_name.iter().map(|(name, user)| (&**name, &**user));
            let users = users.filter(|(_, user)| is_allowed(user));
            users.filter_map(|(name, user)| Some((name, user, user.subject.as_ref()?)))
        };
        let exact = candidates().find(|(.., name)| *name == subject);
        let reordered = || candidates().find(|(.., name)| name.eq_ignoring_order(subject));
        exact.or_else(reordered).map(|(name, user, _)| (name, user))
    };
    let Some(certificate) = attempt.certificate else {
        log("User required in cert, no TLS connection state".to_owned());
        return None;
    };
    certificate.find_user(by_text, by_subject, log)
}
