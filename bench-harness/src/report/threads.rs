//! Formats the CPU time of a server's threads for the terminal.

use super::quantity::time;
use crate::record::ThreadCost;

const THREADS_PER_LINE: usize = 4;

/// Lists the threads with their CPU times, prefixing each line with `indent`. Threads that did not
/// run are omitted.
pub(crate) fn text(threads: &[ThreadCost], indent: &str) -> String {
    let describe = |thread: &ThreadCost| format!("{} {}", thread.name, time(thread.cpu_ns as f64));
    let running = threads.iter().filter(|thread| thread.cpu_ns > 0);
    let running: Vec<String> = running.map(describe).collect();
    let line = |threads: &[String]| format!("{indent}{}\n", threads.join(", "));
    running.chunks(THREADS_PER_LINE).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_ran_are_listed_in_short_lines() {
        let threads = [5, 4, 3, 2, 1, 0].map(|number| ThreadCost {
            name: format!("t{number}"),
            cpu_ns: number * 1_000_000,
        });
        let expected = " t5 5 ms, t4 4 ms, t3 3 ms, t2 2 ms\n t1 1 ms\n";
        assert_eq!(text(&threads, " "), expected);
    }
}
