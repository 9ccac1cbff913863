//! Ctrl-C handling. The first signal ends the run and shows the results so far. The second
//! immediately ends the program and its servers.

use super::EXIT_INTERRUPTED;
use crate::server::process::terminate_all_servers;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use std::fs;
use std::io;
use std::process;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Installs the signal handler, and returns the flag that the first signal sets.
pub(super) fn stop_flag() -> io::Result<Arc<AtomicBool>> {
    let stop = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&stop);
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    if !is_hangup_ignored() {
        signals.add_signal(SIGHUP)?;
    }
    thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            for _ in signals.forever() {
                if flag.swap(true, Ordering::Relaxed) {
                    terminate_all_servers();
                    process::exit(i32::from(EXIT_INTERRUPTED));
                }
            }
        })?;
    Ok(stop)
}

/// Whether `SIGHUP` is ignored, as it is under `nohup`.
fn is_hangup_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    // Bit `n - 1` of the mask is set if signal `n` is ignored.
    mask.is_some_and(|mask| mask & 1 << (SIGHUP - 1) != 0)
}
