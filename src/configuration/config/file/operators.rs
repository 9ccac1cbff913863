//! Parses the operator mode settings: operators and the account resolver.
//!
//! *Control path.* It does no I/O itself: files are accessed through `ConfigEnv`. `account_loader`
//! turns the JWTs into accounts.

use super::{Field, Positioned, Reader};
use crate::claims::{Operator, Signed, TOKEN_PREFIX, Token, is_public_key, token_in};
use crate::config::NATS_SERVER_VERSION;
use crate::config::duration::parse_duration;
use crate::config::language::{Position, Value};
use crate::config::shown;
use crate::model::{Deletion, Resolver, ResolverTls, Secret, Sentinel, TokenDirectory, Trust};
use nkeys::KeyPairType;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The operator settings as written. They are resolved after the whole file has been read.
#[derive(Debug, Default)]
pub(super) struct Written {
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

impl Written {
    pub(super) fn has_operator(&self) -> bool {
        self.position.is_some()
    }
}

/// Reads `operator`: JWTs, or paths of files that contain them.
pub(super) fn operators<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.gathered.trust.position = Some(field.position());
    for Positioned { position, value } in reader.texts(field) {
        let text = if value.starts_with(TOKEN_PREFIX) {
            Ok(value.to_owned())
        } else {
            reader.machine.text(value)
        };
        let token = text.and_then(|text| {
            let token = token_in(&text).to_owned();
            Ok((
                Token::operator(&token).map_err(|error| error.to_string())?,
                token,
            ))
        });
        match token {
            Ok((operator, token)) => {
                reader.gathered.trust.operators.push(operator);
                reader.gathered.trust.operator_tokens.push(token);
            }
            Err(why) => reader.fault(position, format!("error parsing operator JWT: {why}")),
        }
    }
}

/// Reads `trusted_keys`.
pub(super) fn trusted_keys<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.gathered.trust.position = Some(field.position());
    for Positioned { position, value } in reader.texts(field) {
        if !is_public_key(value, &KeyPairType::Operator) {
            let key = shown(value);
            let reason = format!("trust key {key} required to be a valid public operator nkey");
            reader.fault(position, reason);
        }
        reader.gathered.trust.trusted_keys.push(value.to_owned());
    }
}

/// Reads `resolver`.
pub(super) fn resolver<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let resolver = match field.value() {
        Value::Text(text) => named_resolver(text.trim()),
        _ => directory_resolver(reader, field),
    };
    let resolver = resolver.map_err(|reason| reader.fault(field.position(), reason));
    reader.gathered.trust.resolver = Some(resolver.unwrap_or_default());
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
    for part in reader.parts("resolver", field.map()) {
        match (part.name(), part.value()) {
            ("type", _) => kind = part.text(),
            ("dir", _) => path = part.text(),
            ("allow_delete", _) => allow_delete = part.switch(),
            ("hard_delete", _) => hard_delete = Some(part.switch()),
            ("limit", Value::Integer(number)) => files_max = usize::try_from(*number).unwrap_or(0),
            ("interval", _) => interval = span(reader, &part),
            ("ttl", _) => ttl = span(reader, &part),
            ("timeout", _) => timeout = span(reader, &part),
            _ => part.unreachable_type(),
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
                Some(true) => Deletion::Removes,
                _ => Deletion::Renames,
            });
            Ok(Resolver::Full {
                directory: directory(deletion, files_max),
                interval: interval.unwrap_or(Resolver::INTERVAL),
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
                directory: directory(Some(Deletion::Removes), files_max),
                ttl: ttl.unwrap_or_default(),
                timeout: timeout.unwrap_or(Resolver::TIMEOUT),
            })
        }
        other => named_resolver(other),
    }
}

/// Reads a duration. Returns `None` if it is zero or invalid.
fn span<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<Duration> {
    let span = parse_duration(field.text());
    if span.is_none() {
        let text = shown(field.text());
        reader.fault(field.position(), format!("time: invalid duration {text}"));
    }
    span.filter(|span| !span.is_zero())
}

