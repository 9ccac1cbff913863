//! Reads and stores account tokens (JWTs) through the configured resolver. Any call may block.
//!
//! A URL resolver must respond within 1.9 s, with at most 1 MiB, and its base URL must respond at
//! startup. Requests follow no redirects and use no proxy. A user name and password in the URL are
//! percent-decoded.

use crate::lookup::token_files;
use std::sync::Arc;
use trunkline_configuration::claims::{TOKEN_BYTES_MAX, extract_token};
use trunkline_configuration::model::{Resolver, Trust, TrustedAccount};
use trunkline_net::https;
use trunkline_net::tls_files::ThisMachine;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;
use trunkline_routing::auth::account_errors::NOT_FETCHED;
use ureq::Agent;

/// Splits a URL into the URL without credentials, and the credentials as an `Authorization` header
/// value.
fn split_credentials(url: &str) -> (String, Option<String>) {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let Some((login, _)) = authority.rsplit_once('@') else {
        return (url.to_owned(), None);
    };

    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let user_and_password: Vec<u8> =
        percent_encoding::percent_decode_str(&format!("{user}:{password}")).collect();
    let header = format!("Basic {}", data_encoding::BASE64.encode(&user_and_password));
    let bare_url = format!("{scheme}://{}", &rest[login.len() + 1..]);
    (bare_url, Some(header))
}

/// A resolver, ready for use.
#[derive(Debug)]
pub struct TokenSource {
    pub trust: Arc<Trust>,
    agent: Agent,
}

impl TokenSource {
    /// Prepares the resolver that `trust` configures.
    ///
    /// # Errors
    /// If a file of `resolver_tls` cannot be used.
    pub fn new(trust: &Arc<Trust>) -> Result<TokenSource, String> {
        let config = Agent::config_builder()
            .timeout_global(Some(Resolver::DEFAULT_TIMEOUT))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None)
            .build();

        let agent = match &trust.resolver {
            Resolver::Url { base, tls } if base.to_ascii_lowercase().starts_with("https:") => {
                https::agent(config, tls, |path| ThisMachine.read(path))
                    .map_err(|reason| format!("resolver_tls: {reason}"))?
            }
            _ => config.new_agent(),
        };
        Ok(TokenSource {
            trust: Arc::clone(trust),
            agent,
        })
    }

    /// Checks at startup that a URL resolver responds, as nats-server does.
    ///
    /// # Errors
    /// Why it does not respond.
    pub fn probe(&self) -> Result<(), String> {
        match &self.trust.resolver {
            Resolver::Url { base, .. } => self.get_body(base).map(drop),
            _ => Ok(()),
        }
    }

    /// Reads and verifies an account's token. A cache resolver consults only its files.
    ///
    /// # Errors
    /// Why there is no valid token.
    pub fn read(&self, key: &str) -> Result<Arc<TrustedAccount>, String> {
        let text = match &self.trust.resolver {
            Resolver::Memory => self
                .trust
                .preloads
                .get(key)
                .ok_or("account missing")?
                .clone(),
            Resolver::Url { base, .. } => self.get_body(&format!("{base}{key}"))?,
            Resolver::Full { directory, .. } => token_files::read(directory, key)?,
            Resolver::Cache { directory, ttl, .. } => {
                token_files::read_cached(directory, key, *ttl)?
            }
        };
        self.trust.verify(key, extract_token(&text))
    }

    /// Whether the resolver definitely has no token for an account. An unreadable or invalid token
    /// does not count as absent.
    pub fn is_missing(&self, key: &str) -> bool {
        let is_absent = match &self.trust.resolver {
            Resolver::Memory => true,
            Resolver::Url { base, .. } => self
                .send_get(&format!("{base}{key}"))
                .is_ok_and(|response| response.status() == 404),
            Resolver::Full { directory, .. } | Resolver::Cache { directory, .. } => {
                token_files::read(directory, key)
                    .is_err_and(|reason| reason == token_files::NOT_FOUND)
            }
        };
        is_absent && !self.trust.preloads.contains_key(key)
    }

    /// Returns an account's preloaded token from the configuration, unless the directory has a
    /// newer one.
    ///
    /// # Errors
    /// If the preloaded token is invalid.
    pub fn preload(&self, key: &str) -> Result<Option<Arc<TrustedAccount>>, String> {
        let Some(text) = self.trust.preloads.get(key) else {
            return Ok(None);
        };
        let token = self.trust.verify(key, text)?;
        Ok(self.is_newer(&token).then_some(token))
    }

    /// Whether a token should replace the one in the directory (nats-server `saveIfNewer`).
    pub fn is_newer(&self, token: &TrustedAccount) -> bool {
        let directory = self.trust.resolver.directory();
        let stored = directory.and_then(|_| self.read(token.key()).ok());
        stored.is_none_or(|stored| {
            let new = &token.claims.base;
            let old = &stored.claims.base;
            new.id != old.id && new.issued_at >= old.issued_at
        })
    }

    /// Whether a new token must be stored even though its account is not loaded. A cache stores it
    /// only if it already has a file for the account, since otherwise the old token would apply at
    /// the next login.
    pub fn stores_unloaded(&self, key: &str) -> bool {
        match &self.trust.resolver {
            Resolver::Memory | Resolver::Url { .. } => false,
            Resolver::Full { .. } => true,
            Resolver::Cache { directory, .. } => token_files::read(directory, key).is_ok(),
        }
    }

    /// Writes a token to the directory, if there is one.
    ///
    /// # Errors
    /// If the directory is full, or cannot be written.
    pub fn store(&self, account: &TrustedAccount) -> Result<(), String> {
        if let Resolver::Cache { directory, .. } = &self.trust.resolver {
            token_files::evict_for(directory, account.key())?;
        }
        let directory = self.trust.resolver.directory();
        directory.map_or(Ok(()), |directory| {
            token_files::save(directory, account.key(), &account.token)
        })
    }

    fn send_get(&self, url: &str) -> Result<ureq::http::Response<ureq::Body>, ureq::Error> {
        let (url, authorization) = split_credentials(url);
        let request = self.agent.get(url);
        match authorization {
            Some(authorization) => request.header("Authorization", authorization).call(),
            None => request.call(),
        }
    }

    fn get_body(&self, url: &str) -> Result<String, String> {
        let (display_url, _) = split_credentials(url);
        let to_error =
            |reason: &dyn std::fmt::Display| format!("{NOT_FETCHED} <{display_url:?}>: {reason}");
        let mut response = self.send_get(url).map_err(|error| to_error(&error))?;
        if response.status() != 200 {
            return Err(to_error(&response.status()));
        }

        let body = response
            .body_mut()
            .with_config()
            .limit(TOKEN_BYTES_MAX as u64 + 1);
        body.read_to_string().map_err(|error| to_error(&error))
    }
}
