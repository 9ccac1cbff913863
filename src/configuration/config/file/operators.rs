//! Parses the operator mode settings: operators and the account resolver.
//!
//! *Control path.* It does no I/O itself: files are accessed through `ConfigEnv`. `account_loader`
//! turns the JWTs into accounts.

use super::{Field, Positioned, Reader};
use crate::claims::{Operator, Signed, TOKEN_PREFIX, Token, extract_token, is_public_key};
use crate::config::NATS_SERVER_VERSION;
use crate::config::duration::parse_duration;
use crate::config::language::{Position, Value};
use crate::config::quote_value;
use crate::model::{Deletion, Resolver, ResolverTls, Secret, Sentinel, TokenDirectory, Trust};
use nkeys::KeyPairType;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The operator settings as written. They are resolved after the whole file has been read.
#[derive(Debug, Default)]
pub(super) struct UnresolvedTrust {
    operators: Vec<Signed<Operator>>,
    /// The position of `operator` or `trusted_keys`.
    position: Option<Position>,
    trusted_keys: Vec<String>,
    operator_tokens: Vec<String>,
    resolver: Option<Resolver>,
    tls: ResolverTls,
    preloads: BTreeMap<String, String>,
    pinned_accounts: Option<Positioned<BTreeSet<String>>>,
    sentinel: Option<Positioned<String>>,
}

impl UnresolvedTrust {
    pub(super) fn has_operator(&self) -> bool {
        self.position.is_some()
    }
}

/// Reads `operator`: JWTs, or paths of files that contain them.
pub(super) fn operators<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.pending.trust.position = Some(field.position());
    for Positioned { position, value } in reader.texts(field) {
        let text = if value.starts_with(TOKEN_PREFIX) {
            Ok(value.to_owned())
        } else {
            reader.machine.read_text(value)
        };
        let token = text.and_then(|text| {
            let token = extract_token(&text).to_owned();
            Ok((
                Token::operator(&token).map_err(|error| error.to_string())?,
                token,
            ))
        });
        match token {
            Ok((operator, token)) => {
                reader.pending.trust.operators.push(operator);
                reader.pending.trust.operator_tokens.push(token);
            }
            Err(reason) => reader.error(position, format!("error parsing operator JWT: {reason}")),
        }
    }
}

/// Reads `trusted_keys`.
pub(super) fn trusted_keys<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.pending.trust.position = Some(field.position());
    for Positioned { position, value } in reader.texts(field) {
        if !is_public_key(value, &KeyPairType::Operator) {
            let key = quote_value(value);
            let reason = format!("trust key {key} required to be a valid public operator nkey");
            reader.error(position, reason);
        }
        reader.pending.trust.trusted_keys.push(value.to_owned());
    }
}

/// Reads `resolver`.
pub(super) fn resolver<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let resolver = match field.value() {
        Value::Text(text) => named_resolver(text.trim()),
        _ => directory_resolver(reader, field),
    };
    let resolver = resolver.map_err(|reason| reader.error(field.position(), reason));
    reader.pending.trust.resolver = Some(resolver.unwrap_or_default());
}

/// Parses `MEMORY` or `URL(…)`.
fn named_resolver(text: &str) -> Result<Resolver, &'static str> {
    if matches!(&*text.to_ascii_uppercase(), "MEM" | "MEMORY") {
        return Ok(Resolver::Memory);
    }
    let call = text.strip_suffix(')').and_then(|text| text.split_once('('));
    match call {
        Some((name, url)) if name.trim().eq_ignore_ascii_case("URL") => {
            url_resolver(url.trim().trim_matches('"'))
        }
        _ => Err(
            "error parsing account resolver, should be MEM or URL(\"url\") or a map containing dir and type state=[FULL|CACHE])",
        ),
    }
}

fn url_resolver(url: &str) -> Result<Resolver, &'static str> {
    let uri = url.parse::<http::Uri>();
    if !uri.is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https"))) {
        return Err("the URL of a resolver must begin with http:// or https://");
    }
    let base = format!("{}/", url.trim_end_matches('/'));
    Ok(Resolver::Url {
        base,
        tls: ResolverTls::default(),
    })
}

