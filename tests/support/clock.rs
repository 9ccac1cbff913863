//! A time of day for a server, which a test can step while the server runs. It needs `faketime`.

use super::{Folder, Launch, require};
use std::fs;

#[derive(Debug)]
pub(crate) struct FakeClock(Folder);

impl FakeClock {
    pub(crate) fn new() -> FakeClock {
        require("faketime");
        let clock = FakeClock(Folder::create().expect("a folder"));
        clock.set_hours_ahead(0);
        clock
    }

    /// The monotonic clock stays as it is, as it does over a suspend.
    pub(crate) fn given_to(&self, launch: Launch) -> Launch {
        launch.prelude(&format!(
            "export LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME_NO_CACHE=1 \
             FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 FAKETIME_TIMESTAMP_FILE={:?}",
            self.0.path().join("offset")
        ))
    }

    pub(crate) fn set_hours_ahead(&self, hours: i32) {
        let new = self.0.path().join("new");
        fs::write(&new, format!("{hours:+}h\n")).expect("a file");
        fs::rename(new, self.0.path().join("offset")).expect("a file");
    }
}
