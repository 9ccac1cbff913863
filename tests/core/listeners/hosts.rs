//! Hosts in the configuration: addresses in the forms that Go accepts, and names. Short forms that
//! only the C library accepts are neither.

use crate::support::actors::join;
use crate::support::{Launch, http};

on_both_servers!(
    ipv4_addresses_may_be_written_as_ipv6,
    half_an_address_is_no_address
);

fn ipv4_addresses_may_be_written_as_ipv6(launch: Launch) {
    let written = "::ffff:127.0.0.1";
    for place in [
        format!("host: \"{written}\"\nport: -1"),
        format!("listen: \"[{written}]:-1\""),
    ] {
        let server = launch
            .clone()
            .listen(&place)
            .config_line(&format!("http: \"[{written}]:-1\""))
            .start()
            .unwrap_or_else(|error| panic!("{place}: {error}"));
        // A client finds the IPv4 socket.
        assert!(server.address().is_ipv4() && server.monitor().is_ipv4());
        join(server.address());
        let page = http::get(server.monitor(), "/healthz").expect("the server replies");
        assert_eq!(page.status, 200);
    }
}

/// A nats-server built with the C library's resolver would accept these. The released one does not.
fn half_an_address_is_no_address(launch: Launch) {
    for host in ["0", "127.1", "2130706433", "0177.0.0.1"] {
        let launch = launch.clone().flags(["-a", host, "-p", "-1"]);
        let output = launch.command().output().expect("the program runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(1), "{host}: {said}");
        let why = format!(
            "[FTL] Error listening on port: {host}:0, \"listen tcp: lookup {host}: no such host\""
        );
        assert!(said.contains(&why), "{said}");
    }
}
