//! The addresses and credentials of one side of a migration (the old or the new servers), from
//! flags or from a `nats` CLI context.
//!
//! Invariant: errors and `Debug` output never contain a password, token or seed.

use crate::failure::{Failure, Result};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use trunkline_base::subject::is_publishable;
use trunkline_configuration::model::ResolverTls;
use trunkline_contexts::context::{Context, tls_file};
use trunkline_net::tls_files::ThisMachine;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;

pub(crate) struct Endpoint {
    pub(super) addresses: Vec<Address>,
    /// The JetStream API prefix. Neither this nor `inbox_prefix` has a trailing dot.
    pub(super) api_prefix: String,
    pub(super) inbox_prefix: String,
    /// The user requested TLS, so servers without TLS are rejected.
    pub(super) needs_tls: bool,
    pub(super) client_name: String,
    settings: Context,
    tls_files: ResolverTls,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
    /// The name that the server's certificate must match.
    pub(super) tls_name: String,
}

/// Returns `defaults` with one account's overrides applied.
pub(crate) fn with_overrides(
    defaults: &Context,
    fields: &BTreeMap<String, String>,
) -> Result<Context> {
    let mut merged = match fields.get("context") {
        Some(name) => Context::read(name).map_err(Failure::permanent)?,
        None => defaults.clone(),
    };
    if let Some(url) = fields.get("url") {
        merged.set_url(url);
    }

    let has_login = ["user", "token", "creds", "nkey"]
        .iter()
        .any(|field| fields.contains_key(*field));
    if has_login && merged.url.contains('@') {
        return Err(Failure::permanent("the URL also contains credentials"));
    }
    if has_login {
        merged.forget_login();
    }

    for (field, value) in fields {
        let setting = match &**field {
            "context" | "url" => continue,
            "user" => &mut merged.user,
            "password" => &mut merged.password,
            "token" => &mut merged.token,
            "creds" => &mut merged.creds,
            "nkey" => &mut merged.nkey,
            "cert" => &mut merged.cert,
            "key" => &mut merged.key,
            "ca" => &mut merged.ca,
            "jetstream_domain" => &mut merged.jetstream_domain,
            "inbox_prefix" => &mut merged.inbox_prefix,
            _ => {
                return Err(Failure::permanent(format!(
                    "a login has no field {field:?}"
                )));
            }
        };
        setting.clone_from(value);
    }
    Ok(merged)
}

impl Endpoint {
    pub(crate) fn new(mut settings: Context) -> Result<Endpoint> {
        let mut needs_tls =
            settings.tls_first || !settings.ca.is_empty() || !settings.cert.is_empty();
        let mut addresses = Vec::new();
        let urls = std::mem::take(&mut settings.url);

        // Reject an unescaped comma in a password. Otherwise part of the password would be parsed
        // as a host, then printed and resolved.
        if urls
            .split(',')
            .skip(1)
            .any(|url| url.contains('@') && !url.contains("://"))
        {
            return Err(Failure::permanent(
                "write a comma in a password as %2C, and begin each URL with nats://",
            ));
        }

        for url in urls.split(',').map(str::trim) {
            let (scheme, rest) = url.split_once("://").unwrap_or(("nats", url));
            if !["nats", "tls"].contains(&scheme) {
                return Err(Failure::permanent(
                    "a URL must begin with nats:// or tls://",
                ));
            }
            needs_tls |= scheme == "tls";

            let (userinfo, host_port) = rest.rsplit_once('@').unwrap_or(("", rest));
            let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
            match userinfo.split_once(':') {
                Some((user, password)) => {
                    settings.user = decoded(user);
                    settings.password = decoded(password);
                }
                None if userinfo.is_empty() => {}
                None => settings.token = decoded(userinfo),
            }

            let address = Address::parse(host_port.trim_end_matches('/'));
            addresses
                .push(address.ok_or_else(|| Failure::permanent("a URL needs HOST or HOST:PORT"))?);
        }

        // Report unusable credentials before anything is done.
        settings.login().map_err(Failure::permanent)?;
        let file = |field, setting| tls_file(field, setting).map_err(Failure::permanent);
        let tls_files = ResolverTls {
            ca_file: file("ca", &settings.ca)?,
            identity: file("cert", &settings.cert)?.zip(file("key", &settings.key)?),
            insecure: false,
        };
        if settings.cert.is_empty() != settings.key.is_empty() {
            return Err(Failure::permanent("give both a certificate and its key"));
        }

        let api_prefix = match (&*settings.jetstream_domain, &*settings.jetstream_api_prefix) {
            ("", "") => "$JS.API".to_owned(),
            ("", prefix) => prefix.trim_end_matches('.').to_owned(),
            (domain, _) => format!("$JS.{domain}.API"),
        };
        let inbox_prefix = match settings.inbox_prefix.trim_end_matches('.') {
            "" => "_INBOX".to_owned(),
            prefix => prefix.to_owned(),
        };
        for prefix in [&api_prefix, &inbox_prefix] {
            if !is_publishable(prefix.as_bytes()) {
                return Err(Failure::permanent(format!(
                    "{prefix:?} is not a valid subject"
                )));
            }
        }

        Ok(Endpoint {
            addresses,
            api_prefix,
            inbox_prefix,
            needs_tls,
            client_name: "trunkline migrate".to_owned(),
            settings,
            tls_files,
        })
    }

