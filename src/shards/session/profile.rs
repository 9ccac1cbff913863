//! A client's identity: its `CONNECT` options, its certificate, and the user that follows from
//! both.

use super::endpoint::Endpoint;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::log::ClientIdentity;
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::model::looks_like_jwt;
use trunkline_protocols::protocol::connect::ConnectOptions;
use trunkline_protocols::protocol::reply::quoted;
use trunkline_protocols::wire::tls::TlsInfo;
use trunkline_routing::account::{Account, Accounts};
use trunkline_routing::auth::{
    CertificateNames, Directory, Identity, LoginAttempt, TokenUser, UserName,
};

#[derive(Debug, Default)]
pub(super) struct Profile {
    /// Whether the profile represents a leaf node remote that this server dialled, and which
    /// therefore did not log in.
    pub(super) is_dialled_remote: bool,
    pub(super) options: Box<ConnectOptions>,
    /// The authenticated user. Valid once the client has been admitted.
    pub(super) identity: Identity,
    certificate: Option<Box<CertificateNames>>,
    /// The result of the TLS handshake, if there was one.
    tls: Option<Box<TlsInfo>>,
}

impl Profile {
    /// The authenticated or claimed user, without any secret (nats-server's `getRawAuthUser`).
    pub(super) fn user(&self) -> &str {
        match &self.identity.name {
            Some(UserName::User(name) | UserName::Nkey(name)) => name,
            Some(UserName::Token(user)) => user.display_name(),
            None => self.named_user(),
        }
    }

    /// The `user` field of `CONNECT`, or empty if it holds a token. Leaf nodes and some clients
    /// send their token there too.
    fn connect_user_field(&self) -> &str {
        let user = &*self.options.user;
        if user == self.options.token.expose() || looks_like_jwt(user.as_bytes()) {
            ""
        } else {
            user
        }
    }

    /// The user that `CONNECT` names, without any secret.
    pub(super) fn named_user(&self) -> &str {
        if !self.options.nkey.is_empty() {
            return &self.options.nkey;
        }

        match self.connect_user_field() {
            "" if !self.options.token.is_empty() => "[REDACTED]",
            user => user,
        }
    }

    pub(super) fn has_nkey(&self) -> bool {
        matches!(self.identity.name, Some(UserName::Nkey(_)))
    }

    /// The user's JWT claims, in operator mode.
    pub(super) fn token_user(&self) -> Option<&Arc<TokenUser>> {
        match &self.identity.name {
            Some(UserName::Token(user)) => Some(user),
            _ => None,
        }
    }

    /// The user JWT for monitoring pages and events. A bearer token is as good as a password, and
    /// is withheld.
    pub(super) fn displayable_jwt(&self) -> &str {
        match self.token_user() {
            Some(user) if !user.is_bearer && !user.is_delegated => self.options.jwt.expose(),
            _ => "",
        }
    }

    pub(super) fn tls(&self) -> Option<&TlsInfo> {
        self.tls.as_deref()
    }

    /// Records the result of the TLS handshake, including the client's certificate.
    pub(super) fn record_handshake(&mut self, tls: Box<TlsInfo>) {
        let leaf_cert = tls.peer.first();
        self.certificate = leaf_cert.map(|leaf_cert| Box::new(CertificateNames::from(leaf_cert)));
        self.tls = Some(tls);
    }

    /// Calls `f` with the client's credentials, for a query to the user directory.
    pub(super) fn with_login_attempt<T>(
        &self,
        endpoint: &Endpoint,
        directory: &Directory,
        now: Duration,
        f: impl FnOnce(&LoginAttempt<'_>) -> T,
    ) -> T {
        let nonce = directory.nonce(endpoint.number);
        f(&LoginAttempt {
            connect: &self.options,
            nonce: nonce.as_ref(),
            connection_type: endpoint.kind.public_type(),
            certificate: self.certificate.as_deref(),
            peer: endpoint.address.credentials(),
            address: match &endpoint.address {
                PeerAddress::Network(address) => Some(address.ip()),
                PeerAddress::Local(_) => None,
            },
            now,
        })
    }

    /// The claimed user, for the log.
    pub(super) fn claimed_user(&self) -> Option<String> {
        let options = &self.options;
        let user = self.connect_user_field();
        if !options.nkey.is_empty() {
            Some(format!("Nkey {}", quoted(options.nkey.as_bytes())))
        } else if !user.is_empty() {
            Some(format!("User {}", quoted(user.as_bytes())))
        } else if !options.token.is_empty() {
            Some("Token \"[REDACTED]\"".to_owned())
        } else {
            None
        }
    }

    /// The authenticated user, for the log.
    pub(super) fn authenticated_user(&self) -> String {
        match &self.identity.name {
            Some(UserName::User(name)) => format!("User {}", quoted(name.as_bytes())),
            Some(UserName::Nkey(key)) => format!("Nkey {}", quoted(key.as_bytes())),
            Some(UserName::Token(user)) if user.is_delegated => {
                format!("User {}", quoted(user.display_name().as_bytes()))
            }
            Some(UserName::Token(user)) => format!("JWT User {}", quoted(user.key.as_bytes())),
            None => self
                .claimed_user()
                .unwrap_or_else(|| "User \"N/A\"".to_owned()),
        }
    }

    /// The client's name in subsequent log lines: its program and its user.
    pub(super) fn log_identity(&self, accounts: &Accounts) -> ClientIdentity {
        let program = self.options.label();
        let (kind, user) = self.user_for_log();
        let account = accounts.name(self.identity.account);

        let mut parts = Vec::new();
        if !program.is_empty() {
            parts.push(quoted(program.as_bytes()));
        }
        if !kind.is_empty() {
            let label = accounts.get(self.identity.account).map(Account::log_name);
            let label = label.as_deref().unwrap_or(account);
            parts.push(quoted(format!("{label}/{kind}{user}").as_bytes()));
        }
        ClientIdentity::new(&parts.join(" - "), &program, account, user)
    }

    /// The prefix for the kind of credentials, and the user's name. Both are empty for an anonymous
    /// client.
    fn user_for_log(&self) -> (&'static str, &str) {
        let claimed = self.connect_user_field();
        match &self.identity.name {
            Some(UserName::User(name)) => ("user:", name),
            Some(UserName::Nkey(key)) => ("nkey:", key),
            Some(UserName::Token(user)) if user.is_delegated => ("user:", user.display_name()),
            Some(UserName::Token(user)) => ("jwt:", &user.key),
            None if !self.options.nkey.is_empty() => ("nkey:", &self.options.nkey),
            None if !claimed.is_empty() => ("user:", claimed),
            None if !self.options.token.is_empty() => ("token", ""),
            None => ("", ""),
        }
    }
}
