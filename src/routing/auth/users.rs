//! The users that the configuration lists, and which of them a client claims to be.
//!
//! On a Unix socket, a client without credentials becomes the first user whose `peer_user` and
//! `peer_group` match its process. A client that names a user must match that user's. Such a user
//! has no password, and cannot be the `no_auth_user`.

use super::directory::LoginAttempt;
use super::distinguished_name::DistinguishedName;
use super::identity::{Identity, UserName};
use super::password::Password;
use super::permissions::Permissions;
use std::collections::HashMap;
use std::sync::Arc;
use trunkline_base::peer_address::PeerCredentials;
use trunkline_configuration::model::{self, Credentials, PeerRule};

#[derive(Clone, Debug, Default)]
pub(super) struct Users {
    pub(super) by_name: HashMap<Arc<str>, Arc<User>>,
    by_key: HashMap<Arc<str>, Arc<User>>,
    /// The users of `by_name` that authenticate by peer process credentials, in configuration
    /// order.
    by_peer: Vec<Arc<User>>,
}

/// A compiled user. A reload keeps the same `Arc` for an unchanged user.
#[derive(Debug)]
pub(super) struct User {
    pub(super) config: model::User,
    pub(super) identity: Identity,
    /// The user's name as a distinguished name, if it is one.
    subject: Option<DistinguishedName>,
    pub(super) method: AuthMethod,
}

/// How a client authenticates as a user.
#[derive(Debug)]
pub(super) enum AuthMethod {
    Password(Password),
    /// A signature of the nonce with the user's key.
    Signature,
    Process(PeerRule),
}

/// The user that a client claims to be. Its credentials have not been checked yet.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) user: &'a User,
    /// Whether the client is treated as having no credentials, and so gets the `no_auth_user`.
    pub(super) is_anonymous: bool,
}

impl Users {
    /// Compiles the users, and shares the unchanged ones with `old`.
    pub(super) fn new(configured: &[model::User], old: Option<&Users>) -> Users {
        let mut users = Users::default();
        for config in configured {
            let name: Arc<str> = config.name().into();
            let (key, map) = match &config.credentials {
                Credentials::Password { .. } | Credentials::Process { .. } => {
                    (UserName::User(name.clone()), &mut users.by_name)
                }
                Credentials::Nkey(_) => (UserName::Nkey(name.clone()), &mut users.by_key),
            };
            let user = match old.and_then(|old| old.get(&key)) {
                Some(previous) if previous.config == *config => Arc::clone(previous),
                _ => Arc::new(User::new(config, key)),
            };

            if user.is_process() {
                users.by_peer.push(Arc::clone(&user));
            }
            map.insert(name, user);
        }
        users
    }

    pub(super) fn get(&self, name: &UserName) -> Option<&Arc<User>> {
        match name {
            UserName::User(name) => self.by_name.get(name),
            UserName::Nkey(key) => self.by_key.get(key),
            UserName::Token(_) => None,
        }
    }

    /// The user with this name, or else with this nkey.
    pub(super) fn get_by_name_or_key(&self, name: &str) -> Option<&Arc<User>> {
        self.by_name.get(name).or_else(|| self.by_key.get(name))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<User>> {
        self.by_name.values().chain(self.by_key.values())
    }

    pub(super) fn has_nkeys(&self) -> bool {
        !self.by_key.is_empty()
    }

    /// Finds the user that a client claims to be. `log` receives the lines about the search by
    /// certificate.
    pub(super) fn find(
        &self,
        attempt: &LoginAttempt<'_>,
        no_auth_user: Option<&str>,
        maps_certificates: bool,
        log: &mut dyn FnMut(String),
    ) -> Option<Claim<'_>> {
        let claim = |user, is_anonymous| Some(Claim { user, is_anonymous });
        let connect = attempt.connect;
        let has_credentials =
            !connect.user.is_empty() || !connect.password.is_empty() || !connect.token.is_empty();
        let default_name = if has_credentials { None } else { no_auth_user };

        // As in nats-server, the client's nkey is ignored if no nkey users are configured.
        if self.has_nkeys() && !connect.nkey.is_empty() {
            // A client need not prove ownership of the default user's key.
            let is_default = no_auth_user == Some(&*connect.nkey);
            return claim(self.by_key.get(&*connect.nkey)?, is_default);
        }
        if let Some(user) = default_name.and_then(|name| self.by_key.get(name)) {
            return claim(user, true);
        }

        // A matching peer process takes precedence over certificates and a named default user.
        if !has_credentials
            && connect.nkey.is_empty()
            && attempt.peer.is_some()
            && let Some(user) = self
                .by_peer
                .iter()
                .find(|user| user.matches_peer(attempt.peer))
        {
            return claim(user, false);
        }
        let named_user = self.by_name.get(&*connect.user);
        if let Some(user) = named_user
            && user.matches_peer(attempt.peer)
        {
            return claim(user, false);
        }

        if maps_certificates {
            return claim(self.find_by_certificate(attempt, log)?, false);
        }
        if let Some(user) = default_name.and_then(|name| self.by_name.get(name)) {
            return claim(user, true);
        }
        claim(named_user?, false)
    }

    fn find_by_certificate(
        &self,
        attempt: &LoginAttempt<'_>,
        log: &mut dyn FnMut(String),
    ) -> Option<&User> {
        let Some(certificate) = attempt.certificate else {
            log("User required in cert, no TLS connection state".to_owned());
            return None;
        };

        let is_allowed = |user: &&User| user.config.allows_connection_type(attempt.connection_type);
        let by_text = |name: &str| self.by_name.get(name).map(Arc::as_ref).filter(is_allowed);
        let by_subject = |subject: &DistinguishedName| {
            // Prefer a user whose name has its parts in the certificate's order.
            let mut users = self.by_name.values().map(Arc::as_ref).filter(is_allowed);
            let exact = users
                .clone()
                .find(|user| user.subject.as_ref() == Some(subject));
            let user = exact.or_else(|| users.find(|user| user.has_reordered_subject(subject)))?;
            Some((user.config.name(), user))
        };
        certificate.find_user(by_text, by_subject, log)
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
        }
    }

    /// Whether the user is authenticated by its peer process.
    pub(super) fn is_process(&self) -> bool {
        matches!(self.method, AuthMethod::Process(_))
    }

    /// The bcrypt cost of the user's password, if it is hashed.
    pub(super) fn hash_cost(&self) -> Option<u32> {
        match &self.method {
            AuthMethod::Password(password) => password.cost(),
            AuthMethod::Signature | AuthMethod::Process(_) => None,
        }
    }

    fn has_reordered_subject(&self, subject: &DistinguishedName) -> bool {
        matches!(&self.subject, Some(name) if name.eq_ignoring_order(subject))
    }

    /// Whether the peer credentials reported by the kernel match this user.
    fn matches_peer(&self, peer: Option<&PeerCredentials>) -> bool {
        matches!(&self.method, AuthMethod::Process(rule) if rule.matches(peer))
    }
}
