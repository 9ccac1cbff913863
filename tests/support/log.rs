//! The standard error of a server.
//!
//! A line passes two threads on its way to a test: the broker's log thread, and the reader of the
//! pipe. [`Log::text`] lets both catch up, so it has each line that was logged before the call.

use super::wait_until;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use std::fs;
use std::process::ChildStderr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Under a flood of lines, the log thread may never sleep.
const CATCH_UP_MAX: Duration = Duration::from_secs(1);

/// Reads the pipe all the time, so that the server never blocks on it.
#[derive(Debug)]
pub(super) struct Log {
    pid: u32,
    pipe: Arc<Pipe>,
    reader: Option<JoinHandle<()>>,
}

impl Log {
    pub(super) fn follow(pid: u32, stderr: ChildStderr) -> Log {
        rustix::io::ioctl_fionbio(&stderr, true).expect("a pipe can be non-blocking");
        let pipe = Arc::new(Pipe {
            stderr,
            bytes: Mutex::default(),
        });
        let followed = Arc::clone(&pipe);
        let reader = thread::spawn(move || {
            while followed.drain() == Writer::Open {
                // An interrupted wait only repeats the round.
                let _ = poll(&mut [PollFd::new(&followed.stderr, PollFlags::IN)], None);
            }
        });
        Log {
            pid,
            pipe,
            reader: Some(reader),
        }
    }

    /// The whole lines so far. Once the server has ended, also a last one without its end.
    pub(super) fn text(&self) -> String {
        if self.reader.is_some() {
            wait_until(CATCH_UP_MAX, || !is_writing_its_log(self.pid));
        }
        let writer = self.pipe.drain();
        let bytes = self.pipe.bytes();
        let end = match writer {
            Writer::Open => memchr::memrchr(b'\n', &bytes).map_or(0, |at| at + 1),
            Writer::Closed => bytes.len(),
        };
        String::from_utf8_lossy(&bytes[..end]).into_owned()
    }

    /// Waits for the end of the pipe. Call it when the process has ended.
    pub(super) fn finish(&mut self) {
        if let Some(reader) = self.reader.take() {
            drop(reader.join());
        }
    }
}

#[derive(Debug)]
struct Pipe {
    stderr: ChildStderr,
    bytes: Mutex<Vec<u8>>,
}

#[derive(Debug, PartialEq)]
enum Writer {
    Open,
    Closed,
}

impl Pipe {
    fn bytes(&self) -> MutexGuard<'_, Vec<u8>> {
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the bytes that wait in the pipe. One read is enough: a pipe holds 64 KiB.
    fn drain(&self) -> Writer {
        let mut bytes = self.bytes();
        let mut block = vec![0; 64 * 1024];
        match rustix::io::read(&self.stderr, &mut block) {
            Ok(0) => Writer::Closed,
            Ok(count) => {
                bytes.extend_from_slice(&block[..count]);
                Writer::Open
            }
            Err(Errno::AGAIN | Errno::INTR) => Writer::Open,
            Err(error) => panic!("standard error cannot be read: {error}"),
        }
    }
}

/// Whether the process has a thread `log` that runs or waits for the disk. A line in its queue
/// wakes it, so it has written all lines when it sleeps.
fn is_writing_its_log(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
    threads.flatten().flatten().any(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.contains(" (log) R ") || stat.contains(" (log) D ")
    })
}
