//! A user with grants reaches the services that its account imports, but no imported JetStream.

use super::grants::{assert_rejected, rejected_publish};
use crate::support::Launch;
use crate::support::jetstream::StoringServer;

/// `GUEST` has the JetStream of `HOME` as `far.js`, and by way of `MIDDLE` as `far.chain`.
const CONFIG: &str = r#"
    authorization { timeout: 60 }
    accounts {
      HOME {
        jetstream: enabled
        users: [{ user: admin, password: p }]
        exports: [{ service: "$JS.API.>" }, { service: help }]
      }
      MIDDLE {
        imports: [{ service: { account: HOME, subject: "$JS.API.>" }, to: "home.>" }]
        exports: [{ service: "home.>" }]
      }
      GUEST {
        jetstream: enabled
        users: [
          { user: free, password: p }
          { user: ann, password: p, permissions { publish: "far.>", streams { PAY: [read, manage] } } }
        ]
        imports: [
          { service: { account: HOME, subject: help }, to: "far.help" }
          { service: { account: HOME, subject: "$JS.API.>" }, to: "far.js.>" }
          { service: { account: MIDDLE, subject: "home.>" }, to: "far.chain.>" }
        ]
      }
    }"#;

#[test]
fn imported_jetstream_is_closed_and_other_services_are_open() {
    let server = StoringServer::start(Launch::trunkline(2).config_line(CONFIG));
    let [mut admin, mut free, mut ann] = ["admin", "free", "ann"].map(|it| server.client_of(it));
    admin.add_stream("PAY", r#""subjects":["pay.>"]"#);
    assert_eq!(admin.store("pay.1", b"secret")["seq"], 1);
    admin.raw.subscribe("help");
    for api in ["far.js", "far.chain"] {
        // An allowed subject of the same entry comes first, so the connection has a pass.
        ann.send("far.help", "", &[], b"");
        assert_rejected(
            &rejected_publish(&mut ann, &format!("{api}.STREAM.PURGE.PAY"), &[]).json(),
        );
        assert_eq!(admin.next().subject, "help");

        let info = free
            .request(&format!("{api}.STREAM.INFO.PAY"), &[], b"")
            .json();
        assert_eq!(info["state"]["messages"], 1, "{api}: {info}");
    }
}
