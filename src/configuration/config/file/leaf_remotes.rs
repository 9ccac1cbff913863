//! Parses `leafnodes.remotes`.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::cluster::{compression, span};
use super::{Field, Positioned, Reader, subjects, tls};
use crate::config::cluster::{Compression, Login, RouteUrl};
use crate::config::language::{Map, Value};
use crate::config::leafnodes::{HttpProxy, LeafCredentials, LeafRemote, LeafUrl};
use crate::config::shown;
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
        let Some(first) = remote.urls.first() else {
            reader.warn_no_effect(position, "a remote", "it has no URL");
            continue;
        };
        let is_like_first = |url: &LeafUrl| url.is_websocket == first.is_websocket;
        if !remote.urls.iter().all(is_like_first) {
            let reason = "remote leaf node configuration cannot have a mix of websocket and \
                          non-websocket urls";
            reader.fault(position, reason);
        }
        if remotes.iter().any(|other| other.is_same_as(&remote)) {
            let account = shown(&remote.account);
            reader.fault(position, format!("duplicate remote {first} for {account}"));
        }
        let value = remote.account.clone();
        let accounts = &mut reader.gathered.leafnodes.of_remotes;
        accounts.push(Positioned { position, value });
        remotes.push(remote);
    }
    remotes
}

fn remote<'a>(reader: &mut Reader<'a>, map: &'a Map, dial_timeout: Option<Duration>) -> LeafRemote {
    let mut remote = LeafRemote::default();
    let mut dial_timeout = dial_timeout;
    let mut info_timeout = None;
    let mut keeps_frames = false;
    for part in reader.parts("remote", map) {
        match part.name() {
            "urls" => urls(reader, &part, &mut remote.urls),
            "no_randomize" => remote.no_randomize = part.switch(),
            "ignore_discovered_servers" => remote.ignores_discovered = part.switch(),
            "account" | "credentials" if part.text().is_empty() => {}
            "account" => part.text().clone_into(&mut remote.account),
            "credentials" | "nkey" => {
                let proof = proof(reader, &part);
                if remote.proof.replace(proof).is_some() {
                    let reason = "Remote leafnode can not have both creds and nkey defined";
                    reader.fault(part.position(), reason);
                }
            }
            "tls" => remote.tls = Some(tls::read_outbound_tls(reader, &part)),
            "hub" => remote.is_hub = part.switch(),
            "deny_imports" => remote.deny_imports = patterns(reader, &part),
            "deny_exports" => remote.deny_exports = patterns(reader, &part),
            "compression" => remote.compression = compression(reader, &part, Compression::AUTO),
            "ws_no_masking" => remote.ws_no_masking = part.switch(),
            "isolate_leafnode_interest" => remote.isolates = part.switch(),
            "request_isolation" => remote.requests_isolation = part.switch(),
            "dial_timeout" => dial_timeout = span(reader, &part).or(dial_timeout),
            "first_info_timeout" => info_timeout = span(reader, &part),
            "proxy" => remote.proxy = proxy(reader, &part),
            "disabled" => remote.is_disabled = part.switch(),
            "ws_compression" => keeps_frames = part.switch(),
            "jetstream_cluster_migrate" => {
                let why = "streams keep their leaders while this connection is down";
                warn_unless_disabled(reader, &part, why);
            }
            _ => part.unreachable_type(),
        }
    }
    // As in nats-server, `ws_compression` disables S2, which would hide the frames from proxies
    // that inspect them.
    if keeps_frames && remote.urls.iter().any(|url| url.is_websocket) {
        remote.compression = Compression::Off;
    }
    remote.dial_timeout = dial_timeout.unwrap_or(remote.dial_timeout);
    remote.first_info_timeout = info_timeout.unwrap_or(remote.first_info_timeout);
    remote
}

fn warn_unless_disabled<'a>(reader: &mut Reader<'a>, field: &Field<'a>, why: &str) {
    if !matches!(field.value(), Value::Boolean(false)) {
        reader.warn_no_effect(field.position(), field.key, why);
    }
}

