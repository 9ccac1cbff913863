//! The time that threads wait for a core because of other programs. The broker cannot change it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// The threads that are measured.
#[derive(Debug, Default)]
pub(crate) struct Delays(Vec<File>);

impl Delays {
    /// The threads of a process with this name. Empty if the kernel does not measure them.
    pub(crate) fn of(pid: u32, name: &str) -> Delays {
        let tasks = fs::read_dir(format!("/proc/{pid}/task"));
        let tasks = tasks.into_iter().flatten().flatten();
        let is_named = |comm: String| comm.trim_end() == name;
        let files = tasks.filter_map(|task| {
            let comm = fs::read_to_string(task.path().join("comm"));
            comm.is_ok_and(is_named)
                .then(|| File::open(task.path().join("schedstat")).ok())?
        });
        Delays(files.collect())
    }

    /// Adds the current thread.
    pub(crate) fn with_own(mut self) -> Delays {
        self.0.extend(File::open("/proc/thread-self/schedstat"));
        self
    }

    /// How long they have waited for a core so far.
    pub(crate) fn sum(&self) -> Duration {
        self.0.iter().filter_map(waited).sum()
    }
}

/// The file contains the time on a core, the time of waiting for one, and the number of waits.
/// Times are in nanoseconds.
fn waited(file: &File) -> Option<Duration> {
    let mut text = [0; 64];
    let length = file.read_at(&mut text, 0).ok()?;
    let text = std::str::from_utf8(&text[..length]).ok()?;
    let nanos = text.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}
