//! nats-server ignores `trunkline.order_by`. So the way back warns, and skips no deferred message.

use super::{LATEST, Site, client, nats, stop, trunkline};
use crate::jetstream::consumers::key_order::copies::{assert_nothing_is_skipped, leave_gaps};

#[test]
fn the_way_back_warns_and_skips_nothing() {
    let site = Site::new("");
    let exported = Site::new("");
    let server = site.start(trunkline());
    let in_flight = leave_gaps(&mut client(&server, "a"));
    stop(server, "INT");
    let export = ["store", "export", site.path(), exported.path()];
    for (words, result) in [(&export[..], &exported), (&["migrate", "--back"], &site)] {
        let report = site.run(words, 0);
        assert!(report.contains("trunkline.order_by"), "{report}");
        let server = result.start(nats(LATEST));
        assert_nothing_is_skipped(&mut client(&server, "a"), &in_flight);
    }
}
