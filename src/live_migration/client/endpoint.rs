//! The addresses and credentials of one side of a migration (the old or the new servers), from
//! flags or from a `nats` CLI context.
//!
//! Invariant: errors and `Debug` output never contain a password, token or seed.

use crate::failure::{Failure, Result};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trunkline_base::subject::is_publishable;
use trunkline_configuration::claims::{extract_seed, extract_token};
use trunkline_configuration::model::ResolverTls;
use trunkline_net::tls_files::ThisMachine;
use trunkline_protocols::wire::tls::acceptor::TlsEnv;

/// The fields of a context file. An empty string means unset.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub(crate) url: String,
    token: String,
    user: String,
    password: String,
    pub(crate) creds: String,
    pub(crate) nkey: String,
    user_jwt: String,
    user_seed: String,
    pub(crate) cert: String,
    pub(crate) key: String,
    pub(crate) ca: String,
    pub(crate) tls_first: bool,
    pub(crate) jetstream_domain: String,
    jetstream_api_prefix: String,
    pub(crate) inbox_prefix: String,
    nsc: String,
    socks_proxy: String,
}

pub(crate) struct Endpoint {
    pub(super) addresses: Vec<Address>,
    /// The JetStream API prefix. Neither this nor `inbox_prefix` has a trailing dot.
    pub(super) api_prefix: String,
    pub(super) inbox_prefix: String,
    /// The user requested TLS, so servers without TLS are rejected.
    pub(super) needs_tls: bool,
    settings: Settings,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
    /// The name that the server's certificate must match.
    pub(super) tls_name: String,
}

impl Settings {
    /// Loads a context. `name` is a context name or the path of a context file.
    pub(crate) fn from_context(name: &str) -> Result<Settings> {
        reject_secret(name)?;
        let config_dir = std::env::var("XDG_CONFIG_HOME").unwrap_or_default();
        let config_dir = if config_dir.is_empty() {
            "~/.config"
        } else {
            &config_dir
        };
        let path = if name.contains('/') || name.ends_with(".json") {
            name.to_owned()
        } else {
            format!("{config_dir}/nats/context/{name}.json")
        };
        let settings: Settings = serde_json::from_str(&read_file(&path)?).map_err(|error| {
            let line = error.line();
            Failure::permanent(format!("{path}:{line}: not a valid nats CLI context"))
        })?;
        for (field, value) in [
            ("nsc", &settings.nsc),
            ("socks_proxy", &settings.socks_proxy),
        ] {
            if !value.is_empty() {
                let text = format!("the context {name:?} has {field}, which is not supported");
                return Err(Failure::permanent(text));
            }
        }
        Ok(settings)
    }

    /// Returns these settings with one account's overrides applied.
    pub(crate) fn with_overrides(&self, fields: &BTreeMap<String, String>) -> Result<Settings> {
        let mut merged = match fields.get("context") {
            Some(name) => Settings::from_context(name)?,
            None => self.clone(),
        };
        for (field, value) in fields {
            let setting = match &**field {
                "context" => continue,
                "url" => &mut merged.url,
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
        let has_login = ["user", "token", "creds", "nkey"]
            .iter()
            .any(|it| fields.contains_key(*it));
        if has_login && merged.url.contains('@') {
            Err(Failure::permanent("the URL also contains credentials"))
        } else {
            Ok(merged)
        }
    }
}

impl Endpoint {
    pub(crate) fn new(mut settings: Settings) -> Result<Endpoint> {
        let mut needs_tls =
            settings.tls_first || !(settings.ca.clone() + &settings.cert).is_empty();
        let mut addresses = Vec::new();
        let urls = std::mem::take(&mut settings.url);
        // Reject an unescaped comma in a password. Otherwise part of the password would be parsed
        // as a host, then printed and resolved.
        if urls
            .split(',')
            .skip(1)
            .any(|it| it.contains('@') && !it.contains("://"))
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
        let resolved = &settings;
        for name in [
            &resolved.creds,
            &resolved.nkey,
            &resolved.cert,
            &resolved.key,
            &resolved.ca,
        ] {
            reject_secret(name)?;
        }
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
            settings,
        })
    }

    pub(super) fn is_tls_first(&self) -> bool {
        self.settings.tls_first
    }

    /// Builds the TLS configuration. Rereads the files, because certificates may have been renewed.
    pub(super) fn tls(&self) -> Result<Arc<ClientConfig>> {
        let file = |path: &str| (!path.is_empty()).then(|| expand_home(path));
        let tls = ResolverTls {
            ca_file: file(&self.settings.ca),
            identity: file(&self.settings.cert).zip(file(&self.settings.key)),
            insecure: false,
        };
        let config = trunkline_net::https::client_config(&tls, |path| ThisMachine.read(path));
        config.map(Arc::new).map_err(Failure::permanent)
    }

    /// Returns the authentication fields of `CONNECT`.
    pub(super) fn auth_fields(&self, nonce: &str) -> Result<Value> {
        let settings = &self.settings;
        let mut fields = json!({});
        let mut jwt = settings.user_jwt.clone();
        let mut seed = settings.user_seed.clone();
        if !settings.creds.is_empty() {
            let text = read_file(&settings.creds)?;
            jwt = extract_token(&text).into();
            // "?" is an invalid seed, so a missing seed is reported below.
            seed = extract_seed(&text).unwrap_or("?").into();
        } else if !settings.nkey.is_empty() {
            let text = read_file(&settings.nkey)?;
            let line = text.lines().map(str::trim).find(|it| it.starts_with("SU"));
            seed = line.unwrap_or("?").into();
        }
        if !seed.is_empty() {
            let file = if settings.creds.is_empty() {
                &settings.nkey
            } else {
                &settings.creds
            };
            let invalid_seed = |_| Failure::permanent(format!("{file:?} contains no user seed"));
            let key = KeyPair::from_seed(&seed).map_err(invalid_seed)?;
            let signature = key.sign(nonce.as_bytes()).map_err(invalid_seed)?;
            fields["sig"] = BASE64URL_NOPAD.encode(&signature).into();
            if jwt.is_empty() {
                fields["nkey"] = key.public_key().into();
            }
        }
        // The `nats` CLI treats a user without a password as a token.
        let (user, token) = if settings.password.is_empty() && settings.token.is_empty() {
            ("", &settings.user)
        } else {
            (&*settings.user, &settings.token)
        };
        let texts = [
            ("jwt", &*jwt),
            ("user", user),
            ("pass", &settings.password),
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

/// Rejects a secret passed in place of a file name, because errors print file names.
fn reject_secret(text: &str) -> Result<()> {
    let is_seed = KeyPair::from_seed(text.trim()).is_ok();
    let is_jwt = text.starts_with("eyJ") && text.split('.').count() == 3;
    if is_seed || is_jwt || ["://", "\n", "-----"].iter().any(|it| text.contains(it)) {
        Err(Failure::permanent(
            "expected the name of a file or context, but got a key, credentials or a URL",
        ))
    } else {
        Ok(())
    }
}

/// Expands a leading `~/`, which context files may use.
fn expand_home(path: &str) -> PathBuf {
    match path.strip_prefix("~/").zip(std::env::var_os("HOME")) {
        Some((rest, home)) => Path::new(&home).join(rest),
        None => path.into(),
    }
}

pub(crate) fn read_file(path: &str) -> Result<String> {
    let bytes = ThisMachine
        .read(&expand_home(path))
        .map_err(Failure::permanent)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(url: &str) -> Result<Endpoint> {
        Endpoint::new(Settings {
            url: url.to_owned(),
            ..Settings::default()
        })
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