/// Reads `resolver_tls`.
pub(super) fn resolver_tls<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut tls = ResolverTls::default();
    let mut certificate = None;
    let mut key = None;
    for part in reader.parts("resolver_tls", field.map()) {
        match part.name() {
            "ca_file" => tls.ca_file = Some(part.text().into()),
            "cert_file" => certificate = Some(part.text().into()),
            "key_file" => key = Some(part.text().into()),
            "insecure" => tls.insecure = part.switch(),
            "timeout" | "verify" => {
                reader.warn_no_effect(part.position(), part.key, "it is for ports that accept TLS");
            }
            _ => part.unreachable_type(),
        }
    }
    if certificate.is_some() != key.is_some() {
        reader.fault(
            field.position(),
            "cert_file and key_file must be set together",
        );
    }
    tls.identity = certificate.zip(key);
    reader.gathered.trust.tls = tls;
}

/// Reads `resolver_preload`: account JWTs keyed by public nkey.
pub(super) fn preload<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    for (key, entry) in field.map().in_order() {
        let Value::Text(token) = &entry.value else {
            reader.fault(entry.position, "preload map value should be a string JWT");
            continue;
        };
        match Token::account(token) {
            Ok(_) => {
                reader
                    .gathered
                    .trust
                    .preloads
                    .insert(key.to_owned(), token.to_string());
            }
            Err(error) => {
                reader.fault(entry.position, format!("invalid account JWT: {error}"));
            }
        }
    }
}

/// Reads `resolver_pinned_accounts`.
pub(super) fn pinned_accounts<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut keys = BTreeSet::new();
    for Positioned { position, value } in reader.texts(field) {
        if !is_public_key(value, &KeyPairType::Account) {
            let key = shown(value);
            let reason = format!("pinned account key {key} is not a valid public account nkey");
            reader.fault(position, reason);
        }
        keys.insert(value.to_owned());
    }
    reader.gathered.trust.pinned_accounts = Some(Positioned {
        position: field.position(),
        value: keys,
    });
}

/// Reads `default_sentinel`.
pub(super) fn sentinel<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.gathered.trust.sentinel = Some(Positioned {
        position: field.position(),
        value: field.text().to_owned(),
    });
}

