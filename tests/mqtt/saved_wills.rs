//! The will of a clean session outlives the leader of the sessions' stream.

use super::device::{Device, Hello, QOS_1};
use super::servers::join;
use super::{OURS, plain};
use crate::links::nodes::Node;
use std::path::Path;
use std::process::Command;

const SAMPLE: &str = "mqtt-wills.tar.gz";

fn with_will(id: &str, node: &Node) -> Device {
    join(&Hello::clean(id).will(&format!("wills/{id}"), &[]), node)
}

/// Kills a server that has a pending will, a published one, and a cancelled one.
fn crashed_server() -> Node {
    let mut node = plain(OURS[1]);
    let mut watcher = Hello::persistent("w").at(&node).subscribed("wills/+", 1);
    drop(with_will("gone", &node));
    assert_eq!(watcher.take().topic, "wills/gone");
    watcher.unsubscribe("none");
    with_will("polite", &node).leave();
    // The takeover waits for the old connection to leave.
    Hello::clean("polite").at(&node).leave();
    let _connected = with_will("cut", &node);
    node.kill();
    node
}

/// A new connection with its client id makes a pending will due.
fn assert_only_the_pending_will_comes(node: &Node) {
    let mut watcher = join(&Hello::persistent("w"), node);
    for id in ["gone", "polite", "cut"] {
        Hello::clean(id).at(node).leave();
    }
    Hello::clean("").at(node).publish(QOS_1, "wills/last", "");
    assert_eq!(
        [watcher.take().topic, watcher.take().topic],
        ["wills/cut", "wills/last"]
    );
}

#[test]
fn the_will_of_a_clean_session_survives_a_crash() {
    let mut node = crashed_server();
    node.run_again();
    assert_only_the_pending_will_comes(&node);
}

/// The sample has the will of a clean session, and a tombstone. `WRITE_STORE=DIR` writes it.
#[test]
fn stores_with_the_wills_of_clean_sessions_are_read() {
    let tar = |mode: &str, archive: &Path, node: &Node| {
        let mut command = Command::new("tar");
        command
            .arg(mode)
            .arg(archive)
            .arg("-C")
            .arg(node.store.path())
            .arg(".");
        assert!(command.status().expect("tar runs").success());
    };
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut node = crashed_server();
        // After a clean stop, the sample does not depend on the write-ahead log.
        node.run_again();
        node.stop();
        return tar("-czSf", &Path::new(&folder).join(SAMPLE), &node);
    }

    let mut node = Node::plan(OURS[1], "one");
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/store");
    tar("-xzf", &samples.join(SAMPLE), &node);
    node.run(&super::config("", ""));
    assert_only_the_pending_will_comes(&node);
}
