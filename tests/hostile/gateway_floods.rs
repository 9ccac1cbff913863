//! Floods of requests to the HTTP gateway, whose messages go to subscribers that read nothing.

use crate::stage::Attack;
use crate::support::RawClient;

#[test]
fn gateway_floods() {
    let attack =
        Attack::named("HTTP clients publish as fast as they can, and 16 others read no events");
    let config = "http_gateway { listen: \"127.0.0.1:-1\", no_tls: true }\nmax_pending: 4MB";
    attack.config(config).only_trunkline().run(|target| {
        let connect = || RawClient::connect(target.gateway()).expect("a connection");
        let mut deaf: Vec<RawClient> = (0..16).map(|_| connect()).collect();
        for client in &mut deaf {
            client
                .send(b"GET /v1/subscribe/a HTTP/1.1\r\n\r\n")
                .expect("the server reads");
        }
        let publish = format!(
            "POST /v1/publish/a HTTP/1.1\r\nContent-Length: 8000\r\n\r\n{:8000}",
            ""
        );
        target.at_once(4, |_| target.flood(connect(), publish.as_bytes()));
    });
}