    pub(super) fn is_tls_first(&self) -> bool {
        self.settings.tls_first
    }

    /// Builds the TLS configuration. Rereads the files, because certificates may have been renewed.
    pub(super) fn tls(&self) -> Result<Arc<ClientConfig>> {
        let config =
            trunkline_net::https::client_config(&self.tls_files, |path| ThisMachine.read(path));
        config.map(Arc::new).map_err(Failure::permanent)
    }

    /// Returns the authentication fields of `CONNECT`.
    pub(super) fn auth_fields(&self, nonce: &str) -> Result<Value> {
        let login = self.settings.login().map_err(Failure::permanent)?;
        let mut fields = json!({});
        if !login.seed.is_empty() {
            let key = KeyPair::from_seed(&login.seed).expect("a context validates its seed");
            let signature = key.sign(nonce.as_bytes()).expect("a seed can sign");
            fields["sig"] = BASE64URL_NOPAD.encode(&signature).into();
            if login.jwt.is_empty() {
                fields["nkey"] = key.public_key().into();
            }
        }

        // The `nats` CLI treats a user without a password as a token.
        let (user, token) = if login.password.is_empty() && login.token.is_empty() {
            ("", &login.user)
        } else {
            (&*login.user, &login.token)
        };
        let texts = [
            ("jwt", &*login.jwt),
            ("user", user),
            ("pass", &login.password),
            ("auth_token", token),
        ];
        for (field, value) in texts.into_iter().filter(|(_, value)| !value.is_empty()) {
            fields[field] = value.into();
        }
        Ok(fields)
    }
}

impl Address {
    /// Parses `HOST`, `HOST:PORT` or `[ADDRESS]:PORT`.
    pub(super) fn parse(text: &str) -> Option<Address> {
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !text.ends_with(']') => (host, port.parse().ok()?),
            _ => (text, 4222),
        };
        let host = host.trim_matches(['[', ']']).to_owned();
        let tls_name = host.clone();
        (!host.is_empty()).then_some(Address {
            host,
            port,
            tls_name,
        })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.addresses).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(url: &str) -> Result<Endpoint> {
        let mut context = Context::default();
        context.set_url(url);
        Endpoint::new(context)
    }

    #[test]
    fn urls_have_addresses_and_a_login() {
        let own = endpoint("nats://me:p%40ss@a:1/, tls://[::1]").unwrap();
        let shown: Vec<_> = own.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["a:1", "[::1]:4222"]);
        assert!(own.needs_tls);
        assert_eq!(
            own.auth_fields("").unwrap(),
            json!({"user": "me", "pass": "p@ss"})
        );
        let auth_fields = endpoint("secret@a").unwrap().auth_fields("").unwrap();
        assert_eq!(auth_fields, json!({"auth_token": "secret"}));
    }

    #[test]
    fn a_wrong_url_is_not_repeated() {
        for url in [
            "nats://me:a@secret,b@c",
            "nats://me:secret",
            "secret://a",
            "nats://me:secret@",
            "",
        ] {
            let text = endpoint(url).unwrap_err().to_string();
            assert!(!text.contains("secret"), "{text}");
        }
    }
}