impl Reader<'_> {
    /// Resolves which operators and accounts the server trusts. Must run before the system account
    /// is resolved.
    pub(super) fn resolve_trust(&mut self) {
        let written = std::mem::take(&mut self.gathered.trust);
        let Some(position) = written.position else {
            return self.check_without_operator(&written);
        };
        let resolver = self.choose_resolver(&written, position);
        if let Some(position) = self.position_of_option("accounts") {
            if self.gathered.defined.is_empty() {
                self.warn_no_effect(position, "accounts", "it is empty")
            } else {
                let reason = "operators do not allow Accounts to be configured directly";
                self.fault(position, reason);
            }
        }
        self.drop_single_login();
        if !written.operators.is_empty() && !written.trusted_keys.is_empty() {
            let reason = "conflicting options for 'TrustedKeys' and 'TrustedOperators'";
            self.fault(position, reason);
        }
        for operator in &written.operators {
            if let Err(reason) = check_version(operator) {
                self.fault(position, reason);
            }
        }
        let system = self.operator_system_account(&written.operators, position);
        let mut trust = Trust {
            operators: written.operators,
            trusted_keys: written.trusted_keys,
            default_sentinel: self.validate_sentinel(written.sentinel),
            operator_tokens: written.operator_tokens,
            resolver,
            preloads: written.preloads,
            pinned_accounts: None,
        };
        self.reserve_system_account(&trust, system.as_deref(), position);
        trust.pinned_accounts = written.pinned_accounts.map(|pinned| {
            let mut pinned = pinned.value;
            // The system account is always pinned, so that the operator can always connect.
            pinned.extend(system);
            pinned
        });
        self.draft.trust = Some(trust);
    }

    /// Returns the configured resolver. If none is configured and there is exactly one operator,
    /// that operator's account server is used.
    fn choose_resolver(&mut self, written: &Written, position: Position) -> Resolver {
        let of_operator = || match &written.operators[..] {
            [operator] => {
                let url = operator.claims.account_server_url.trim_end_matches('/');
                url_resolver(&format!("{url}/accounts")).ok()
            }
            _ => None,
        };
        match written.resolver.clone().or_else(of_operator) {
            Some(Resolver::Url { base, .. }) => {
                if let Some(position) = self.position_of_option("resolver_preload") {
                    let reason = "resolver preloads only available for writeable resolver types MEM/DIR/CACHE_DIR";
                    self.fault(position, reason);
                }
                Resolver::Url {
                    base,
                    tls: written.tls.clone(),
                }
            }
            Some(resolver) => resolver,
            None => {
                self.fault(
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
                self.fault(position, "a cache resolver needs a system account");
            }
            return;
        };
        let is_valid = |token: &String| trust.verify(key, token).is_ok();
        let can_be_had = match trust.resolver {
            Resolver::Memory => trust.preloads.get(key).is_some_and(is_valid),
            _ => is_public_key(key, &KeyPairType::Account),
        };
        // An account that is not defined here is reported later, when the system account is
        // resolved.
        if can_be_had && let Ok(id) = self.gathered.define(key) {
            self.gathered.accounts[id.index()].is_former = false;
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
        self.draft.user.clear();
        (self.draft.password, self.draft.token) = Default::default();
    }

    /// Reports operator-only options in a file that has no operator.
    fn check_without_operator(&mut self, written: &Written) {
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
        let sentinel = written.sentinel.as_ref();
        if let Some(sentinel) = sentinel.filter(|sentinel| !sentinel.value.is_empty()) {
            let reason = "default sentinel requires operators and accounts";
            self.fault(sentinel.position, reason);
        }
    }

    /// Returns the public nkey of the system account: the configured one, or else that of the only
    /// operator.
    fn operator_system_account(
        &mut self,
        operators: &[Signed<Operator>],
        position: Position,
    ) -> Option<String> {
        let named = operators
            .iter()
            .map(|operator| &operator.claims.system_account);
        let mut named = named.filter(|account| !account.is_empty()).peekable();
        let configured = self.gathered.system_account.as_ref();
        let configured = configured.filter(|account| !account.value.is_empty());
        let Some(configured) = configured else {
            let [operator] = operators else {
                return None;
            };
            let of_operator = operator.claims.system_account.clone();
            if of_operator.is_empty() {
                return None;
            }
            self.gathered.system_account = Some(Positioned {
                position,
                value: of_operator.clone(),
            });
            return Some(of_operator);
        };
        let position = configured.position;
        let key = configured.value.clone();
        if named.peek().is_some() && !named.any(|account| *account == key) {
            let reason = "system_account in config and operator JWT must be identical";
            self.fault(position, reason);
        }
        Some(key)
    }

    /// Validates the default sentinel. It must be a bearer token, because clients that use it
    /// cannot sign the nonce.
    fn validate_sentinel(&mut self, written: Option<Positioned<String>>) -> Option<Arc<Sentinel>> {
        let Positioned { position, value } = written.filter(|written| !written.value.is_empty())?;
        let Ok(user) = Token::user(&value) else {
            self.fault(position, "default sentinel JWT not valid");
            return None;
        };
        let rights = &user.claims.rights;
        // A scoped signing key may set `bearer_token` for its users through its template.
        let is_scoped = !user.claims.issuer_account.is_empty() && *rights == Default::default();
        if !rights.bearer_token && !is_scoped {
            self.fault(position, "default sentinel must be a bearer token");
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
    let wanted = operator.claims.version().map_err(|why| {
        format!("operator {subject} expects version {expected} got error instead: {why}")
    })?;
    let own = NATS_SERVER_VERSION
        .split('.')
        .map(|part| part.parse().unwrap_or(0));
    let own: Vec<u32> = own.collect();
    if wanted[..] > own[..] {
        Err(format!(
            "operator {subject} expected version {expected} > server version {NATS_SERVER_VERSION}"
        ))
    } else {
        Ok(())
    }
}

/// The default `limit` of a cache resolver, in files, as in nats-server.
const CACHE_FILES_DEFAULT: usize = 1000;
