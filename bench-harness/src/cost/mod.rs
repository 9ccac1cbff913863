//! Measures the server's CPU time, memory, context switches and disk writes through `/proc`, and
//! optionally its system calls (`calls`).
//!
//! - A few small files are read three times per run, and nothing while messages are being measured.
//! - Memory is measured from before the load's first connection; everything else from the first
//!   measured message.
//! - Metrics that the kernel does not report are absent.

mod calls;
mod listener;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use calls::{CallCounter, Calls};
pub use listener::process_listening_at;

use crate::record::{ServerCost, ThreadCost};

/// Measures one process.
#[derive(Debug)]
pub struct ProcessMonitor {
    directory: PathBuf,
    memory_before_bytes: u64,
    /// Whether the kernel's peak RSS was reset, so that it belongs to this run.
    was_peak_reset: bool,
    peak_bytes: u64,
    start: Option<Usage>,
    end: Option<Usage>,
}

impl ProcessMonitor {
    /// Starts monitoring `pid`. Call this before the load connects.
    pub fn new(pid: u32) -> io::Result<ProcessMonitor> {
        let directory = PathBuf::from(format!("/proc/{pid}"));
        // Fails early if the process cannot be read.
        Usage::read(&directory)?;
        let memory_before_bytes = resident_bytes(&directory)?;
        // Writing 5 to `clear_refs` resets the peak RSS (`VmHWM`).
        let was_peak_reset = fs::write(directory.join("clear_refs"), "5").is_ok();
        Ok(ProcessMonitor {
            directory,
            memory_before_bytes,
            was_peak_reset,
            peak_bytes: memory_before_bytes,
            start: None,
            end: None,
        })
    }

    pub fn memory_before_bytes(&self) -> u64 {
        self.memory_before_bytes
    }

    pub fn on_measurement_start(&mut self) {
        self.start = Usage::read(&self.directory).ok();
    }

    /// Samples the memory during the run. Only needed if the kernel's peak value could not be
    /// reset.
    pub fn sample(&mut self) {
        if !self.was_peak_reset
            && let Ok(bytes) = resident_bytes(&self.directory)
        {
            self.peak_bytes = self.peak_bytes.max(bytes);
        }
    }

    pub fn on_measurement_end(&mut self) {
        self.end = Usage::read(&self.directory).ok();
        self.sample();
        if self.was_peak_reset
            && let Ok(bytes) = status_bytes(&self.directory, "VmHWM")
        {
            self.peak_bytes = self.peak_bytes.max(bytes);
        }
    }

    /// Returns the server's cost for a run with `messages` messages, with the system calls if they
    /// were counted.
    pub fn cost(&self, messages: u64, calls: Option<&Calls>) -> Option<ServerCost> {
        let start = self.start.as_ref()?;
        let end = self.end.as_ref()?;
        let delta = end.since(start);
        let total_ns = delta.user_ns + delta.system_ns;
        let threads = end.thread_costs(start).unwrap_or_default();
        let busiest_thread = busiest_share(&threads, |_| true);
        Some(ServerCost {
            user_ns: delta.user_ns,
            system_ns: delta.system_ns,
            ns_per_message: total_ns as f64 / messages.max(1) as f64,
            memory_before_bytes: self.memory_before_bytes,
            memory_peak_bytes: self.peak_bytes,
            voluntary_switches: delta.voluntary_switches,
            involuntary_switches: delta.involuntary_switches,
            written_bytes: (end.written_bytes.zip(start.written_bytes))
                .map(|(end, start)| end.saturating_sub(start)),
            busiest_shard: busiest_share(&threads, is_shard),
            busiest_thread,
            busiest_thread_name: busiest_thread.map(|_| threads[0].name.clone()),
            threads,
            system_calls_per_message: calls
                .map(|calls| calls.system_calls as f64 / messages.max(1) as f64),
            bytes_per_receive: calls.and_then(Calls::bytes_per_receive),
            bytes_per_send: calls.and_then(Calls::bytes_per_send),
        })
    }
}

impl ServerCost {
    /// Sums the costs of all servers for the same messages. Returns `None` if any cost is unknown.
    pub(crate) fn sum(costs: impl IntoIterator<Item = Option<ServerCost>>) -> Option<ServerCost> {
        let costs = costs.into_iter();
        costs.reduce(|sum, cost| Some(sum?.plus(&cost?))).flatten()
    }

