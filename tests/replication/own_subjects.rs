//! Only servers publish to the subjects on which the servers of a cluster talk.

use crate::support::RawClient;
use crate::support::cluster::Cluster;
use crate::trunkline;

#[test]
fn a_user_of_the_system_account_cannot_act_for_a_server() {
    let cluster = Cluster::start(trunkline(), 3);
    let mut user = RawClient::join(
        cluster[0].address(),
        r#"{"verbose":false,"user":"sys","pass":"p"}"#,
    );
    for ending in ["hold", "late.sys.a", "beat"] {
        let subject = format!("$NRG.TL.{ending}");
        user.publish(&subject, b"");
        user.expect_line(&format!(
            "-ERR 'Permissions Violation for Publish to \"{subject}\"'"
        ));
    }
    user.publish_and_sync("$NRG.other", b"");
}