fn directory_resolver<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
) -> Result<Resolver, &'static str> {
    let mut kind = "";
    let mut path = "";
    let mut allow_delete = false;
    let mut hard_delete = None;
    let mut files_max = 0;
    let mut interval = None;
    let mut ttl = None;
    let mut timeout = None;
    for child in reader.fields("resolver", field.map()) {
        match (child.name(), child.value()) {
            ("type", _) => kind = child.text(),
            ("dir", _) => path = child.text(),
            ("allow_delete", _) => allow_delete = child.boolean(),
            ("hard_delete", _) => hard_delete = Some(child.boolean()),
            ("limit", Value::Integer(number)) => files_max = usize::try_from(*number).unwrap_or(0),
            ("interval", _) => interval = read_duration(reader, &child),
            ("ttl", _) => ttl = read_duration(reader, &child),
            ("timeout", _) => timeout = read_duration(reader, &child),
            _ => child.unreachable_type(),
        }
    }

    let directory = |deletion, files_max| TokenDirectory {
        path: path.into(),
        deletion,
        files_max,
    };
    match &*kind.to_ascii_uppercase() {
        "FULL" | "CACHE" if path.is_empty() => {
            Err("dir has no value and needs to point to a directory")
        }
        "FULL" if ttl.is_some() => Err("FULL does not accept ttl"),
        "FULL" if hard_delete.is_some() && !allow_delete => {
            Err("hard_delete has no effect without delete")
        }
        "FULL" => {
            let deletion = allow_delete.then_some(match hard_delete {
                Some(true) => Deletion::Remove,
                _ => Deletion::Rename,
            });
            Ok(Resolver::Full {
                directory: directory(deletion, files_max),
                interval: interval.unwrap_or(Resolver::DEFAULT_INTERVAL),
            })
        }
        "CACHE" if interval.is_some() => Err("CACHE does not accept sync"),
        "CACHE" if allow_delete => Err("CACHE does not accept allow_delete"),
        "CACHE" if hard_delete.is_some() => Err("CACHE does not accept hard_delete"),
        "CACHE" => {
            let files_max = if files_max == 0 {
                CACHE_FILES_DEFAULT
            } else {
                files_max
            };
            Ok(Resolver::Cache {
                directory: directory(Some(Deletion::Remove), files_max),
                ttl: ttl.unwrap_or_default(),
                timeout: timeout.unwrap_or(Resolver::DEFAULT_TIMEOUT),
            })
        }
        other => named_resolver(other),
    }
}

/// Reads a duration. Returns `None` if it is zero or invalid.
fn read_duration<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let duration = parse_duration(field.text());
    if duration.is_none() {
        let text = quote_value(field.text());
        reader.error(field.position(), format!("time: invalid duration {text}"));
    }
    duration.filter(|duration| !duration.is_zero())
}

/// Reads `resolver_tls`.
pub(super) fn resolver_tls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut tls = ResolverTls::default();
    let mut certificate = None;
    let mut key = None;
    for child in reader.fields("resolver_tls", field.map()) {
        match child.name() {
            "ca_file" => tls.ca_file = Some(child.text().into()),
            "cert_file" => certificate = Some(child.text().into()),
            "key_file" => key = Some(child.text().into()),
            "insecure" => tls.insecure = child.boolean(),
            "timeout" | "verify" => {
                reader.warn_no_effect(
                    child.position(),
                    child.key,
                    "it is for ports that accept TLS",
                );
            }
            _ => child.unreachable_type(),
        }
    }
    if certificate.is_some() != key.is_some() {
        reader.error(
            field.position(),
            "cert_file and key_file must be set together",
        );
    }
    tls.identity = certificate.zip(key);
    reader.pending.trust.tls = tls;
}

/// Reads `resolver_preload`: account JWTs keyed by public nkey.
pub(super) fn preload<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    for (key, entry) in field.map().in_order() {
        let Value::Text(token) = &entry.value else {
            reader.error(entry.position, "preload map value should be a string JWT");
            continue;
        };
        match Token::account(token) {
            Ok(_) => {
                reader
                    .pending
                    .trust
                    .preloads
                    .insert(key.to_owned(), token.to_string());
            }
            Err(error) => {
                reader.error(entry.position, format!("invalid account JWT: {error}"));
            }
        }
    }
}