    fn plus(&self, other: &ServerCost) -> ServerCost {
        let busier = if other.busiest_thread > self.busiest_thread {
            other
        } else {
            self
        };
        // The larger share, or `None` unless both shares are known.
        let busiest_thread =
            (self.busiest_thread.and(other.busiest_thread)).and(busier.busiest_thread);
        ServerCost {
            user_ns: self.user_ns + other.user_ns,
            system_ns: self.system_ns + other.system_ns,
            ns_per_message: self.ns_per_message + other.ns_per_message,
            memory_before_bytes: self.memory_before_bytes + other.memory_before_bytes,
            memory_peak_bytes: self.memory_peak_bytes + other.memory_peak_bytes,
            voluntary_switches: self.voluntary_switches + other.voluntary_switches,
            involuntary_switches: self.involuntary_switches + other.involuntary_switches,
            written_bytes: [self.written_bytes, other.written_bytes].into_iter().sum(),
            busiest_thread,
            busiest_thread_name: busiest_thread.and_then(|_| busier.busiest_thread_name.clone()),
            threads: busier.threads.clone(),
            // These are known only for a single server.
            busiest_shard: None,
            system_calls_per_message: None,
            bytes_per_receive: None,
            bytes_per_send: None,
        }
    }
}

/// A process's resource usage since it started.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Usage {
    /// In clock ticks (usually 10 ms), including threads that have exited.
    user_ticks: u64,
    system_ticks: u64,
    /// `None` if the server belongs to another user, or the kernel has no I/O accounting.
    written_bytes: Option<u64>,
    threads: BTreeMap<u32, Thread>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Thread {
    name: String,
    /// Nanoseconds on a processor, from `schedstat`. Absent on kernels without scheduler
    /// statistics.
    run_ns: Option<u64>,
    voluntary_switches: u64,
    involuntary_switches: u64,
}

struct UsageDelta {
    user_ns: u64,
    system_ns: u64,
    voluntary_switches: u64,
    involuntary_switches: u64,
}

impl Usage {
    fn read(directory: &Path) -> io::Result<Usage> {
        let stat = fs::read_to_string(directory.join("stat"))?;
        let (user_ticks, system_ticks) =
            ticks(&stat).ok_or_else(|| io::Error::other("/proc/PID/stat has an unknown format"))?;
        let mut threads = BTreeMap::new();
        for entry in fs::read_dir(directory.join("task"))? {
            let entry = entry?;
            let id = entry.file_name().to_string_lossy().parse();
            // A thread may end while its files are read.
            if let (Ok(id), Ok(thread)) = (id, Thread::read(&entry.path())) {
                threads.insert(id, thread);
            }
        }
        let io = fs::read_to_string(directory.join("io")).unwrap_or_default();
        Ok(Usage {
            user_ticks,
            system_ticks,
            written_bytes: field(&io, "write_bytes").and_then(|bytes| bytes.parse().ok()),
            threads,
        })
    }

    /// Returns the usage since `start`. The total CPU time comes from the per-thread clocks, which
    /// are exact. It is split into user and system time in proportion to the coarser tick counts.
    /// If a thread has exited, its clock is gone, and only the ticks are used.
    fn since(&self, start: &Usage) -> UsageDelta {
        let user_ns = ticks_to_ns(self.user_ticks.saturating_sub(start.user_ticks));
        let system_ns = ticks_to_ns(self.system_ticks.saturating_sub(start.system_ticks));
        let sum = |field: fn(&Thread) -> u64| -> u64 {
            let before = |id| start.threads.get(id).map_or(0, field);
            self.threads
                .iter()
                .map(|(id, thread)| field(thread).saturating_sub(before(id)))
                .sum()
        };
        let has_all_clocks = start.threads.keys().all(|id| self.threads.contains_key(id))
            && self.threads.values().all(|thread| thread.run_ns.is_some());
        let (user_ns, system_ns) = if has_all_clocks {
            split(sum(|thread| thread.run_ns.unwrap_or(0)), user_ns, system_ns)
        } else {
            (user_ns, system_ns)
        };
        UsageDelta {
            user_ns,
            system_ns,
            voluntary_switches: sum(|thread| thread.voluntary_switches),
            involuntary_switches: sum(|thread| thread.involuntary_switches),
        }
    }

    /// Returns each thread's CPU time since `start`, busiest first, omitting threads that have
    /// exited. Returns `None` if the kernel has no per-thread clocks.
    fn thread_costs(&self, start: &Usage) -> Option<Vec<ThreadCost>> {
        let cost = |(id, thread): (&u32, &Thread)| {
            let before = start
                .threads
                .get(id)
                .map_or(Some(0), |thread_at_start| thread_at_start.run_ns)?;
            Some(ThreadCost {
                name: thread.name.clone(),
                cpu_ns: thread.run_ns?.saturating_sub(before),
            })
        };
        let mut costs: Vec<_> = self.threads.iter().map(cost).collect::<Option<_>>()?;
        costs.sort_by_key(|cost| Reverse(cost.cpu_ns));
        Some(costs)
    }
}

