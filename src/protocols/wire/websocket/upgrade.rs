//! The HTTP request that upgrades a connection to WebSocket, and its response.
//!
//! *Once per connection.* The checks, their order and their error texts match nats-server
//! (`websocket.go`).
//!
//! The port rejects PROXY headers, but logs `X-Forwarded-For`. In operator mode, the
//! `authorization` of the `websocket` block has no effect.

use super::Policy;
use super::framing::{Browser, NegotiatedOptions};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use data_encoding::BASE64;
use httparse::{EMPTY_HEADER, Request, Status};
use memchr::memmem;
use std::net::IpAddr;
use trunkline_configuration::config::websocket::{CookieCredentials, CookieNames, Origin};
use trunkline_configuration::model::Secret;

/// Maximum size of a request head, on every HTTP port. A browser sends all of a host's cookies,
/// whichever application set them, and each may be 4 KiB.
pub const REQUEST_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of request headers, on every HTTP port. With HTTP/2, each cookie is a header.
pub const HEADERS_MAX: usize = 1000;
/// Requests up to this length are reparsed whenever more bytes arrive.
const SHORT_BYTES_MAX: usize = 2048;
/// Appended to the client's key before it is hashed (RFC 6455).
const KEY_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
const COMPRESSION: &str = "permessage-deflate";

/// Information about the client from its upgrade request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpgradeInfo {
    /// The client's address behind a proxy. Only used for logging, because any client can forge it.
    pub forwarded_for: Option<IpAddr>,
    pub cookies: CookieCredentials,
    /// The request has the path for leaf nodes.
    pub is_leaf: bool,
    /// The leaf node requested compressed frames, so nats-server would not offer it S2. Trunkline
    /// does not offer S2 either, because S2 hides the frames from proxies that inspect them.
    pub disable_s2: bool,
    /// The request is for MQTT.
    pub is_mqtt: bool,
}

/// A request that was accepted.
#[derive(Debug, PartialEq, Eq)]
pub struct Accepted {
    pub response: Vec<u8>,
    pub negotiated: NegotiatedOptions,
    pub info: UpgradeInfo,
}

/// A request that was rejected.
#[derive(Debug, PartialEq, Eq)]
pub struct Rejected {
    pub status: u16,
    pub response: Vec<u8>,
    /// For the log.
    pub reason: String,
}

/// The headers of a request.
struct Headers<'a>(&'a [httparse::Header<'a>]);

impl<'a> Headers<'a> {
    /// The first value of a header. Empty if it is missing.
    fn first(&self, name: &str) -> &'a str {
        self.all(name).next().unwrap_or_default()
    }

    /// All values of a header. A value that is not UTF-8 counts as present, but matches nothing.
    fn all(&self, name: &str) -> impl Iterator<Item = &'a str> {
        self.bytes(name)
            .map(|value| str::from_utf8(value).unwrap_or("\u{fffd}"))
    }

    fn bytes(&self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.0
            .iter()
            .filter(move |header| header.name.eq_ignore_ascii_case(name))
            .map(|header| header.value)
    }

    /// Whether a header's comma-separated list contains `word`.
    fn has_token(&self, name: &str, word: &str) -> bool {
        let mut words = self.all(name).flat_map(|value| value.split(','));
        words.any(|item| item.trim().eq_ignore_ascii_case(word))
    }
}

/// Whether it is worth calling [`respond`], now that the request has grown from `previous_len`
/// bytes. A long request that arrives in many chunks is only parsed at its end.
pub fn may_be_complete(bytes: &[u8], previous_len: usize) -> bool {
    let new_bytes = &bytes[previous_len.saturating_sub(2)..];
    !(SHORT_BYTES_MAX..REQUEST_BYTES_MAX).contains(&bytes.len())
        || memmem::find(new_bytes, b"\n\r\n").is_some()
        || memmem::find(new_bytes, b"\n\n").is_some()
}

