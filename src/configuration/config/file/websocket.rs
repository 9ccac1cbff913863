//! Parses the WebSocket, HTTP gateway and console blocks.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{non_empty_text, port, read_advertise, read_listen};
use super::{Field, Positioned, Reader, tls};
use crate::config::console::Console;
use crate::config::language::{Map, Value};
use crate::config::quote_value;
use crate::config::websocket::{HttpGateway, Origin, Websocket};
use crate::model::{Auth, Secret};
use std::time::Duration;

/// Reads the `websocket` block.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut websocket = Websocket::default();
    for child in reader.fields("websocket", field.map()) {
        match child.name() {
            "listen" => (websocket.host, websocket.port) = read_listen(reader, &child),
            "http2" => websocket.http2 = child.boolean(),
            "host" => child.text().clone_into(&mut websocket.host),
            "port" => websocket.port = port(reader, &child),
            "advertise" => websocket.advertise = read_advertise(reader, &child),
            "tls" => websocket.tls = Some(tls::read_websocket_tls(reader, &child)),
            "no_tls" => websocket.no_tls = child.boolean(),
            "same_origin" => websocket.same_origin = child.boolean(),
            "allowed_origins" => websocket.allowed_origins = origins(reader, &child),
            "compression" => websocket.compression = child.boolean(),
            "handshake_timeout" => websocket.handshake_timeout = reader.read_duration_field(&child),
            "authorization" => {
                (websocket.auth, websocket.auth_timeout) =
                    read_single_login(reader, &child, "websocket_authorization");
            }
            "no_auth_user" => websocket.no_auth_user = non_empty_text(&child),
            "jwt_cookie" => child.text().clone_into(&mut websocket.cookies.jwt),
            "user_cookie" => child.text().clone_into(&mut websocket.cookies.user),
            "pass_cookie" => child.text().clone_into(&mut websocket.cookies.password),
            "token_cookie" => child.text().clone_into(&mut websocket.cookies.token),
            "headers" => websocket.headers = headers(reader, child.map()),
            "ping_interval" => {
                let interval = reader.read_duration_field(&child);
                websocket.ping_interval = Some(interval).filter(|interval| !interval.is_zero());
            }
            _ => child.unreachable_type(),
        }
    }

    // As in nats-server, the TLS timeout defaults to the whole handshake timeout.
    let handshake_timeout = websocket.effective_handshake_timeout();
    if let Some(tls) = websocket.tls.as_mut().filter(|tls| tls.timeout.is_zero()) {
        tls.timeout = handshake_timeout;
    }

    if websocket.port.is_none() {
        reader.warn_no_effect(field.position(), field.key, "it has no port");
    }
    if websocket.port.is_some() && websocket.tls.is_none() && !websocket.no_tls {
        reader.error(field.position(), "websocket requires TLS configuration");
    }
    if websocket.http2 && websocket.tls.is_none() {
        reader.error(
            field.position(),
            "websocket: http2 requires TLS configuration",
        );
    }

    reader.builder.options.websocket = Some(websocket).filter(|block| block.port.is_some());
}

/// Reads the `http_gateway` block.
pub(super) fn read_http_gateway<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut gateway = HttpGateway::default();
    let mut port = None;
    let mut no_tls = false;
    for child in reader.fields("http_gateway", field.map()) {
        match child.name() {
            "listen" => (gateway.host, port) = read_listen(reader, &child),
            "tls" => gateway.tls = Some(tls::read(reader, &child)),
            "no_tls" => no_tls = child.boolean(),
            "allowed_origins" => gateway.allowed_origins = origins(reader, &child),
            _ => child.unreachable_type(),
        }
    }
    if gateway.tls.is_none() && !no_tls {
        reader.error(
            field.position(),
            "http_gateway requires TLS configuration, or no_tls: true",
        );
    }
    match port {
        Some(port) => reader.builder.options.http_gateway = Some(HttpGateway { port, ..gateway }),
        None => reader.error(field.position(), "http_gateway needs a port in listen"),
    }
}