/// Returns the busiest thread's share of the CPU time of the threads selected by `filter`. Returns
/// `None` if fewer than two are selected, or if they used no CPU time.
fn busiest_share(threads: &[ThreadCost], filter: fn(&ThreadCost) -> bool) -> Option<f64> {
    let selected = threads.iter().filter(|thread| filter(thread));
    let cpu_ns: Vec<u64> = selected.map(|thread| thread.cpu_ns).collect();
    let max_ns = *cpu_ns.iter().max()?;
    let sum_ns = cpu_ns.iter().sum::<u64>();
    (cpu_ns.len() > 1 && sum_ns > 0).then(|| max_ns as f64 / sum_ns as f64)
}

/// Whether the thread's name identifies it as a Trunkline shard.
fn is_shard(thread: &ThreadCost) -> bool {
    thread.name.starts_with("shard-")
}

impl Thread {
    fn read(directory: &Path) -> io::Result<Thread> {
        let status = fs::read_to_string(directory.join("status"))?;
        let number = |name| field(&status, name).and_then(|value| value.parse().ok());
        let run_ns = fs::read_to_string(directory.join("schedstat"))
            .ok()
            .and_then(|text| text.split_whitespace().next()?.parse().ok());
        Ok(Thread {
            name: field(&status, "Name").unwrap_or_default().to_owned(),
            run_ns,
            voluntary_switches: number("voluntary_ctxt_switches").unwrap_or(0),
            involuntary_switches: number("nonvoluntary_ctxt_switches").unwrap_or(0),
        })
    }
}

/// Parses fields 14 and 15 (`utime` and `stime`) of a `stat` file. The second field is the program
/// name in parentheses, and may itself contain parentheses and spaces.
pub(crate) fn ticks(stat: &str) -> Option<(u64, u64)> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace().skip(11);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

fn ticks_to_ns(ticks: u64) -> u64 {
    let per_s = rustix::param::clock_ticks_per_second().max(1);
    ticks * (1_000_000_000 / per_s)
}

/// Splits `total` in the ratio `left : right`, or in half if both are 0.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share of a whole number of nanoseconds"
)]
fn split(total: u64, left: u64, right: u64) -> (u64, u64) {
    let share = match left + right {
        0 => 0.5,
        sum => left as f64 / sum as f64,
    };
    let first = (total as f64 * share) as u64;
    (first, total.saturating_sub(first))
}

/// Returns the RSS, preferably from `smaps_rollup`: the counters in `status` may be off by some
/// pages per CPU.
fn resident_bytes(directory: &Path) -> io::Result<u64> {
    let exact = fs::read_to_string(directory.join("smaps_rollup")).ok();
    match exact.and_then(|text| kib_field(&text, "Rss")) {
        Some(bytes) => Ok(bytes),
        None => status_bytes(directory, "VmRSS"),
    }
}

fn status_bytes(directory: &Path, name: &str) -> io::Result<u64> {
    let status = fs::read_to_string(directory.join("status"))?;
    kib_field(&status, name)
        .ok_or_else(|| io::Error::other(format!("no {name} in /proc/PID/status")))
}

