//! What the links of a server with JetStream do beyond those of other servers.

use crate::support::cluster::PATIENCE;
use crate::support::peer::Peer;
use crate::support::{Folder, Launch, http, wait_until};
use std::net::TcpListener;

#[test]
fn other_frontends_are_ignored_and_permissions_let_replication_pass() {
    let store = Folder::create().expect("a folder");
    let silent = TcpListener::bind("127.0.0.1:0");
    let silent = silent.expect("a port");
    let config = format!(
        "server_name: a, jetstream {{ store_dir: '{}' }}
         cluster {{ name: C, listen: '127.0.0.1:-1', routes: ['nats://{}']
           permissions {{ import: a, export: ['$JS.>', last] }} }}",
        store.path().display(),
        silent.local_addr().expect("an address")
    );
    let launch = Launch::trunkline(2)
        .flags(["-m", "-1"])
        .config_line(&config);
    let server = launch.start().expect("the server starts");
    let mut peer = Peer::new(server.route_port(), "P");
    peer.say(
        "RS+ $G $JS.API.> _sys_ 1\r\nRS+ $G $JS.API.DIRECT.GET.S _sys_ 1\r\n\
         RS+ $SYS $NRG.TL.system\r\nRS+ $G $NRG.TL.user\r\nRS+ $SYS other\r\nRS+ $G last\r\n",
    );
    let wanted = || {
        let routes = http::get(server.monitor(), "/routez?subs=1")
            .expect("a page")
            .json();
        let list = routes["routes"][0]["subscriptions_list"].clone();
        let mut list: Vec<String> = serde_json::from_value(list).unwrap_or_default();
        list.sort();
        list
    };
    assert!(wait_until(PATIENCE, || wanted()
        .iter()
        .any(|one| one == "last")));
    assert_eq!(wanted(), ["$JS.API.DIRECT.GET.S", "$NRG.TL.system", "last"]);
    let mut lines = std::iter::repeat_with(|| peer.0.line().expect("a line"));
    // The subscription for relayed API responses passes too.
    let first = lines
        .find(|line| line.starts_with(b"RS+ ") && !line.starts_with(b"RS+ $G $NRG.TL.re."))
        .expect("a subscription");
    assert!(first.starts_with(b"RS+ $SYS $NRG.TL."), "{first:?}");
}