/// Reads `resolver_pinned_accounts`.
pub(super) fn pinned_accounts<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut keys = BTreeSet::new();
    for Positioned { position, value } in reader.texts(field) {
        if !is_public_key(value, &KeyPairType::Account) {
            let key = quote_value(value);
            let reason = format!("pinned account key {key} is not a valid public account nkey");
            reader.error(position, reason);
        }
        keys.insert(value.to_owned());
    }
    reader.pending.trust.pinned_accounts = Some(Positioned {
        position: field.position(),
        value: keys,
    });
}

/// Reads `default_sentinel`.
pub(super) fn sentinel<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.pending.trust.sentinel = Some(Positioned {
        position: field.position(),
        value: field.text().to_owned(),
    });
}

impl Reader<'_> {
    /// Resolves which operators and accounts the server trusts. Must run before the system account
    /// is resolved.
    pub(super) fn resolve_trust(&mut self) {
        let unresolved = std::mem::take(&mut self.pending.trust);
        let Some(position) = unresolved.position else {
            return self.check_without_operator(&unresolved);
        };

        let resolver = self.choose_resolver(&unresolved, position);
        if let Some(position) = self.position_of_option("accounts") {
            if self.pending.defined.is_empty() {
                self.warn_no_effect(position, "accounts", "it is empty")
            } else {
                let reason = "operators do not allow Accounts to be configured directly";
                self.error(position, reason);
            }
        }
        self.drop_single_login();

        if !unresolved.operators.is_empty() && !unresolved.trusted_keys.is_empty() {
            let reason = "conflicting options for 'TrustedKeys' and 'TrustedOperators'";
            self.error(position, reason);
        }
        for operator in &unresolved.operators {
            if let Err(reason) = check_version(operator) {
                self.error(position, reason);
            }
        }

        let system_account_key = self.operator_system_account(&unresolved.operators, position);
        let mut trust = Trust {
            operators: unresolved.operators,
            trusted_keys: unresolved.trusted_keys,
            default_sentinel: self.validate_sentinel(unresolved.sentinel),
            operator_tokens: unresolved.operator_tokens,
            resolver,
            preloads: unresolved.preloads,
            pinned_accounts: None,
        };
        self.reserve_system_account(&trust, system_account_key.as_deref(), position);
        trust.pinned_accounts = unresolved.pinned_accounts.map(|pinned| {
            let mut pinned = pinned.value;
            // The system account is always pinned, so that the operator can always connect.
            pinned.extend(system_account_key);
            pinned
        });
        self.builder.trust = Some(trust);
    }

    /// Returns the configured resolver. If none is configured and there is exactly one operator,
    /// that operator's account server is used.
    fn choose_resolver(&mut self, unresolved: &UnresolvedTrust, position: Position) -> Resolver {
        let operator_resolver = || match &unresolved.operators[..] {
            [operator] => {
                let url = operator.claims.account_server_url.trim_end_matches('/');
                url_resolver(&format!("{url}/accounts")).ok()
            }
            _ => None,
        };
        match unresolved.resolver.clone().or_else(operator_resolver) {
            Some(Resolver::Url { base, .. }) => {
                if let Some(position) = self.position_of_option("resolver_preload") {
                    let reason = "resolver preloads only available for writeable resolver types MEM/DIR/CACHE_DIR";
                    self.error(position, reason);
                }
                Resolver::Url {
                    base,
                    tls: unresolved.tls.clone(),
                }
            }
            Some(resolver) => resolver,
            None => {
                self.error(
                    position,
                    "operators require an account resolver to be configured",
                );
                Resolver::Memory
            }
        }
    }

    /// Assigns an ID to the system account. Its JWT may arrive later, except with the memory
    /// resolver.
    fn reserve_system_account(&mut self, trust: &Trust, key: Option<&str>, position: Position) {
        let Some(key) = key else {
            if matches!(trust.resolver, Resolver::Cache { .. }) {
                self.error(position, "a cache resolver needs a system account");
            }
            return;
        };
        let is_valid = |token: &String| trust.verify(key, token).is_ok();
        let is_available = match trust.resolver {
            Resolver::Memory => trust.preloads.get(key).is_some_and(is_valid),
            _ => is_public_key(key, &KeyPairType::Account),
        };
        // An account that is not defined here is reported later, when the system account is
        // resolved.
        if is_available && let Ok(id) = self.pending.define(key) {
            self.pending.accounts[id.index()].is_removed = false;
        }
    }

    /// Ignores a configured user or token. As in nats-server, only user JWTs are accepted in
    /// operator mode.
    fn drop_single_login(&mut self) {
        for key in ["user", "token"] {
            if let Some(position) = self.position_of_option(&format!("authorization.{key}")) {
                self.warn_no_effect(position, key, "with an operator, clients log in with JWTs");
            }
        }
        self.builder.user.clear();
        (self.builder.password, self.builder.token) = Default::default();
    }

    /// Reports operator-only options in a file that has no operator.
    fn check_without_operator(&mut self, unresolved: &UnresolvedTrust) {
        let keys = [
            "resolver",
            "resolver_preload",
            "resolver_pinned_accounts",
            "resolver_tls",
        ];
        for key in keys {
            if let Some(position) = self.position_of_option(key) {
                self.warn_no_effect(position, key, "there is no operator, so no JWT is checked");
            }
        }
        let sentinel = unresolved.sentinel.as_ref();
        if let Some(sentinel) = sentinel.filter(|sentinel| !sentinel.value.is_empty()) {
            let reason = "default sentinel requires operators and accounts";
            self.error(sentinel.position, reason);
        }
    }

    /// Returns the public nkey of the system account: the configured one, or else that of the only
    /// operator.
    fn operator_system_account(
        &mut self,
        operators: &[Signed<Operator>],
        position: Position,
    ) -> Option<String> {
        let mut declared = operators
            .iter()
            .map(|operator| &operator.claims.system_account)
            .filter(|account| !account.is_empty())
            .peekable();
        let configured = self.pending.system_account.as_ref();
        let Some(configured) = configured.filter(|account| !account.value.is_empty()) else {
            let [operator] = operators else {
                return None;
            };
            let operator_account = operator.claims.system_account.clone();
            if operator_account.is_empty() {
                return None;
            }
            self.pending.system_account = Some(Positioned {
                position,
                value: operator_account.clone(),
            });
            return Some(operator_account);
        };

        let position = configured.position;
        let key = configured.value.clone();
        if declared.peek().is_some() && !declared.any(|account| *account == key) {
            let reason = "system_account in config and operator JWT must be identical";
            self.error(position, reason);
        }
        Some(key)
    }

    /// Validates the default sentinel. It must be a bearer token, because clients that use it
    /// cannot sign the nonce.
    fn validate_sentinel(
        &mut self,
        unresolved: Option<Positioned<String>>,
    ) -> Option<Arc<Sentinel>> {
        let Positioned { position, value } =
            unresolved.filter(|unresolved| !unresolved.value.is_empty())?;
        let Ok(user) = Token::user(&value) else {
            self.error(position, "default sentinel JWT not valid");
            return None;
        };
        let rights = &user.claims.rights;
        // A scoped signing key may set `bearer_token` for its users through its template.
        let is_scoped = !user.claims.issuer_account.is_empty() && *rights == Default::default();
        if !rights.bearer_token && !is_scoped {
            self.error(position, "default sentinel must be a bearer token");
        }
        Some(Arc::new(Sentinel {
            token: Secret::new(value),
            user,
        }))
    }
}

/// Checks that this server's version meets the operator's minimum.
fn check_version(operator: &Signed<Operator>) -> Result<(), String> {
    let subject = &operator.base.subject;
    let expected = &operator.claims.assert_server_version;
    let required = operator.claims.required_version().map_err(|reason| {
        format!("operator {subject} expects version {expected} got error instead: {reason}")
    })?;
    let server_version = NATS_SERVER_VERSION
        .split('.')
        .map(|component| component.parse().unwrap_or(0));
    let server_version: Vec<u32> = server_version.collect();
    if required[..] > server_version[..] {
        Err(format!(
            "operator {subject} expected version {expected} > server version {NATS_SERVER_VERSION}"
        ))
    } else {
        Ok(())
    }
}

/// The default `limit` of a cache resolver, in files, as in nats-server.
const CACHE_FILES_DEFAULT: usize = 1000;