/// Builds the response to the request in `bytes`. Returns `None` if the request is incomplete.
///
/// # Errors
/// If the request is rejected. The error contains the response.
pub fn respond(
    bytes: &[u8],
    is_secure: bool,
    policy: &Policy,
) -> Result<Option<Accepted>, Rejected> {
    let lines = memchr::memchr_iter(b'\n', bytes).count();
    let mut headers = vec![EMPTY_HEADER; lines.min(HEADERS_MAX)];
    let mut request = Request::new(&mut headers);
    let len = match request.parse(bytes) {
        Ok(Status::Complete(len)) if len <= REQUEST_BYTES_MAX => len,
        Ok(Status::Partial) if bytes.len() < REQUEST_BYTES_MAX => return Ok(None),
        Ok(Status::Partial | Status::Complete(_)) | Err(httparse::Error::TooManyHeaders) => {
            return Err(rejected(431, "request header is too long"));
        }
        Err(error) => return Err(rejected(400, &format!("malformed request: {error}"))),
    };

    let is_get = request.method == Some("GET");
    let path = request.path.unwrap_or_default();
    let path = path.split('?').next().unwrap_or_default().to_owned();
    let headers = Headers(request.headers);
    let is_leaf = policy.accepts_leafs && path.ends_with("/leafnode");
    // Many MQTT clients use a different path, but all of them name the subprotocol.
    let has_mqtt_protocol = headers.has_token("Sec-WebSocket-Protocol", "mqtt");
    let is_mqtt = policy.accepts_mqtt && !is_leaf && (has_mqtt_protocol || path.ends_with("/mqtt"));

    // The path check rejects the leaf node and MQTT paths, so skip it where they are enabled.
    check_request(
        is_get,
        if is_leaf || is_mqtt { "" } else { &path },
        &headers,
    )?;
    check_origin(&headers, is_secure, policy)?;
    if len < bytes.len() {
        return Err(rejected(
            400,
            "client sent data before handshake is complete",
        ));
    }

    // Negotiate the options of the connection.
    let mut extensions = headers
        .all("Sec-WebSocket-Extensions")
        .flat_map(|value| value.split(','));
    let offers_deflate = policy.options.compression
        && extensions.any(|extension| {
            let name = extension.split(';').next().unwrap_or_default();
            name.trim().eq_ignore_ascii_case(COMPRESSION)
        });
    let negotiated = NegotiatedOptions {
        // Never compress for a leaf node: one shard may serve all links, and deflate is too slow
        // for that.
        compresses: offers_deflate && !is_leaf,
        no_masking: headers
            .first("Nats-No-Masking")
            .eq_ignore_ascii_case("true"),
        has_mqtt_protocol: is_mqtt && has_mqtt_protocol,
        browser: headers.bytes("User-Agent").next().and_then(browser),
    };

    Ok(Some(Accepted {
        response: accept_response(headers.first("Sec-WebSocket-Key"), negotiated, policy),
        negotiated,
        info: UpgradeInfo {
            forwarded_for: headers.first("X-Forwarded-For").parse().ok(),
            cookies: credentials(&headers, &policy.options.cookies),
            is_leaf,
            disable_s2: is_leaf && offers_deflate,
            is_mqtt,
        },
    }))
}

fn check_request(is_get: bool, path: &str, headers: &Headers<'_>) -> Result<(), Rejected> {
    let key = headers.first("Sec-WebSocket-Key");
    let is_valid_key = BASE64
        .decode(key.as_bytes())
        .is_ok_and(|key| key.len() == 16);

    let (status, reason) = if !is_get {
        (405, "request method must be GET")
    } else if path.ends_with("/mqtt") {
        (404, "mqtt websocket endpoint not enabled")
    } else if path.ends_with("/leafnode") {
        (404, "leafnode websocket endpoint not enabled")
    } else if headers.first("Host").is_empty() {
        (400, "'Host' missing in request")
    } else if !headers.has_token("Upgrade", "websocket") {
        (400, "invalid value for header 'Upgrade'")
    } else if !headers.has_token("Connection", "Upgrade") {
        (400, "invalid value for header 'Connection'")
    } else if key.is_empty() {
        (400, "key missing")
    } else if !is_valid_key {
        (400, "invalid websocket key")
    } else if !headers.has_token("Sec-WebSocket-Version", "13") {
        (400, "invalid version")
    } else {
        return Ok(());
    };
    Err(rejected(status, reason))
}

