//! Parses the `gateway` block.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{port, read_advertise, read_listen};
use super::cluster::{connect_retries, login, read_duration, require_mutual, write_timeout};
use super::unused::no_effect_reason;
use super::{Field, Positioned, Reader, tls};
use crate::config::cluster::RouteUrl;
use crate::config::gateway::{GATEWAY_PORT, Gateway, RemoteGateway};
use crate::config::quote_value;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    if let Some(note) = no_effect_reason("gateway", field.value()) {
        return reader.warn_no_effect(field.position(), field.key, note);
    }

    let mut gateway = Gateway::default();
    let mut listen_port = None;
    for child in reader.fields("gateway", field.map()) {
        match child.name() {
            "name" => child.text().clone_into(&mut gateway.name),
            "listen" => (gateway.host, listen_port) = read_listen(reader, &child),
            "host" => child.text().clone_into(&mut gateway.host),
            "port" => listen_port = port(reader, &child),
            "advertise" => gateway.advertise = read_advertise(reader, &child),
            "authorization" => authorization(reader, &child, &mut gateway),
            "tls" => gateway.tls = Some(require_mutual(tls::read_server_tls(reader, &child))),
            "gateways" => gateway.gateways = remotes(reader, &child),
            "reject_unknown_cluster" => gateway.rejects_unknown = child.boolean(),
            "connect_retries" => gateway.connect_retries = connect_retries(reader, &child),
            "connect_backoff" => gateway.connect_backoff = child.boolean(),
            "write_deadline" => gateway.write_deadline = read_duration(reader, &child),
            "write_timeout" => write_timeout(reader, &child),
            _ => child.unreachable_type(),
        }
    }

    if gateway.name.is_empty() && listen_port.is_none() {
        return reader.warn_no_effect(field.position(), field.key, "it has no name and no port");
    }
    if gateway.name.is_empty() {
        return reader.error(field.position(), "gateway has no name");
    }
    if gateway.name.contains(char::is_whitespace) {
        return reader.error(field.position(), "gateway name cannot contain spaces");
    }
    let Some(port) = listen_port else {
        let name = quote_value(&gateway.name);
        let reason = format!("gateway {name} has no port specified (select -1 for random port)");
        return reader.error(field.position(), reason);
    };

    reader.builder.options.gateway = Some(Gateway { port, ..gateway });
}

fn authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>, gateway: &mut Gateway) {
    let read_other = |reader: &mut Reader<'a>, child: &Field<'a>| match child.name() {
        "timeout" => gateway.auth_timeout = read_duration(reader, child),
        _ => child.unreachable_type(),
    };
    gateway.login = login(
        reader,
        field,
        "gateway_authorization",
        "Gateway",
        read_other,
    );
}

/// Reads the remote gateways. If a name is repeated, the last entry wins, as in nats-server.
fn remotes<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<RemoteGateway> {
    let mut remotes: Vec<RemoteGateway> = Vec::new();
    let maps = reader.maps(field.list(), "a gateway");
    for (index, Positioned { position, value }) in maps.into_iter().enumerate() {
        let mut remote = RemoteGateway::default();
        for child in reader.fields("remote_gateway", value) {
            match child.name() {
                "name" => child.text().clone_into(&mut remote.name),
                "urls" => urls(reader, &child, &mut remote.urls),
                "tls" => remote.tls = Some(tls::read_outbound_tls(reader, &child)),
                _ => child.unreachable_type(),
            }
        }
        if remote.name.is_empty() {
            reader.error(position, format!("gateway in the list {index} has no name"));
        } else if remote.urls.is_empty() {
            let name = quote_value(&remote.name);
            reader.error(position, format!("gateway {name} has no URL"));
        }
        remotes.retain(|other| other.name != remote.name);
        remotes.push(remote);
    }
    remotes
}

fn urls<'a>(reader: &mut Reader<'a>, field: &Field<'a>, urls: &mut Vec<RouteUrl>) {
    for Positioned { position, value } in reader.texts(field) {
        match RouteUrl::parse_with_port(value, GATEWAY_PORT) {
            Ok(url) if urls.contains(&url) => {
                reader.warn(position, "Duplicate gateway entry detected");
            }
            Ok(url) => urls.push(url),
            Err(_) => {
                let reason = "error parsing gateway url: expected a URL such as nats://host:7222";
                reader.error(position, reason);
            }
        }
    }
}
