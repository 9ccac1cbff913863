//! A client asks for its account's connections, with a filter that is compared with each of its
//! subscriptions.

use crate::stage::{Attack, lines, request};

#[test]
fn long_filters() {
    let filter = format!(r#"{{"filter_subject":"x{}"}}"#, ".a".repeat(30_000));
    let requests = [request("$SYS.REQ.ACCOUNT.PING.CONNZ", "told", &filter)];
    let attack =
        Attack::named("requests for `CONNZ` with a filter of 60 kB, and 2,000 subscriptions");
    attack.run(|target| {
        let mut client = target.join();
        client
            .send(&lines(2000, |sid| format!("SUB x.> {sid}")))
            .expect("the server reads");
        target.settle(&mut client).expect("the server answers");
        target.ask_again_and_again(&requests);
    });
}
