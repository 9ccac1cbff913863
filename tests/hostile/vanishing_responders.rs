//! Services that get a request and close without an answer, while requesters go on asking.

use crate::stage::{Attack, ONE_SERVICE, lines};
use crate::support::RawClient;

#[test]
fn vanishing_responders() {
    let requests = lines(1000, |number| format!("PUB stock told.{number} 0\r\n"));
    let attack = Attack::named("requests to services that hang up instead of answering");
    attack.config(ONE_SERVICE).run(|target| {
        target.at_once(4, |number| match number {
            0 | 1 => {
                let mut client = target.join();
                client.send(b"SUB told.* 1\r\n").expect("the server reads");
                target.flood(client, &requests);
            }
            _ => {
                while target.goes_on() {
                    let login = r#""user":"shop","pass":"p""#;
                    let mut service: RawClient =
                        crate::support::actors::knock(target.address(), login);
                    service
                        .send(b"SUB stock services 1\r\n")
                        .expect("the server reads");
                    service.expect_line("PONG");
                    // There may be no further request for it.
                    drop(service.message());
                }
            }
        });
    });
}
