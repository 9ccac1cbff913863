//! Counts the system calls of a process, and the bytes per receive and send.
//!
//! `perf stat` counts them with kernel tracepoints, which include io_uring operations. This costs
//! the server a few hundred nanoseconds per call, and needs root. Byte counts are what `ss` reports
//! for the server's connections, excluding TCP headers.

use crate::temporary::TemporaryDirectory;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const SYSTEM_CALLS: &str = "raw_syscalls:sys_enter";
const RECEIVES: &str = "sock:sock_recv_length";
const SENDS: &str = "sock:sock_send_length";
/// Tracepoint filter that excludes calls that moved no bytes.
const NONZERO_FILTER: &str = "ret > 0";

/// The counts during the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Calls {
    pub system_calls: u64,
    pub receives: u64,
    pub sends: u64,
    /// `None` if `ss` is not installed, or the server uses a Unix socket.
    pub bytes: Option<Bytes>,
}

/// The bytes on the server's connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bytes {
    pub received: u64,
    pub sent: u64,
}

impl Calls {
    pub fn bytes_per_receive(&self) -> Option<f64> {
        ratio(self.bytes?.received, self.receives)
    }

    pub fn bytes_per_send(&self) -> Option<f64> {
        ratio(self.bytes?.sent, self.sends)
    }
}

fn ratio(bytes: u64, operations: u64) -> Option<f64> {
    (operations > 0).then(|| bytes as f64 / operations as f64)
}

/// Counts the system calls of one process between the start and the end of the measurement.
#[derive(Debug)]
pub struct CallCounter {
    perf: Child,
    control: File,
    responses: File,
    directory: TemporaryDirectory,
    /// `None` if the server uses a Unix socket, for which `ss` reports no bytes.
    port: Option<u16>,
    bytes_before: Option<Bytes>,
    bytes: Option<Bytes>,
}

impl CallCounter {
    /// Starts `perf` with counting disabled. An error explains what is missing.
    pub fn new(pid: u32, port: Option<u16>) -> Result<CallCounter, String> {
        let directory = TemporaryDirectory::create().map_err(|error| error.to_string())?;
        let pipe = |name: &str| make_pipe(&directory.path().join(name));
        let control = pipe("control").map_err(|error| error.to_string())?;
        let responses = pipe("answers").map_err(|error| error.to_string())?;
        let perf = spawn(pid, directory.path()).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                "`perf` is not installed (Debian: `apt-get install linux-perf`)".to_owned()
            }
            _ => format!("cannot run `perf`: {error}"),
        })?;
        let mut counter = CallCounter {
            perf,
            control,
            responses,
            directory,
            port,
            bytes_before: None,
            bytes: None,
        };
        // Check that `perf` has started and responds.
        counter
            .send_command("ping")
            .map_err(|_| counter.perf_error())?;
        Ok(counter)
    }

    pub fn on_measurement_start(&mut self) -> io::Result<()> {
        self.bytes_before = self.port.and_then(connection_bytes);
        self.send_command("enable")
    }

    pub fn on_measurement_end(&mut self) -> io::Result<()> {
        self.send_command("disable")?;
        self.bytes = self.port.and_then(connection_bytes);
        Ok(())
    }

    /// Ends counting and returns the counts.
    pub fn finish(mut self) -> Result<Calls, String> {
        self.interrupt();
        self.perf.wait().map_err(|error| error.to_string())?;
        let text = fs::read_to_string(self.directory.path().join("counts"))
            .map_err(|error| error.to_string())?;
        let count = |event| {
            parse_count(&text, event).ok_or_else(|| format!("`perf stat` did not count {event}"))
        };
        let bytes = self.bytes_before.zip(self.bytes);
        Ok(Calls {
            system_calls: count(SYSTEM_CALLS)?,
            receives: count(RECEIVES)?,
            sends: count(SENDS)?,
            bytes: bytes.map(|(before, after)| Bytes {
                received: after.received.saturating_sub(before.received),
                sent: after.sent.saturating_sub(before.sent),
            }),
        })
    }

    /// Sends a control command to `perf` and waits for its ack.
    fn send_command(&mut self, command: &str) -> io::Result<()> {
        self.control.write_all(command.as_bytes())?;
        self.control.write_all(b"\n")?;
        let start = Instant::now();
        let mut response = [0; 16];
        loop {
            match self.responses.read(&mut response) {
                Ok(length) if response[..length].starts_with(b"ack") => return Ok(()),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                _ => {}
            }
            if self.perf.try_wait()?.is_some() || start.elapsed() > RESPONSE_TIMEOUT {
                return Err(io::Error::other("`perf stat` is not responding"));
            }
            thread::sleep(Duration::from_micros(200));
        }
    }

    fn perf_error(&mut self) -> String {
        let stderr =
            fs::read_to_string(self.directory.path().join("complaints")).unwrap_or_default();
        let first_line = stderr
            .lines()
            .map(str::trim)
            .find(|line| !line.is_empty())
            .unwrap_or("no output")
            .to_owned();
        format!(
            "`perf stat` is not allowed to count here ({first_line}); it needs root and tracefs (`mount \
             -t tracefs tracefs /sys/kernel/tracing`)"
        )
    }

    fn interrupt(&self) {
        let pid = i32::try_from(self.perf.id()).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid {
            let _ = kill_process(pid, Signal::INT);
        }
    }
}

