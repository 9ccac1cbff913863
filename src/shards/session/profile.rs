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
use trunkline_routing::auth::{CertificateNames, Claim, Directory, Identity, Name, TokenUser};

#[derive(Debug, Default)]
pub(super) struct Profile {
    /// Whether the profile represents a leaf node remote that this server dialled, and which
    /// therefore did not log in.
    pub(super) is_remote: bool,
    pub(super) options: Box<ConnectOptions>,
    /// The authenticated user. Valid once the client has been admitted.
    pub(super) identity: Identity,
    certificate: Option<Box<CertificateNames>>,
    /// The result of the TLS handshake, if there was one.
    secured: Option<Box<TlsInfo>>,
}

impl Profile {
    /// The authenticated or claimed user, without any secret (nats-server's `getRawAuthUser`).
    pub(super) fn user(&self) -> &str {
        match &self.identity.name {
            Some(Name::User(name) | Name::Nkey(name)) => name,
            Some(Name::Token(user)) => user.label(),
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
        // The boolean is `true` if there is no token.
        match (self.connect_user_field(), self.options.token.is_empty()) {
            ("", true) => "",
            ("", false) => "[REDACTED]",
            (user, _) => user,
        }
    }

    pub(super) fn has_nkey(&self) -> bool {
        matches!(self.identity.name, Some(Name::Nkey(_)))
    }

    /// The user's JWT claims, in operator mode.
    pub(super) fn token_user(&self) -> Option<&Arc<TokenUser>> {
        match &self.identity.name {
            Some(Name::Token(user)) => Some(user),
            _ => None,
        }
    }

    /// The user JWT for monitoring pages and events. A bearer token is as good as a password, and
    /// is withheld.
    pub(super) fn shown_token(&self) -> &str {
        match self.token_user() {
            Some(user) if !user.is_bearer && !user.is_delegated => self.options.jwt.expose(),
            _ => "",
        }
    }

    pub(super) fn secured(&self) -> Option<&TlsInfo> {
        self.secured.as_deref()
    }

    /// Records the result of the TLS handshake, including the client's certificate.
    pub(super) fn note_handshake(&mut self, secured: Box<TlsInfo>) {
        let own = secured.peer.first();
        self.certificate = own.map(|own| Box::new(CertificateNames::from(own)));
        self.secured = Some(secured);
    }

    /// Calls `ask` with the client's credentials, for a query to the user directory.
    pub(super) fn claim<T>(
        &self,
        endpoint: &Endpoint,
        directory: &Directory,
        now: Duration,
        ask: impl FnOnce(&Claim<'_>) -> T,
    ) -> T {
        let nonce = directory.nonce(endpoint.number);
        ask(&Claim {
            connect: &self.options,
            nonce: nonce.as_ref(),
            connection_type: endpoint.kind.as_named(),
            certificate: self.certificate.as_deref(),
            peer: endpoint.address.peer(),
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
        Some(
            match (
                &*options.nkey,
                self.connect_user_field(),
                options.token.is_empty(),
            ) {
                ("", "", true) => return None,
                ("", "", false) => "Token \"[REDACTED]\"".to_owned(),
                ("", user, _) => format!("User {}", quoted(user.as_bytes())),
                (nkey, ..) => format!("Nkey {}", quoted(nkey.as_bytes())),
            },
        )
    }

    /// The authenticated user, for the log.
    pub(super) fn proven_user(&self) -> String {
        match &self.identity.name {
            Some(Name::User(name)) => format!("User {}", quoted(name.as_bytes())),
            Some(Name::Nkey(key)) => format!("Nkey {}", quoted(key.as_bytes())),
            Some(Name::Token(user)) if user.is_delegated => {
                format!("User {}", quoted(user.label().as_bytes()))
            }
            Some(Name::Token(user)) => format!("JWT User {}", quoted(user.key.as_bytes())),
            None => self
                .claimed_user()
                .unwrap_or_else(|| "User \"N/A\"".to_owned()),
        }
    }

    /// The client's name in subsequent log lines: its program and its user.
    pub(super) fn party(&self, accounts: &Accounts) -> ClientIdentity {
        let options = &self.options;
        let program = options.label();
        let (kind, user) = match (
            &self.identity.name,
            &*options.nkey,
            self.connect_user_field(),
        ) {
            (Some(Name::User(name)), ..) => ("user:", name.to_string()),
            (Some(Name::Nkey(key)), ..) => ("nkey:", key.to_string()),
            (Some(Name::Token(user)), ..) if user.is_delegated => {
                ("user:", user.label().to_owned())
            }
            (Some(Name::Token(user)), ..) => ("jwt:", user.key.to_string()),
            (None, "", "") if options.token.is_empty() => ("", String::new()),
            (None, "", "") => ("token", String::new()),
            (None, "", user) => ("user:", user.to_owned()),
            (None, nkey, _) => ("nkey:", nkey.to_owned()),
        };
        let account = accounts.name(self.identity.account).to_owned();
        let label = accounts.get(self.identity.account).map(Account::label);
        let label = label.as_ref().unwrap_or(&account);
        let place = match kind {
            "" => String::new(),
            kind => format!("{label}/{kind}{user}"),
        };
        let parts = [program.as_str(), &place];
        let parts = parts.iter().filter(|part| !part.is_empty());
        let shown: Vec<String> = parts.map(|part| quoted(part.as_bytes())).collect();
        ClientIdentity::new(&shown.join(" - "), &program, &account, &user)
    }
}
