//! The HTTP requests of a dialling leaf node: for a proxy tunnel, and for the WebSocket upgrade.
//!
//! *Once per connection.*

use super::upgrade::{HEADERS_MAX, proof_of};
use data_encoding::BASE64;
use httparse::{EMPTY_HEADER, Header, Response};
use trunkline_configuration::config::cluster::Login;
use trunkline_configuration::config::leafnodes::LeafUrl;

/// A WebSocket upgrade request.
#[derive(Debug)]
pub struct UpgradeRequest {
    key: String,
    declines_masks: bool,
}

impl UpgradeRequest {
    pub fn new(random: [u8; 16], declines_masks: bool) -> UpgradeRequest {
        UpgradeRequest {
            key: BASE64.encode(&random),
            declines_masks,
        }
    }

    pub fn head(&self, url: &LeafUrl) -> String {
        let path = &url.path;
        let key = &self.key;
        let masks = if self.declines_masks {
            "Nats-No-Masking: true\r\n"
        } else {
            ""
        };
        format!(
            "GET {path}/leafnode HTTP/1.1\r\nHost: {url}\r\nUpgrade: websocket\r\n\
             Connection: Upgrade\r\nSec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n\
             {masks}\r\n"
        )
    }

    /// Validates the response head. Returns whether frames must be masked.
    ///
    /// # Errors
    /// If the upgrade failed.
    pub fn check(&self, head: &[u8]) -> Result<bool, String> {
        let headers = headers_if(101, head);
        let headers = headers.map_err(|why| format!("invalid websocket connection: {why}"))?;
        let value = |name: &str| {
            let found = headers.iter().find(|it| it.name.eq_ignore_ascii_case(name));
            found.map(|header| header.value)
        };
        if value("Sec-WebSocket-Accept") != Some(proof_of(&self.key).as_bytes()) {
            return Err("invalid websocket connection: the key is not confirmed".to_owned());
        }
        Ok(!self.declines_masks || value("Nats-No-Masking") != Some(b"true"))
    }
}

/// The request for a tunnel to `url`.
pub fn tunnel_request(url: &LeafUrl, login: Option<&Login>) -> String {
    let login = login.map_or_else(String::new, |login| {
        let both = format!("{}:{}", login.user, login.password.expose());
        let both = BASE64.encode(both.as_bytes());
        format!("Proxy-Authorization: Basic {both}\r\n")
    });
    format!("CONNECT {url} HTTP/1.1\r\nHost: {url}\r\n{login}\r\n")
}

/// Validates the head of the proxy's response.
///
/// # Errors
/// If the proxy did not open the tunnel.
pub fn check_tunnel(head: &[u8]) -> Result<(), String> {
    let headers = headers_if(200, head).map(drop);
    headers.map_err(|why| format!("proxy CONNECT failed: {why}"))
}

/// The length of a response head, once it is complete. Input that is not HTTP counts as complete
/// immediately.
pub fn head_len(bytes: &[u8]) -> Option<usize> {
    let is_http = b"HTTP/".iter().zip(bytes).all(|(one, other)| one == other);
    let end = memchr::memmem::find(bytes, b"\r\n\r\n").map(|at| at + 4);
    end.or_else(|| (!is_http).then_some(bytes.len()))
}

/// Returns the headers of a response, if it has the expected status.
fn headers_if(status: u16, head: &[u8]) -> Result<Vec<Header<'_>>, String> {
    let mut headers = vec![EMPTY_HEADER; HEADERS_MAX];
    let mut response = Response::new(&mut headers);
    let is_whole = response.parse(head).is_ok_and(|it| it.is_complete());
    match response.code.filter(|_| is_whole) {
        Some(code) if code == status => Ok(response.headers.to_vec()),
        Some(code) => Err(format!("{code} {}", response.reason.unwrap_or_default())),
        None => Err("the port does not speak HTTP".to_owned()),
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
        let answer = |request: &UpgradeRequest, takes_leafs| {
            let policy = Policy {
                options: Websocket::default(),
                payload_max: 1,
                takes_leafs,
                takes_mqtt: false,
            };
            upgrade::answer(request.head(&url).as_bytes(), false, &policy)
        };
        for declines_masks in [false, true] {
            let request = UpgradeRequest::new([7; 16], declines_masks);
            let accepted = answer(&request, true).unwrap().unwrap();
            assert!(accepted.introduction.is_leaf);
            assert_eq!(head_len(&accepted.response), Some(accepted.response.len()));
            assert_eq!(request.check(&accepted.response), Ok(!declines_masks));
            let other = UpgradeRequest::new([8; 16], declines_masks);
            assert!(other.check(&accepted.response).is_err());
            let refused = request.check(&answer(&request, false).unwrap_err().response);
            assert!(refused.unwrap_err().ends_with("404 Not Found"));
        }
    }

    #[test]
    fn only_a_success_opens_a_tunnel() {
        assert_eq!(head_len(b"HTTP/1.1 200 OK\r\n"), None);
        assert_eq!(head_len(b"HTTP/1.1 200 OK\r\n\r\nINFO"), Some(19));
        assert_eq!(check_tunnel(b"HTTP/1.1 200 OK\r\n\r\n"), Ok(()));
        let refused = check_tunnel(b"HTTP/1.1 407 Who\r\n\r\n");
        assert_eq!(refused, Err("proxy CONNECT failed: 407 Who".to_owned()));
        assert_eq!(head_len(b"INFO {}\r\n"), Some(9));
        assert!(check_tunnel(b"INFO {}\r\n").is_err());
    }
}
