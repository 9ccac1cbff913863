//! Parses the `gateway` block.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{advertise, listen, port};
use super::cluster::{connect_retries, login, mutual, span, write_timeout};
use super::unused::no_effect_reason;
use super::{Field, Positioned, Reader, tls};
use crate::config::cluster::RouteUrl;
use crate::config::gateway::{GATEWAY_PORT, Gateway, RemoteGateway};
use crate::config::shown;

pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    if let Some(why) = no_effect_reason("gateway", field.value()) {
        return reader.warn_no_effect(field.position(), field.key, why);
    }
    let mut gateway = Gateway::default();
    let mut own_port = None;
    for part in reader.parts("gateway", field.map()) {
        match part.name() {
            "name" => part.text().clone_into(&mut gateway.name),
            "listen" => (gateway.host, own_port) = listen(reader, &part),
            "host" => part.text().clone_into(&mut gateway.host),
            "port" => own_port = port(reader, &part),
            "advertise" => gateway.advertise = advertise(reader, &part),
            "authorization" => authorization(reader, &part, &mut gateway),
            "tls" => gateway.tls = Some(mutual(tls::read_server_tls(reader, &part))),
            "gateways" => gateway.gateways = remotes(reader, &part),
            "reject_unknown_cluster" => gateway.rejects_unknown = part.switch(),
            "connect_retries" => gateway.connect_retries = connect_retries(reader, &part),
            "connect_backoff" => gateway.connect_backoff = part.switch(),
            "write_deadline" => gateway.write_deadline = span(reader, &part),
            "write_timeout" => write_timeout(reader, &part),
            _ => part.unreachable_type(),
        }
    }
    let reason = match own_port {
        None if gateway.name.is_empty() => {
            return reader.warn_no_effect(
                field.position(),
                field.key,
                "it has no name and no port",
            );
        }
        _ if gateway.name.is_empty() => "gateway has no name".to_owned(),
        _ if gateway.name.contains(char::is_whitespace) => {
            "gateway name cannot contain spaces".to_owned()
        }
        None => {
            let name = shown(&gateway.name);
            format!("gateway {name} has no port specified (select -1 for random port)")
        }
        Some(port) => {
            reader.draft.options.gateway = Some(Gateway { port, ..gateway });
            return;
        }
    };
    reader.fault(field.position(), reason);
}

fn authorization<'a>(reader: &mut Reader<'a>, field: &Field<'a>, gateway: &mut Gateway) {
    let other = |reader: &mut Reader<'a>, part: &Field<'a>| match part.name() {
        "timeout" => gateway.auth_timeout = span(reader, part),
        _ => part.unreachable_type(),
    };
    gateway.login = login(reader, field, "gateway_authorization", "Gateway", other);
}

/// Reads the remote gateways. If a name is repeated, the last entry wins, as in nats-server.
fn remotes<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<RemoteGateway> {
    let mut remotes: Vec<RemoteGateway> = Vec::new();
    let maps = reader.maps(field.list(), "a gateway");
    for (index, Positioned { position, value }) in maps.into_iter().enumerate() {
        let mut remote = RemoteGateway::default();
        for part in reader.parts("remote_gateway", value) {
            match part.name() {
                "name" => part.text().clone_into(&mut remote.name),
                "urls" => urls(reader, &part, &mut remote.urls),
                "tls" => remote.tls = Some(tls::read_outbound_tls(reader, &part)),
                _ => part.unreachable_type(),
            }
        }
        if remote.name.is_empty() {
            reader.fault(position, format!("gateway in the list {index} has no name"));
        } else if remote.urls.is_empty() {
            let name = shown(&remote.name);
            reader.fault(position, format!("gateway {name} has no URL"));
        }
        remotes.retain(|other| other.name != remote.name);
        remotes.push(remote);
    }
    remotes
}

fn urls<'a>(reader: &mut Reader<'a>, field: &Field<'a>, urls: &mut Vec<RouteUrl>) {
    for Positioned { position, value } in reader.texts(field) {
        match RouteUrl::parse_with(value, GATEWAY_PORT) {
            Ok(url) if urls.contains(&url) => {
                reader.warn(position, "Duplicate gateway entry detected");
            }
            Ok(url) => urls.push(url),
            Err(_) => {
                let reason = "error parsing gateway url: expected a URL such as nats://host:7222";
                reader.fault(position, reason);
            }
        }
    }
}