/// Checks the origin. Non-browser clients send none, and are always allowed.
fn check_origin(headers: &Headers<'_>, is_secure: bool, policy: &Policy) -> Result<(), Rejected> {
    let options = &policy.options;
    let origin_header = match headers.first("Origin") {
        "" => headers.first("Sec-WebSocket-Origin"),
        origin_header => origin_header,
    };
    let is_limited = options.same_origin || !options.allowed_origins.is_empty();
    if origin_header.is_empty() || !is_limited {
        return Ok(());
    }

    let origin = Origin::parse(origin_header)
        .map_err(|reason| rejected(403, &format!("origin not allowed: {reason}")))?;
    if options.same_origin
        && Origin::from_host(headers.first("Host"), is_secure).as_ref() != Some(&origin)
    {
        return Err(rejected(403, "origin not allowed: not same origin"));
    }
    let allowed = &options.allowed_origins;
    if !allowed.is_empty() && !allowed.contains(&origin) {
        return Err(rejected(403, "origin not allowed: not in the allowed list"));
    }
    Ok(())
}

fn browser(agent: &[u8]) -> Option<Browser> {
    let agent = String::from_utf8_lossy(agent);
    let is_safari = agent.contains("Version/") && agent.contains("Safari/");
    agent.starts_with("Mozilla/").then_some(if is_safari {
        Browser::Safari
    } else {
        Browser::Other
    })
}

/// Extracts credentials from the named cookies. As in nats-server, the last of several with the
/// same name wins.
fn credentials(headers: &Headers<'_>, names: &CookieNames) -> CookieCredentials {
    let find = |name: &str| {
        if name.is_empty() {
            return "";
        }
        let lists = headers.bytes("Cookie");
        let cookies = lists.flat_map(|list| list.split(|byte| *byte == b';'));
        let values = cookies.filter_map(|cookie| cookie_value(cookie, name));
        values.last().unwrap_or_default()
    };
    CookieCredentials {
        jwt: Secret::new(find(&names.jwt)),
        user: find(&names.user).to_owned(),
        password: Secret::new(find(&names.password)),
        token: Secret::new(find(&names.token)),
    }
}

/// The value of a cookie, if it has this name. A cookie with invalid bytes is ignored, without
/// affecting the others.
fn cookie_value<'a>(cookie: &'a [u8], name: &str) -> Option<&'a str> {
    let cookie = str::from_utf8(cookie).ok()?.trim_ascii();
    let (cookie_name, value) = cookie.split_once('=').unwrap_or((cookie, ""));
    let unquoted = value
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    let value = unquoted.unwrap_or(value);
    let is_allowed = |byte: u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
    (cookie_name.trim_ascii() == name && value.bytes().all(is_allowed)).then_some(value)
}

/// Computes `Sec-WebSocket-Accept` for a request's key.
pub fn accept_key(key: &str) -> String {
    let hash = digest(
        &SHA1_FOR_LEGACY_USE_ONLY,
        format!("{key}{KEY_SUFFIX}").as_bytes(),
    );
    BASE64.encode(hash.as_ref())
}

/// The response that turns the connection into a WebSocket.
fn accept_response(key: &str, negotiated: NegotiatedOptions, policy: &Policy) -> Vec<u8> {
    let mut lines = vec![
        "HTTP/1.1 101 Switching Protocols".to_owned(),
        "Upgrade: websocket".to_owned(),
        "Connection: Upgrade".to_owned(),
        format!("Sec-WebSocket-Accept: {}", accept_key(key)),
    ];
    let extra_headers = negotiated_headers(negotiated, policy);
    lines.extend(extra_headers.map(|(name, value)| format!("{name}: {value}")));
    (lines.join("\r\n") + "\r\n\r\n").into_bytes()
}

