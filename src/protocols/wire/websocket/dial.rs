//! The HTTP requests of a dialling leaf node: for a proxy tunnel, and for the WebSocket upgrade.
//!
//! *Once per connection.*

use super::upgrade::{HEADERS_MAX, accept_key};
use data_encoding::BASE64;
use httparse::{EMPTY_HEADER, Header, Response};
use trunkline_configuration::config::cluster::Login;
use trunkline_configuration::config::leafnodes::LeafUrl;

/// A WebSocket upgrade request.
#[derive(Debug)]
pub struct UpgradeRequest {
    key: String,
    requests_no_masking: bool,
}

impl UpgradeRequest {
    pub fn new(random: [u8; 16], requests_no_masking: bool) -> UpgradeRequest {
        UpgradeRequest {
            key: BASE64.encode(&random),
            requests_no_masking,
        }
    }

    pub fn head(&self, url: &LeafUrl) -> String {
        let path = &url.path;
        let key = &self.key;
        let no_masking_header = if self.requests_no_masking {
            "Nats-No-Masking: true\r\n"
        } else {
            ""
        };
        format!(
            "GET {path}/leafnode HTTP/1.1\r\nHost: {url}\r\nUpgrade: websocket\r\n\
             Connection: Upgrade\r\nSec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n\
             {no_masking_header}\r\n"
        )
    }

    /// Validates the response head. Returns whether frames must be masked.
    ///
    /// # Errors
    /// If the upgrade failed.
    pub fn check(&self, head: &[u8]) -> Result<bool, String> {
        let headers = expect_status(101, head)
            .map_err(|reason| format!("invalid websocket connection: {reason}"))?;
        let value = |name: &str| {
            let found = headers
                .iter()
                .find(|header| header.name.eq_ignore_ascii_case(name));
            found.map(|header| header.value)
        };

        if value("Sec-WebSocket-Accept") != Some(accept_key(&self.key).as_bytes()) {
            return Err("invalid websocket connection: the key is not confirmed".to_owned());
        }
        Ok(!self.requests_no_masking || value("Nats-No-Masking") != Some(b"true"))
    }
}

/// The request for a tunnel to `url`.
pub fn tunnel_request(url: &LeafUrl, login: Option<&Login>) -> String {
    let login = login.map_or_else(String::new, |login| {
        let credentials = format!("{}:{}", login.user, login.password.expose());
        let credentials = BASE64.encode(credentials.as_bytes());
        format!("Proxy-Authorization: Basic {credentials}\r\n")
    });
    format!("CONNECT {url} HTTP/1.1\r\nHost: {url}\r\n{login}\r\n")
}

/// Validates the head of the proxy's response.
///
/// # Errors
/// If the proxy did not open the tunnel.
pub fn check_tunnel(head: &[u8]) -> Result<(), String> {
    let headers = expect_status(200, head).map(drop);
    headers.map_err(|reason| format!("proxy CONNECT failed: {reason}"))
}

/// The length of a response head, once it is complete. Input that is not HTTP counts as complete
/// immediately.
pub fn head_len(bytes: &[u8]) -> Option<usize> {
    let is_http = b"HTTP/"
        .iter()
        .zip(bytes)
        .all(|(expected, actual)| expected == actual);
    let end = memchr::memmem::find(bytes, b"\r\n\r\n").map(|at| at + 4);
    end.or_else(|| (!is_http).then_some(bytes.len()))
}

/// Returns the headers of a response, if it has the expected status.
fn expect_status(status: u16, head: &[u8]) -> Result<Vec<Header<'_>>, String> {
    let mut headers = vec![EMPTY_HEADER; HEADERS_MAX];
    let mut response = Response::new(&mut headers);
    let is_complete = response
        .parse(head)
        .is_ok_and(|parsed| parsed.is_complete());
    match response.code {
        Some(code) if is_complete && code == status => Ok(response.headers.to_vec()),
        Some(code) if is_complete => Err(format!("{code} {}", response.reason.unwrap_or_default())),
        _ => Err("the port does not speak HTTP".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::websocket::{Policy, upgrade};
    use trunkline_configuration::config::Websocket;

    #[test]
    fn a_hub_takes_the_request_if_it_has_a_leaf_port() {
        let url = LeafUrl::parse("ws://hub:80/edge").unwrap();
        let answer = |request: &UpgradeRequest, accepts_leafs| {
            let policy = Policy {
                options: Websocket::default(),
                payload_max: 1,
                accepts_leafs,
                accepts_mqtt: false,
            };
            upgrade::respond(request.head(&url).as_bytes(), false, &policy)
        };
        for requests_no_masking in [false, true] {
            let request = UpgradeRequest::new([7; 16], requests_no_masking);
            let accepted = answer(&request, true).unwrap().unwrap();
            assert!(accepted.info.is_leaf);
            assert_eq!(head_len(&accepted.response), Some(accepted.response.len()));
            assert_eq!(request.check(&accepted.response), Ok(!requests_no_masking));
            let actual = UpgradeRequest::new([8; 16], requests_no_masking);
            assert!(actual.check(&accepted.response).is_err());
            let rejected = request.check(&answer(&request, false).unwrap_err().response);
            assert!(rejected.unwrap_err().ends_with("404 Not Found"));
        }
    }

    #[test]
    fn only_a_success_opens_a_tunnel() {
        assert_eq!(head_len(b"HTTP/1.1 200 OK\r\n"), None);
        assert_eq!(head_len(b"HTTP/1.1 200 OK\r\n\r\nINFO"), Some(19));
        assert_eq!(check_tunnel(b"HTTP/1.1 200 OK\r\n\r\n"), Ok(()));
        let rejected = check_tunnel(b"HTTP/1.1 407 Who\r\n\r\n");
        assert_eq!(rejected, Err("proxy CONNECT failed: 407 Who".to_owned()));
        assert_eq!(head_len(b"INFO {}\r\n"), Some(9));
        assert!(check_tunnel(b"INFO {}\r\n").is_err());
    }
}
