//! Parses the WebSocket, HTTP gateway and console blocks.
//!
//! *Control path.* No I/O. Error messages match nats-server's, where it has an equivalent.

use super::addresses::{advertise, listen, port, text};
use super::{Field, Positioned, Reader, tls};
use crate::config::console::Console;
use crate::config::language::{Map, Value};
use crate::config::shown;
use crate::config::websocket::{HttpGateway, Origin, Websocket};
use crate::model::{Auth, Secret};
use std::time::Duration;

/// Reads the `websocket` block.
pub(super) fn read<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut websocket = Websocket::default();
    for part in reader.parts("websocket", field.map()) {
        match part.name() {
            "listen" => (websocket.host, websocket.port) = listen(reader, &part),
            "http2" => websocket.http2 = part.switch(),
            "host" => part.text().clone_into(&mut websocket.host),
            "port" => websocket.port = port(reader, &part),
            "advertise" => websocket.advertise = advertise(reader, &part),
            "tls" => websocket.tls = Some(tls::of_websocket(reader, &part)),
            "no_tls" => websocket.no_tls = part.switch(),
            "same_origin" => websocket.same_origin = part.switch(),
            "allowed_origins" => websocket.allowed_origins = origins(reader, &part),
            "compression" => websocket.compression = part.switch(),
            "handshake_timeout" => websocket.handshake_timeout = reader.read_duration_field(&part),
            "authorization" => {
                (websocket.auth, websocket.auth_timeout) =
                    single_login(reader, &part, "websocket_authorization");
            }
            "no_auth_user" => websocket.no_auth_user = text(&part),
            "jwt_cookie" => part.text().clone_into(&mut websocket.cookies.jwt),
            "user_cookie" => part.text().clone_into(&mut websocket.cookies.user),
            "pass_cookie" => part.text().clone_into(&mut websocket.cookies.password),
            "token_cookie" => part.text().clone_into(&mut websocket.cookies.token),
            "headers" => websocket.headers = headers(reader, part.map()),
            "ping_interval" => {
                let interval = reader.read_duration_field(&part);
                websocket.ping_interval = Some(interval).filter(|interval| !interval.is_zero());
            }
            _ => part.unreachable_type(),
        }
    }
    // As in nats-server, the TLS timeout defaults to the whole handshake timeout.
    let whole = websocket.handshake_time();
    if let Some(tls) = websocket.tls.as_mut().filter(|tls| tls.timeout.is_zero()) {
        tls.timeout = whole;
    }
    if websocket.port.is_none() {
        reader.warn_no_effect(field.position(), field.key, "it has no port");
    }
    if websocket.port.is_some() && websocket.tls.is_none() && !websocket.no_tls {
        reader.fault(field.position(), "websocket requires TLS configuration");
    }
    if websocket.http2 && websocket.tls.is_none() {
        reader.fault(
            field.position(),
            "websocket: http2 requires TLS configuration",
        );
    }
    reader.draft.options.websocket = Some(websocket).filter(|block| block.port.is_some());
}

/// Reads the `http_gateway` block.
pub(super) fn gateway<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut gateway = HttpGateway::default();
    let mut port = None;
    let mut no_tls = false;
    for part in reader.parts("http_gateway", field.map()) {
        match part.name() {
            "listen" => (gateway.host, port) = listen(reader, &part),
            "tls" => gateway.tls = Some(tls::read(reader, &part)),
            "no_tls" => no_tls = part.switch(),
            "allowed_origins" => gateway.allowed_origins = origins(reader, &part),
            _ => part.unreachable_type(),
        }
    }
    if gateway.tls.is_none() && !no_tls {
        reader.fault(
            field.position(),
            "http_gateway requires TLS configuration, or no_tls: true",
        );
    }
    match port {
        Some(port) => reader.draft.options.http_gateway = Some(HttpGateway { port, ..gateway }),
        None => reader.fault(field.position(), "http_gateway needs a port in listen"),
    }
}

/// Reads `console`, which is an address or a block.
pub(super) fn console<'a>(reader: &mut Reader<'a>, field: &Field<'a>) {
    let mut console = Console::default();
    let address = match field.value() {
        Value::Map(map) => {
            let mut address = None;
            for part in reader.parts("console", map) {
                match part.name() {
                    "listen" => address = Some(listen(reader, &part)),
                    "tls" => console.tls = Some(tls::read(reader, &part)),
                    "allowed_origins" => console.allowed_origins = origins(reader, &part),
                    _ => part.unreachable_type(),
                }
            }
            address
        }
        _ => Some(listen(reader, field)),
    };
    match address {
        Some((host, port)) => {
            reader.draft.options.console = port.map(|port| console.at(&host, port));
        }
        None => reader.fault(field.position(), "console needs a port in listen"),
    }
}

fn origins<'a>(reader: &mut Reader<'a>, field: &Field<'a>) -> Vec<Origin> {
    let mut origins = Vec::new();
    for Positioned { position, value } in reader.texts(field) {
        match Origin::parse(value) {
            Ok(origin) => origins.push(origin),
            Err(why) => {
                let reason = format!("unable to parse allowed origin {}: {why}", shown(value));
                reader.fault(position, reason);
            }
        }
    }
    origins
}

/// Reads a listener's own `authorization` block: a single user or token, and the authentication
/// timeout.
pub(super) fn single_login<'a>(
    reader: &mut Reader<'a>,
    field: &Field<'a>,
    section: &'static str,
) -> (Option<Auth>, Option<Duration>) {
    let mut auth_timeout = None;
    let mut user = String::new();
    let mut password = Secret::default();
    let mut token = Secret::default();
    for part in reader.parts(section, field.map()) {
        match part.name() {
            "user" => part.text().clone_into(&mut user),
            "password" => password = Secret::new(part.text()),
            "token" => token = Secret::new(part.text()),
            "timeout" => {
                let timeout = reader.read_duration_field(&part);
                auth_timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
            }
            _ => part.unreachable_type(),
        }
    }
    // In this tuple, `true` means that the value is absent.
    let auth = match (user.is_empty(), password.is_empty(), token.is_empty()) {
        (true, true, true) => None,
        (true, true, false) => Some(Auth::Token(token)),
        (false, _, true) => Some(Auth::UserPassword { user, password }),
        (true, false, true) => {
            reader.fault(field.position(), "a password needs a user");
            None
        }
        _ => {
            reader.fault(field.position(), "Cannot have a user/pass and token");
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
        let is_letter =
            |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
        let value = match &entry.value {
            Value::Text(text) => Some(&**text),
            _ => None,
        };
        let is_line = |text: &&str| text.chars().all(|letter| !letter.is_control());
        match value.filter(is_line) {
            // An invalid name is reported whatever the value is.
            _ if is_reserved || name.is_empty() || !name.bytes().all(is_letter) => {
                let reason = format!("websocket: invalid header {} not allowed", shown(name));
                reader.fault(entry.position, reason);
            }
            Some(value) => headers.push((name.to_string(), value.to_owned())),
            None => {
                let reason = format!(
                    "websocket: the header {} must be a line of text",
                    shown(name)
                );
                reader.fault(entry.position, reason);
            }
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
        let websocket = self.draft.options.websocket.as_ref();
        let what = match websocket.and_then(|websocket| websocket.auth.as_ref()) {
            Some(Auth::Token(_)) => "token",
            Some(_) => "username",
            None => return,
        };
        if has_users {
            let reason = format!(
                "websocket authentication {what} not compatible with presence of users/nkeys"
            );
            self.fault(position, reason);
        }
    }
}