impl Drop for CallCounter {
    fn drop(&mut self) {
        if matches!(self.perf.try_wait(), Ok(None)) {
            let _ = self.perf.kill();
            let _ = self.perf.wait();
        }
    }
}

/// Creates a FIFO. It is opened read-write so that `open` does not wait for the other side, and
/// non-blocking so that reads can time out.
fn make_pipe(path: &Path) -> io::Result<File> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(OFlags::NONBLOCK.bits().cast_signed())
        .open(path)
}

fn spawn(pid: u32, directory: &Path) -> io::Result<Child> {
    Command::new("perf")
        .current_dir(directory)
        .env("LC_ALL", "C")
        .args(["stat", "-x", ",", "-o", "counts", "-e", SYSTEM_CALLS])
        .args(["-e", RECEIVES, "--filter", NONZERO_FILTER])
        .args(["-e", SENDS, "--filter", NONZERO_FILTER])
        .args(["-p", &pid.to_string()])
        .args(["--delay", "-1", "--control", "fifo:control,answers"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(directory.join("complaints"))?)
        .spawn()
}

/// The count of an event in the output of `perf stat -x ,`.
fn parse_count(text: &str, event: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(',').collect();
        (*fields.get(2)? == event).then(|| fields[0].parse().ok())?
    })
}

/// Sums the byte counters of the established TCP connections on local port `port`, as reported by
/// `ss`.
fn connection_bytes(port: u16) -> Option<Bytes> {
    let output = Command::new("ss")
        .args([
            "-tinHO",
            "state",
            "established",
            "sport",
            "=",
            &format!(":{port}"),
        ])
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .output()
        .ok()
        .filter(|output| output.status.success())?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    Some(Bytes {
        received: sum_field(&text, "bytes_received:"),
        sent: sum_field(&text, "bytes_acked:"),
    })
}

/// Sums a field over all connections. `ss` omits the field for connections that moved no bytes.
fn sum_field(text: &str, name: &str) -> u64 {
    text.split_whitespace()
        .filter_map(|word| word.strip_prefix(name)?.parse::<u64>().ok())
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_output_of_perf_is_read() {
        let text = "# started on Sat Nov 21 06:54:08 2026\n\n\
                    351,,raw_syscalls:sys_enter,3328535,100.00,,\n\
                    <not counted>,,sock:sock_recv_length,0,0.00,,\n";
        assert_eq!(parse_count(text, SYSTEM_CALLS), Some(351));
        assert_eq!(parse_count(text, RECEIVES), None);
        assert_eq!(parse_count(text, SENDS), None);
    }

    #[test]
    fn the_output_of_ss_is_added_up() {
        let text = "0 0 127.0.0.1:4222 127.0.0.1:5000 cubic bytes_acked:7 bytes_received:10\n\
                    0 0 127.0.0.1:4222 127.0.0.1:5001 cubic bytes_received:5 segs_out:1\n";
        assert_eq!(sum_field(text, "bytes_received:"), 15);
        assert_eq!(sum_field(text, "bytes_acked:"), 7);
    }

    #[test]
    fn bytes_for_each_call_need_both_numbers() {
        let mut calls = Calls {
            system_calls: 9,
            receives: 4,
            sends: 0,
            bytes: Some(Bytes {
                received: 100,
                sent: 100,
            }),
        };
        assert_eq!(calls.bytes_per_receive(), Some(25.0));
        assert_eq!(calls.bytes_per_send(), None);
        calls.bytes = None;
        assert_eq!(calls.bytes_per_receive(), None);
    }
}
