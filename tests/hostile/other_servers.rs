//! Other servers of the cluster that flood, vanish, or stop reading.

use crate::stage::{Attack, lines};
use crate::support::peer::Peer;

const CLUSTER: &str = "cluster { name: C, listen: \"127.0.0.1:-1\" }";

#[test]
fn servers_announce_and_vanish() {
    let interest = lines(50_000, |number| format!("RS+ $G _INBOX.{number:022}.*"));
    let attack = Attack::named("a server announces 50,000 patterns and hangs up, again and again");
    attack.config(CLUSTER).run(|target| {
        for number in (0..).take_while(|_| target.goes_on()) {
            let mut peer = Peer::new(target.route_port(), &format!("P{number}"));
            peer.0.send(&interest).expect("the server reads");
            target.settle(&mut peer.0).expect("the server answers");
        }
    });
}

#[test]
fn server_that_does_not_read() {
    let messages = lines(100, |_| format!("PUB wanted 1000\r\n{:1000}", ""));
    let attack = Attack::named("a client floods a server that does not read");
    // The `max_pending` of a link is 256 MB.
    attack.config(CLUSTER).may_grow_by_mib(384).run(|target| {
        let mut deaf = Peer::new(target.route_port(), "P");
        deaf.tell("RS+ $G wanted\r\n");
        target.flood(target.join(), &messages);
    });
}
