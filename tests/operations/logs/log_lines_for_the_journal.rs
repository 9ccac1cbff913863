//! Lines for systemd's journal begin with their level, so that `journalctl -p err` finds errors.
//! Lines for other destinations do not.

use crate::support::Launch;
use crate::support::actors::TEST_TIMEOUT;

on_1_2_and_4_shards!(
    lines_for_the_journal_have_levels,
    lines_for_other_files_have_no_levels,
);

/// The broker inherits the standard error of the shell.
const IS_JOURNAL: &str = "export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2)";

fn lines_for_the_journal_have_levels(shards: u32) {
    let server = Launch::trunkline(shards)
        .prelude(IS_JOURNAL)
        .config_line("debug: true")
        .start()
        .expect("the server starts");
    server.connect().line().expect("the server greets");
    assert!(server.logs_within("[DBG]", TEST_TIMEOUT));
    assert_eq!(server.reload("max_payload: -"), Ok(false));
    let log = server.log();
    for line in log.lines().filter(|line| line.contains("] [")) {
        let priority = match line {
            line if line.contains("[ERR]") => "<3>[",
            line if line.contains("[INF]") => "<6>[",
            line if line.contains("[DBG]") => "<7>[",
            _ => continue,
        };
        assert!(line.starts_with(priority), "{line}");
    }
    for begins in ["<3>[", "<6>[", "<7>["] {
        assert!(log.lines().any(|line| line.starts_with(begins)), "{log}");
    }
}

fn lines_for_other_files_have_no_levels(shards: u32) {
    for stream in ["1:1", "", "nonsense"] {
        let server = Launch::trunkline(shards)
            .prelude(&format!("export JOURNAL_STREAM={stream}"))
            .start()
            .expect("the server starts");
        let is_there = server.logs_within("Server is ready", TEST_TIMEOUT);
        let log = server.log();
        assert!(is_there && log.starts_with('['), "{log}");
    }
}
