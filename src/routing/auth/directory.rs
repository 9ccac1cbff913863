//! The user directory, which authenticates clients.
//!
//! The order of the checks and the rejection texts follow nats-server (`auth.go`).

use super::callout::{CALLOUT_CHANGED, CalloutRules, Delegation};
use super::certificate::CertificateNames;
use super::identity::{Identity, UserName};
use super::login_failure::LoginFailure;
use super::nonce::{Nonce, NonceKey};
use super::oidc::{OidcRules, PresentedToken, TokenCheck, unmatched_token_error};
use super::password::{Comparison, Password, PasswordCheck};
use super::rejection::{DELEGATED, Rejection};
use super::signature::{is_signed_by_proxy, verify_user};
use super::tokens::TokenRules;
use super::users::{AuthMethod, Claim, User, Users};
use nkeys::KeyPair;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use subtle::ConstantTimeEq;
use trunkline_base::ids::{AccountId, ClientNumber};
use trunkline_base::peer_address::PeerCredentials;
use trunkline_configuration::claims::Token;
use trunkline_configuration::claims::authorization::Grant;
use trunkline_configuration::model::{
    self, Access, Auth, CertMappedTypes, ConnectionType, Secret, is_default_user,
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
    pub(super) proxy_required: bool,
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
    Single { user: Box<str>, password: Password },
    Users(Users),
    Operator(TokenRules),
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
            for (id, account) in accounts {
                rules.set_account(id, account);
            }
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
            || rules.users().is_some_and(Users::has_nkeys);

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
        self.requires_credentials() && self.no_auth_user.as_deref().is_none_or(is_default_user)
    }

    /// The number of keys that a proxy's signature is checked against.
    pub fn proxy_count(&self) -> usize {
        self.proxies.len()
    }

    /// The nonce for a client, if a user or proxy could sign it.
    pub fn nonce(&self, client: ClientNumber) -> Option<Nonce> {
        self.nonce_key.as_ref().map(|key| key.nonce(client))
    }

    /// Whether the client claims to come through a proxy. The claim is ignored if no proxies are
    /// trusted. [`Directory::authenticate`] verifies it.
    pub(super) fn claims_proxy(&self, connect: &ConnectOptions) -> bool {
        !connect.proxy_signature.is_empty() && !self.proxies.is_empty()
    }

    /// Authenticates a `CONNECT`.
    pub fn authenticate(&self, attempt: &LoginAttempt<'_>) -> Verdict {
        let connect = attempt.connect;
        let is_proxied = self.claims_proxy(connect);
        if is_proxied && !is_signed_by_proxy(&self.proxies, attempt.nonce, &connect.proxy_signature)
        {
            return Verdict::Rejected(Rejection::ProxyNotTrusted);
        }

        // A token from a configured OIDC issuer takes precedence, and then the callout.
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
            // An OIDC token from an unknown issuer is the more useful reason to log.
            Verdict::Rejected(rejection) if self.has_oidc() => {
                Verdict::Rejected(unmatched_token_error(connect).unwrap_or(rejection))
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
            let reason = "a configured user has its name; set name_prefix";
            return Err(Rejection::oidc(LoginFailure::Restricted, reason));
        }
        Ok(self.deny_callout_requests(identity))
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
        let user = self.rules.users()?.get_by_name_or_key(name)?;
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
                let user = Token::user(user)
                    .map_err(|error| Rejection::invalid_token(error.to_string()))?;
                return rules.identity_of(&user, now);
            }
            LoginRules::Users(users) => users
                .get_by_name_or_key(user)
                .map(|user| user.identity.clone()),
            LoginRules::Single { user: name, .. } => (**name == *user).then(Identity::default),
            LoginRules::AllClients | LoginRules::SharedToken(_) => Some(Identity::default()),
        };

        match (&self.callout, identity) {
            (None, Some(identity)) => Ok(identity),
            (None, None) => Err(Rejection::Credentials("the configuration has no such user")),
            (Some(callout), Some(identity)) if callout.exempts(user, identity.account) => {
                Ok(callout.deny_callout_requests(identity))
            }
            (Some(_), _) => Err(DELEGATED),
        }
    }

    /// The verdict for a client that is subject to the configured callout, or `None` if it is
    /// exempt.
    fn callout_verdict(&self, attempt: &LoginAttempt<'_>, is_proxied: bool) -> Option<Verdict> {
        let callout = self.callout.as_ref()?;
        let claim = self.find_user(attempt, &mut drop);
        let user = claim.map(|claim| claim.user);
        let name = match (user, &self.rules) {
            (Some(user), _) => user.config.name(),
            // A token proves no user name, so it never makes a client one of the callout's own
            // users.
            (None, LoginRules::SharedToken(_)) => "",
            (None, _) => &attempt.connect.user,
        };
        let account = user.map_or(AccountId::GLOBAL, |user| user.identity.account);
        if callout.exempts(name, account) {
            return None;
        }

        let proxy_required = user.map_or(self.proxy_required, |user| user.config.proxy_required);
        if proxy_required && !is_proxied {
            return Some(Verdict::Rejected(Rejection::ProxyRequired));
        }

        let mut delegation = callout.delegation(is_proxied);
        if let Some(claim) = claim
            && claim.is_anonymous
            && !is_default_user(name)
        {
            delegation.default_user = Some(claim.user.config.credentials.clone());
        }
        Some(Verdict::Delegated(Box::new(delegation)))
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
            LoginRules::SharedToken(token) => {
                let comparison = token.compare(&connect.token);
                self.verdict_for(comparison, Identity::default(), &connect.token)
            }
            LoginRules::Single { user, password } => {
                // Compare both, so that the timing does not reveal which one is wrong.
                let same_user = user.as_bytes().ct_eq(connect.user.as_bytes());
                let comparison = password.compare(&connect.password);
                if bool::from(same_user) {
                    self.verdict_for(comparison, Identity::default(), &connect.password)
                } else {
                    self.reject_unknown_user(attempt)
                }
            }
            LoginRules::Users(_) => self.authenticate_user(attempt, is_proxied),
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

        let user = match found.map(|claim| &claim.user.identity.name) {
            Some(Some(UserName::User(name))) => Some(Arc::clone(name)),
            _ => None,
        };
        Some((user, log_lines))
    }

    /// Whether a client's first operation may be something other than `CONNECT`. Such a client is
    /// authenticated as one without credentials. This requires a `no_auth_user` that has a name. An
    /// nkey user does not qualify.
    pub fn allows_clients_without_connect(&self, connection_type: ConnectionType) -> bool {
        if let Some(users) = self.rules.users()
            && let Some(name) = self.no_auth_user.as_deref()
            && let Some(user) = users.by_name.get(name)
        {
            return !user.config.proxy_required
                && !user.is_process()
                && user.config.allows_connection_type(connection_type);
        }
        false
    }

    /// Whether any proxy that `previous` trusted is no longer trusted.
    pub(super) fn dropped_any_proxy(&self, previous: &Directory) -> bool {
        let trusted = &self.trusted_proxies;
        !previous
            .trusted_proxies
            .iter()
            .all(|proxy| trusted.contains(proxy))
    }

    fn authenticate_user(&self, attempt: &LoginAttempt<'_>, is_proxied: bool) -> Verdict {
        let connect = attempt.connect;
        let Some(Claim { user, is_anonymous }) = self.find_user(attempt, &mut drop) else {
            return self.reject_unknown_user(attempt);
        };
        if !user.config.allows_connection_type(attempt.connection_type) {
            return self.reject_unknown_user(attempt);
        }
        if user.config.proxy_required && !is_proxied {
            return Verdict::Rejected(Rejection::ProxyRequired);
        }

        // A user that is authenticated by its process must always match the peer. Any other user
        // can be the default for clients without credentials.
        let identity = user.identity.clone();
        if is_anonymous && !user.is_process() {
            return Verdict::Granted(identity);
        }

        match &user.method {
            AuthMethod::Process(rule) if rule.matches(attempt.peer) => Verdict::Granted(identity),
            AuthMethod::Process(_) => self.reject_unknown_user(attempt),
            AuthMethod::Password(_) if self.lacks_certificate_for(user) => {
                self.reject_unknown_user(attempt)
            }
            AuthMethod::Password(password) => {
                let comparison = password.compare(&connect.password);
                self.verdict_for(comparison, identity, &connect.password)
            }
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
        let has_nkey = !connect.nkey.is_empty() && self.rules.users().is_some_and(Users::has_nkeys);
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

    /// Finds the configured user that a client claims to be.
    fn find_user(
        &self,
        attempt: &LoginAttempt<'_>,
        log: &mut dyn FnMut(String),
    ) -> Option<Claim<'_>> {
        let users = self.rules.users()?;
        users.find(
            attempt,
            self.no_auth_user.as_deref(),
            self.maps_certificates,
            log,
        )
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
                LoginRules::Users(Users::new(users, old.and_then(LoginRules::users)))
            }
        }
    }

    /// The list of users, in the mode that has one.
    pub(super) fn users(&self) -> Option<&Users> {
        match self {
            LoginRules::Users(users) => Some(users),
            _ => None,
        }
    }

    pub(super) fn user(&self, name: &UserName) -> Option<&Arc<User>> {
        self.users()?.get(name)
    }

    fn hash_cost_max(&self) -> Option<u32> {
        match self {
            LoginRules::AllClients | LoginRules::Operator(_) => None,
            LoginRules::SharedToken(password) | LoginRules::Single { password, .. } => {
                password.cost()
            }
            LoginRules::Users(users) => users.iter().filter_map(|user| user.hash_cost()).max(),
        }
    }

    /// Whether these rules have the single user `name`, whose clients under `old` may stay if their
    /// password is valid. A single user whose password is replaced in one step counts as removed,
    /// as in nats-server.
    pub(super) fn keeps_single_user(&self, name: &str, old: &LoginRules) -> bool {
        let LoginRules::Single { user, password } = self else {
            return false;
        };
        let is_replaced =
            matches!(old, LoginRules::Single { password: old, .. } if !password.overlaps(old));
        **user == *name && !is_replaced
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