fn kib_field(text: &str, name: &str) -> Option<u64> {
    let kib: u64 = field(text, name)?.strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key == name).then_some(value.trim())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_SHARD: u32 = 10;

    fn usage(ticks: (u64, u64), threads: &[(u32, u64)]) -> Usage {
        let threads = threads.iter().map(|(id, run_ns)| {
            let thread = Thread {
                name: match id.checked_sub(FIRST_SHARD) {
                    Some(shard) => format!("shard-{shard}"),
                    None => format!("other-{id}"),
                },
                run_ns: Some(*run_ns),
                voluntary_switches: *run_ns / 100,
                involuntary_switches: 1,
            };
            (*id, thread)
        });
        Usage {
            user_ticks: ticks.0,
            system_ticks: ticks.1,
            written_bytes: None,
            threads: threads.collect(),
        }
    }

    #[test]
    fn the_sum_is_of_the_threads_clocks_and_the_split_of_the_ticks() {
        let start = usage((10, 10), &[(1, 1_000)]);
        // The second thread started later, so all of its time counts.
        let end = usage((13, 11), &[(1, 4_000), (2, 1_000)]);
        let delta = end.since(&start);
        assert_eq!((delta.user_ns, delta.system_ns), (3_000, 1_000));
        assert_eq!(delta.voluntary_switches, 40);
        assert_eq!(delta.involuntary_switches, 1);
    }

    #[test]
    fn when_a_thread_has_ended_the_ticks_must_do() {
        let start = usage((10, 10), &[(1, 1_000), (2, 500)]);
        let end = usage((13, 11), &[(1, 4_000)]);
        let delta = end.since(&start);
        let tick_ns = ticks_to_ns(1);
        assert_eq!((delta.user_ns, delta.system_ns), (3 * tick_ns, tick_ns));
    }

    #[test]
    fn only_shards_count_for_the_busiest_shard() {
        let start = usage((0, 0), &[(1, 0), (10, 5_000), (11, 0)]);
        let end = usage((0, 0), &[(1, 9_000), (10, 6_000), (11, 3_000)]);
        let share = |end: &Usage| busiest_share(&end.thread_costs(&start).unwrap(), is_shard);
        assert_eq!(share(&end), Some(0.75));
        let alone = usage((0, 0), &[(1, 9_000), (10, 6_000)]);
        assert_eq!(share(&alone), None);
    }

    #[test]
    fn a_thread_that_starts_during_the_run_can_be_the_busiest() {
        let start = usage((0, 0), &[(10, 5_000)]);
        let end = usage((0, 0), &[(2, 3_000), (10, 6_000)]);
        let threads = end.thread_costs(&start).unwrap();
        assert_eq!(busiest_share(&threads, |_| true), Some(0.75));
    }

    #[test]
    fn threads_have_their_names_and_the_busiest_comes_first() {
        let start = usage((0, 0), &[(1, 0), (10, 5_000), (11, 0)]);
        let end = usage((0, 0), &[(1, 0), (10, 6_000), (11, 3_000)]);
        let threads = end.thread_costs(&start).unwrap();
        let times: Vec<_> = threads
            .iter()
            .map(|thread_at_start| (&*thread_at_start.name, thread_at_start.cpu_ns))
            .collect();
        assert_eq!(
            times,
            [("shard-1", 3_000), ("shard-0", 1_000), ("other-1", 0)]
        );
    }

    #[test]
    fn a_program_may_have_any_name() {
        let stat = "7 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 21 22 23";
        assert_eq!(ticks(stat), Some((21, 22)));
        assert_eq!(ticks("7 (short) S 1"), None);
    }

    #[test]
    fn our_own_process_costs_something() {
        let mut watch = ProcessMonitor::new(std::process::id()).unwrap();
        watch.on_measurement_start();
        let grown: Vec<u8> = (0..8 << 20)
            .map(|index: u32| index.to_le_bytes()[0])
            .collect();
        watch.on_measurement_end();
        let cost = watch.cost(4, None).unwrap();
        let delta = cost.user_ns + cost.system_ns;
        assert!((cost.ns_per_message - delta as f64 / 4.0).abs() < 1.0);
        assert!(cost.memory_peak_bytes >= cost.memory_before_bytes);
        assert_eq!(grown.len(), 8 << 20);
        assert_eq!(cost.system_calls_per_message, None);
    }

    #[test]
    fn a_cluster_costs_the_sum_of_its_servers() {
        let cost = |unit: u64| ServerCost {
            user_ns: unit,
            system_ns: 2 * unit,
            ns_per_message: 3.0 * unit as f64,
            memory_before_bytes: 4 * unit,
            memory_peak_bytes: 5 * unit,
            voluntary_switches: 6 * unit,
            involuntary_switches: 7 * unit,
            written_bytes: Some(8 * unit),
            busiest_shard: None,
            busiest_thread: Some(if unit < 100 { 0.2 } else { 0.5 }),
            busiest_thread_name: Some(format!("shard-{}", unit / 100)),
            threads: vec![ThreadCost {
                name: format!("shard-{}", unit / 100),
                cpu_ns: unit / 100,
            }],
            system_calls_per_message: None,
            bytes_per_receive: None,
            bytes_per_send: None,
        };
        let costs = [1, 100, 10].map(|unit| Some(cost(unit)));
        assert_eq!(ServerCost::sum(costs), Some(cost(111)));
        assert_eq!(ServerCost::sum([Some(cost(1)), None]), None);
    }

    #[test]
    fn a_missing_process_is_rejected() {
        // Above the maximum PID of Linux.
        assert!(ProcessMonitor::new(1 << 30).is_err());
    }
}
