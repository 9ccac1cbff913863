//! Parses `leafnodes.remotes`.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::cluster::{compression, read_duration};
use super::{Field, Positioned, Reader, subjects, tls};
use crate::config::cluster::{Compression, Login, RouteUrl};
use crate::config::language::{Map, Value};
use crate::config::leafnodes::{HttpProxy, LeafCredentials, LeafRemote, LeafUrl};
use crate::config::quote_value;
use crate::model::AccountFunctions;
use crate::model::Secret;
use nkeys::{KeyPair, KeyPairType};
use std::path::PathBuf;
use std::time::Duration;

/// Reads the remotes. `dial_timeout` is the default from the enclosing `leafnodes` block.
pub(super) fn read<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    dial_timeout: Option<Duration>,
) -> Vec<LeafRemote> {
    let mut remotes: Vec<LeafRemote> = Vec::new();
    for Positioned { position, value } in reader.maps(field.list(), "a remote") {
        let remote = remote(reader, value, dial_timeout);
        let Some(first_url) = remote.urls.first() else {
            reader.warn_no_effect(position, "a remote", "it has no URL");
            continue;
        };

        let has_same_transport = |url: &LeafUrl| url.is_websocket == first_url.is_websocket;
        if !remote.urls.iter().all(has_same_transport) {
            let reason = "remote leaf node configuration cannot have a mix of websocket and \
                          non-websocket urls";
            reader.error(position, reason);
        }
        if remotes.iter().any(|other| other.is_same_as(&remote)) {
            let account = quote_value(&remote.account);
            reader.error(
                position,
                format!("duplicate remote {first_url} for {account}"),
            );
        }

        let value = remote.account.clone();
        let accounts = &mut reader.pending.leafnodes.remote_accounts;
        accounts.push(Positioned { position, value });
        remotes.push(remote);
    }
    remotes
}

fn remote<'a>(reader: &mut Reader<'a>, map: &'a Map, dial_timeout: Option<Duration>) -> LeafRemote {
    let mut remote = LeafRemote::default();
    let mut dial_timeout = dial_timeout;
    let mut info_timeout = None;
    let mut ws_compression = false;
    for child in reader.fields("remote", map) {
        match child.name() {
            "urls" => urls(reader, &child, &mut remote.urls),
            "no_randomize" => remote.no_randomize = child.boolean(),
            "ignore_discovered_servers" => remote.ignores_discovered = child.boolean(),
            "account" | "credentials" if child.text().is_empty() => {}
            "account" => child.text().clone_into(&mut remote.account),
            "credentials" | "nkey" => {
                let credentials = read_credentials(reader, &child);
                if remote.credentials.replace(credentials).is_some() {
                    let reason = "Remote leafnode can not have both creds and nkey defined";
                    reader.error(child.position(), reason);
                }
            }
            "tls" => remote.tls = Some(tls::read_outbound_tls(reader, &child)),
            "hub" => remote.is_hub = child.boolean(),
            "deny_imports" => remote.deny_imports = patterns(reader, &child),
            "deny_exports" => remote.deny_exports = patterns(reader, &child),
            "compression" => remote.compression = compression(reader, &child, Compression::AUTO),
            "ws_no_masking" => remote.ws_no_masking = child.boolean(),
            "isolate_leafnode_interest" => remote.isolates_interest = child.boolean(),
            "request_isolation" => remote.requests_isolation = child.boolean(),
            "dial_timeout" => dial_timeout = read_duration(reader, &child).or(dial_timeout),
            "first_info_timeout" => info_timeout = read_duration(reader, &child),
            "proxy" => remote.proxy = proxy(reader, &child),
            "disabled" => remote.is_disabled = child.boolean(),
            "ws_compression" => ws_compression = child.boolean(),
            "jetstream_cluster_migrate" => {
                let reason = "streams keep their leaders while this connection is down";
                warn_unless_disabled(reader, &child, reason);
            }
            _ => child.unreachable_type(),
        }
    }

    // As in nats-server, `ws_compression` disables S2, which would hide the frames from proxies
    // that inspect them.
    if ws_compression && remote.urls.iter().any(|url| url.is_websocket) {
        remote.compression = Compression::Off;
    }
    remote.dial_timeout = dial_timeout.unwrap_or(remote.dial_timeout);
    remote.first_info_timeout = info_timeout.unwrap_or(remote.first_info_timeout);
    remote
}

fn warn_unless_disabled<'a>(reader: &mut Reader<'a>, field: &Field<'a>, reason: &str) {
    if !matches!(field.value(), Value::Boolean(false)) {
        reader.warn_no_effect(field.position(), field.key, reason);
    }
}