/// Reads `console`, which is an address or a block.
pub(super) fn read_console<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut console = Console::default();
    let address = match field.value() {
        Value::Map(map) => {
            let mut address = None;
            for child in reader.fields("console", map) {
                match child.name() {
                    "listen" => address = Some(read_listen(reader, &child)),
                    "tls" => console.tls = Some(tls::read(reader, &child)),
                    "allowed_origins" => console.allowed_origins = origins(reader, &child),
                    _ => child.unreachable_type(),
                }
            }
            address
        }
        _ => Some(read_listen(reader, field)),
    };
    match address {
        Some((host, port)) => {
            reader.builder.options.console = port.map(|port| console.with_address(&host, port));
        }
        None => reader.error(field.position(), "console needs a port in listen"),
    }
}

fn origins<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Origin> {
    let mut origins = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        match Origin::parse(value) {
            Ok(origin) => origins.push(origin),
            Err(error) => {
                let reason = format!(
                    "unable to parse allowed origin {}: {error}",
                    quote_value(value)
                );
                reader.error(position, reason);
            }
        }
    }
    origins
}

/// Reads `http_allowed_origins`.
pub(super) fn read_monitor_origins<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    reader.builder.options.monitor_origins = origins(reader, field);
}

/// Reads a listener's own `authorization` block: a single user or token, and the authentication
/// timeout.
pub(super) fn read_single_login<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    section: &'static str,
) -> (Option<Auth>, Option<Duration>) {
    let mut auth_timeout = None;
    let mut user = String::new();
    let mut password = Secret::default();
    let mut token = Secret::default();
    for child in reader.fields(section, field.map()) {
        match child.name() {
            "user" => child.text().clone_into(&mut user),
            "password" => password = Secret::new(child.text()),
            "token" => token = Secret::new(child.text()),
            "timeout" => {
                let timeout = reader.read_duration_field(&child);
                auth_timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
            }
            _ => child.unreachable_type(),
        }
    }

    // In this tuple, `true` means that the value is absent.
    let auth = match (user.is_empty(), password.is_empty(), token.is_empty()) {
        (true, true, true) => None,
        (true, true, false) => Some(Auth::Token(token)),
        (false, _, true) => Some(Auth::UserPassword { user, password }),
        (true, false, true) => {
            reader.error(field.position(), "a password needs a user");
            None
        }
        _ => {
            reader.error(field.position(), "Cannot have a user/pass and token");
            None
        }
    };
    (auth, auth_timeout)
}

fn headers<'a>(reader: &mut Reader<'a>, map: &'a Map) -> Vec<(String, String)> {
    let mut headers = Vec::new();
    for (name, entry) in map.in_order() {
        let lower = name.to_ascii_lowercase();
        let is_reserved =
            RESERVED_HEADERS.contains(&&*lower) || lower.starts_with("sec-websocket-");
        let is_name_byte =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        if is_reserved || name.is_empty() || !name.bytes().all(is_name_byte) {
            let name = quote_value(name);
            let reason = format!("websocket: invalid header {name} not allowed");
            reader.error(entry.position, reason);
        } else if let Value::Text(text) = &entry.value
            && !text.contains(char::is_control)
        {
            headers.push((name.to_string(), (**text).to_owned()));
        } else {
            let name = quote_value(name);
            let reason = format!("websocket: the header {name} must be a line of text");
            reader.error(entry.position, reason);
        }
    }
    headers
}

/// Response headers that the server sets itself, and that cannot be configured.
const RESERVED_HEADERS: &[&str] = &[
    "host",
    "content-length",
    "connection",
    "upgrade",
    "nats-no-masking",
];

impl Reader<'_> {
    /// Rejects a single user or token in the `websocket` block if the server also has a user list.
    pub(super) fn validate_websocket_auth(&mut self, has_users: bool) {
        let Some(position) = self.position_of_option("websocket") else {
            return;
        };
        let websocket = self.builder.options.websocket.as_ref();
        let credential = match websocket.and_then(|websocket| websocket.auth.as_ref()) {
            Some(Auth::Token(_)) => "token",
            Some(_) => "username",
            None => return,
        };
        if has_users {
            let reason = format!(
                "websocket authentication {credential} not compatible with presence of users/nkeys"
            );
            self.error(position, reason);
        }
    }
}