fn urls<'a>(reader: &mut Reader<'a>, field: &Field<'a>, urls: &mut Vec<LeafUrl>) {
    for Positioned { position, value } in reader.texts(field) {
        match LeafUrl::parse(value) {
            Ok(url) if urls.contains(&url) => {
                reader.warn(position, "Duplicate leafnode entry detected");
            }
            Ok(url) => urls.push(url),
            Err(why) => reader.fault(position, format!("error parsing leafnode url: {why}")),
        }
    }
}

fn patterns<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<String> {
    let mut patterns = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        if !subjects::is_pattern(value) {
            let reason = format!("subject {} is not a valid subject", shown(value));
            reader.fault(position, reason);
        }
        patterns.push(value.to_owned());
    }
    patterns
}

fn proof<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> LeafCredentials {
    if field.name() == "credentials" {
        let path = expanded(field.text(), |name| reader.machine.0.variable(name));
        return LeafCredentials::Creds(path);
    }
    let pair = KeyPair::from_seed(field.text());
    if !pair.is_ok_and(|pair| pair.key_pair_type() == KeyPairType::User) {
        let reason = "Remote leafnode nkey is not a valid seed";
        reader.fault(field.position(), reason);
    }
    LeafCredentials::Seed(Secret::new(field.text()))
}

/// Expands `$NAME`, `${NAME}` and a leading `~` in a path.
fn expanded(path: &str, variable: impl Fn(&str) -> Option<String>) -> PathBuf {
    let home = path.strip_prefix('~');
    let path = home.map_or_else(|| path.to_owned(), |rest| format!("${{HOME}}{rest}"));
    let mut pieces = path.split('$');
    let mut whole = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let in_braces = piece.strip_prefix('{').and_then(|all| all.split_once('}'));
        let end = piece.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let (name, rest) = in_braces.unwrap_or_else(|| piece.split_at(end.unwrap_or(piece.len())));
        match name {
            "" => whole.push('$'),
            name => whole.push_str(&variable(name).unwrap_or_default()),
        }
        whole.push_str(rest);
    }
    whole.into()
}

fn proxy<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Option<HttpProxy> {
    let mut url = "";
    let mut login = Login::default();
    let mut timeout = None;
    let mut tls = None;
    for part in reader.parts("remote_proxy", field.map()) {
        match part.name() {
            "url" => url = part.text(),
            "username" => part.text().clone_into(&mut login.user),
            "password" => login.password = Secret::new(part.text()),
            "timeout" => timeout = span(reader, &part),
            "tls" => tls = Some(tls::read_outbound_tls(reader, &part)),
            _ => part.unreachable_type(),
        }
    }
    let is_secure = url.starts_with("https://");
    let reason = match RouteUrl::parse_with(url, if is_secure { 443 } else { 80 }) {
        _ if url.is_empty() && login == Login::default() && timeout.is_none() && tls.is_none() => {
            return None;
        }
        _ if url.is_empty() => "proxy URL must be specified when other proxy options are set",
        _ if !is_secure && !url.starts_with("http://") => "proxy URL scheme must be http or https",
        _ if !is_secure && tls.is_some() => "proxy TLS configuration requires an https proxy URL",
        _ if login.user.is_empty() != login.password.is_empty() => {
            "proxy username and password must both be specified or both be empty"
        }
        Err(_) => "proxy URL must specify a host",
        Ok(url) => {
            return Some(HttpProxy {
                host: url.host,
                port: url.port,
                tls: is_secure.then(|| tls.unwrap_or_default()),
                login: Some(login).filter(|one| !one.user.is_empty()).or(url.login),
                timeout,
            });
        }
    };
    reader.fault(field.position(), reason);
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_have_variables_and_a_home() {
        let of = |path| expanded(path, |name| Some(format!("<{name}>")));
        assert_eq!(of("~/$A.b/${C}d$"), PathBuf::from("<HOME>/<A>.b/<C>d$"));
        assert_eq!(of("/a~"), PathBuf::from("/a~"));
    }
}