fn urls<'a>(reader: &mut Reader<'a>, field: &Field<'a>, urls: &mut Vec<LeafUrl>) {
    for Positioned { position, value } in reader.texts(field) {
        match LeafUrl::parse(value) {
            Ok(url) if urls.contains(&url) => {
                reader.warn(position, "Duplicate leafnode entry detected");
            }
            Ok(url) => urls.push(url),
            Err(reason) => reader.error(position, format!("error parsing leafnode url: {reason}")),
        }
    }
}

fn patterns<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let mut patterns = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        // The link resolves the functions, once it knows the remote account.
        let functions = AccountFunctions {
            leaf_remote: Some("remote"),
            ..AccountFunctions::of_account("local")
        };
        if let Err(reason) = functions.resolve(value) {
            reader.error(position, reason);
        } else if !subjects::is_pattern(value) {
            let reason = format!("subject {} is not a valid subject", quote_value(value));
            reader.error(position, reason);
        }
        patterns.push(value.to_owned());
    }
    patterns
}

fn read_credentials<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> LeafCredentials {
    if field.name() == "credentials" {
        let path = expand_path(field.text(), |name| reader.machine.0.variable(name));
        return LeafCredentials::Creds(path);
    }
    let pair = KeyPair::from_seed(field.text());
    if !pair.is_ok_and(|pair| pair.key_pair_type() == KeyPairType::User) {
        let reason = "Remote leafnode nkey is not a valid seed";
        reader.error(field.position(), reason);
    }
    LeafCredentials::Seed(Secret::new(field.text()))
}

/// Expands `$NAME`, `${NAME}` and a leading `~` in a path.
fn expand_path(path: &str, variable: impl Fn(&str) -> Option<String>) -> PathBuf {
    let after_tilde = path.strip_prefix('~');
    let path = after_tilde.map_or_else(|| path.to_owned(), |rest| format!("${{HOME}}{rest}"));
    let mut chunks = path.split('$');
    let mut result = chunks.next().unwrap_or_default().to_owned();
    for chunk in chunks {
        let in_braces = chunk
            .strip_prefix('{')
            .and_then(|inner| inner.split_once('}'));
        let end = chunk.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let (name, rest) = in_braces.unwrap_or_else(|| chunk.split_at(end.unwrap_or(chunk.len())));
        match name {
            "" => result.push('$'),
            name => result.push_str(&variable(name).unwrap_or_default()),
        }
        result.push_str(rest);
    }
    result.into()
}

fn proxy<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<HttpProxy> {
    let mut url = "";
    let mut login = Login::default();
    let mut timeout = None;
    let mut tls = None;
    for child in reader.fields("remote_proxy", field.map()) {
        match child.name() {
            "url" => url = child.text(),
            "username" => child.text().clone_into(&mut login.user),
            "password" => login.password = Secret::new(child.text()),
            "timeout" => timeout = read_duration(reader, &child),
            "tls" => tls = Some(tls::read_outbound_tls(reader, &child)),
            _ => child.unreachable_type(),
        }
    }

    if url.is_empty() && login == Login::default() && timeout.is_none() && tls.is_none() {
        return None;
    }

    let is_secure = url.starts_with("https://");
    let default_port = if is_secure { 443 } else { 80 };
    let reason = if url.is_empty() {
        "proxy URL must be specified when other proxy options are set"
    } else if !is_secure && !url.starts_with("http://") {
        "proxy URL scheme must be http or https"
    } else if !is_secure && tls.is_some() {
        "proxy TLS configuration requires an https proxy URL"
    } else if login.user.is_empty() != login.password.is_empty() {
        "proxy username and password must both be specified or both be empty"
    } else if let Ok(url) = RouteUrl::parse_with_port(url, default_port) {
        let has_login = !login.user.is_empty();
        return Some(HttpProxy {
            host: url.host,
            port: url.port,
            tls: is_secure.then(|| tls.unwrap_or_default()),
            login: if has_login { Some(login) } else { url.login },
            timeout,
        });
    } else {
        "proxy URL must specify a host"
    };
    reader.error(field.position(), reason);
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_have_variables_and_a_home() {
        let of = |path| expand_path(path, |name| Some(format!("<{name}>")));
        assert_eq!(of("~/$A.b/${C}d$"), PathBuf::from("<HOME>/<A>.b/<C>d$"));
        assert_eq!(of("/a~"), PathBuf::from("/a~"));
    }
}