/// The headers of an accepting response that do not depend on the version of HTTP.
pub fn negotiated_headers(
    negotiated: NegotiatedOptions,
    policy: &Policy,
) -> impl Iterator<Item = (&str, &str)> {
    let extension = "permessage-deflate; server_no_context_takeover; client_no_context_takeover";
    let agreed = [
        negotiated
            .compresses
            .then_some(("Sec-WebSocket-Extensions", extension)),
        negotiated.no_masking.then_some(("Nats-No-Masking", "true")),
        negotiated
            .has_mqtt_protocol
            .then_some(("Sec-WebSocket-Protocol", "mqtt")),
    ];
    let configured = policy
        .options
        .headers
        .iter()
        .map(|(name, value)| (&**name, &**value));
    agreed.into_iter().flatten().chain(configured)
}

fn rejected(status: u16, reason: &str) -> Rejected {
    let text = match status {
        403 => "Forbidden",
        404 => "Not Found",
        405 => "Method Not Allowed",
        431 => "Request Header Fields Too Large",
        _ => "Bad Request",
    };
    let len = text.len() + 1;
    let response = format!(
        "HTTP/1.1 {status} {text}\r\nContent-Type: text/plain; charset=utf-8\r\nSec-Websocket-Version: 13\r\n\
         X-Content-Type-Options: nosniff\r\nConnection: close\r\nContent-Length: {len}\r\n\r\n{text}\n"
    );
    Rejected {
        status,
        response: response.into_bytes(),
        reason: reason.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::config::Websocket;

    const REQUEST: &str = "GET /any?x=/mqtt HTTP/1.1\r\nHost: example.com:8080\r\nUpgrade: WebSocket\r\n\
        Connection: keep-alive, Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n";

    fn policy(options: Websocket) -> Policy {
        Policy {
            options,
            payload_max: 1 << 20,
            accepts_leafs: false,
            accepts_mqtt: false,
        }
    }

    /// The response to the request with these lines appended, or the reason for its rejection.
    fn ask(options: Websocket, more: &str) -> Result<Accepted, String> {
        answer_to(options, &format!("{REQUEST}{more}\r\n"))
    }

    fn answer_to(options: Websocket, request: &str) -> Result<Accepted, String> {
        let answer = respond(request.as_bytes(), false, &policy(options));
        let answer = answer.map_err(|rejected| rejected.reason)?;
        Ok(answer.expect("the request is whole"))
    }

    #[test]
    fn the_example_of_the_standard() {
        let accepted = ask(Websocket::default(), "").expect("a request");
        let response = String::from_utf8(accepted.response).expect("a text");
        assert!(response.contains("\r\nSec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n"));
        assert_eq!(accepted.negotiated, NegotiatedOptions::default());
    }

    #[test]
    fn a_request_may_come_in_chunks() {
        let request = format!("{REQUEST}\r\n");
        for cut in 0..request.len() {
            let some = respond(
                &request.as_bytes()[..cut],
                false,
                &policy(Websocket::default()),
            );
            assert_eq!(some, Ok(None), "{cut}");
        }
    }

    #[test]
    fn invalid_requests_are_rejected_with_the_texts_of_nats_server() {
        let without = |header: &str| {
            let lines = REQUEST.split_inclusive("\r\n");
            let kept = lines.filter(|line| !line.starts_with(header));
            kept.collect::<String>() + "\r\n"
        };
        for (request, reason) in [
            (
                REQUEST.replace("GET", "POST") + "\r\n",
                "request method must be GET",
            ),
            (
                REQUEST.replace("/any", "/x/mqtt") + "\r\n",
                "mqtt websocket endpoint not enabled",
            ),
            (without("Host"), "'Host' missing in request"),
            (without("Upgrade"), "invalid value for header 'Upgrade'"),
            (
                without("Connection"),
                "invalid value for header 'Connection'",
            ),
            (without("Sec-WebSocket-Key"), "key missing"),
            (without("Sec-WebSocket-Version"), "invalid version"),
            (
                REQUEST.replace("dGhl", "") + "\r\n",
                "invalid websocket key",
            ),
            (
                format!("{REQUEST}\r\nPING"),
                "client sent data before handshake is complete",
            ),
            ("\0".to_owned(), "malformed request: invalid token"),
        ] {
            let rejected = answer_to(Websocket::default(), &request);
            assert_eq!(rejected, Err(reason.to_owned()), "{request}");
        }
    }

    #[test]
    fn a_request_has_a_longest_length() {
        let long = format!("{REQUEST}X: {}", "x".repeat(REQUEST_BYTES_MAX));
        let longest = &long.as_bytes()[..REQUEST_BYTES_MAX - 1];
        assert_eq!(
            respond(longest, false, &policy(Websocket::default())),
            Ok(None)
        );
        let longer = respond(
            &long.as_bytes()[..REQUEST_BYTES_MAX],
            false,
            &policy(Websocket::default()),
        );
        assert_eq!(
            longer.map_err(|rejected| rejected.reason),
            Err("request header is too long".to_owned())
        );
    }

    #[test]
    fn the_end_of_a_long_request_is_noticed_wherever_it_is_cut() {
        for end in ["\r\n\r\n", "\n\n"] {
            let request = format!("{REQUEST}X: {}{end}", "x".repeat(SHORT_BYTES_MAX));
            let bytes = request.as_bytes();
            let len = request.len();
            assert!((0..len).all(|previous_len| may_be_complete(bytes, previous_len)));
            assert!(!may_be_complete(&bytes[..len - 1], 0));
        }
    }

    #[test]
    fn pages_from_other_origins_can_be_rejected() {
        let same = || Websocket {
            same_origin: true,
            ..Websocket::default()
        };
        let listed = || Websocket {
            allowed_origins: vec![Origin::parse("https://a.example").expect("an origin")],
            ..Websocket::default()
        };
        let is_let_in = |options, line: &str| ask(options, line).is_ok();
        assert!(is_let_in(same(), "") && is_let_in(listed(), ""));
        assert!(is_let_in(same(), "Origin: http://EXAMPLE.com:8080\r\n"));
        assert!(!is_let_in(same(), "Origin: https://example.com:8080\r\n"));
        assert!(!is_let_in(same(), "Origin: http://example.com\r\n"));
        assert!(is_let_in(listed(), "Origin: https://a.example:443\r\n"));
        assert!(!is_let_in(listed(), "Origin: https://a.example.org\r\n"));
        assert!(!is_let_in(listed(), "Origin: null\r\n"));
        assert!(is_let_in(Websocket::default(), "Origin: null\r\n"));
    }

    #[test]
    fn cookies_and_headers_introduce_the_client() {
        let options = Websocket {
            cookies: CookieNames {
                user: "u".to_owned(),
                token: "t".to_owned(),
                ..CookieNames::default()
            },
            compression: true,
            ..Websocket::default()
        };
        let more = "Cookie: a=1; u=\"bob\"\r\nCookie: t=x=y\r\nX-Forwarded-For: 192.0.2.7\r\nUser-Agent: Mozilla/5.0 Version/17 Safari/6\r\n\
            Sec-WebSocket-Extensions: x, permessage-deflate; client_max_window_bits\r\nNats-No-Masking: true\r\n";
        let accepted = ask(options, more).expect("a request");
        let info = accepted.info;
        assert_eq!(info.forwarded_for, "192.0.2.7".parse().ok());
        assert_eq!(
            (&*info.cookies.user, info.cookies.token.expose()),
            ("bob", "x=y")
        );
        assert!(info.cookies.password.is_empty());
        let negotiated = NegotiatedOptions {
            has_mqtt_protocol: false,
            compresses: true,
            no_masking: true,
            browser: Some(Browser::Safari),
        };
        assert_eq!(accepted.negotiated, negotiated);
    }
}
