//! The cores available to this process: how they are assigned to shards, and whether other programs
//! may use them. *Start-up, and while shards are moved.*
//!
//! "Core" here means a logical CPU. With SMT, two of them share a physical core. Only the main
//! thread and the monitor thread read the `/proc` and `/sys` files that this module uses.

use super::cgroup::Cgroups;
use super::{memory, scheduler};
use rustix::process::{Pid, getpid, getppid};
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};
use std::fmt;
use std::fs;
use std::io;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::limits::SHARDS_MAX;
use trunkline_base::log::Level;
use trunkline_configuration::config::Pin;

/// Memory required per shard. A busy shard's buffers take about 4 MiB, which should be a small
/// fraction of the limit.
const MIB_PER_SHARD: u64 = 64;

/// A core, identified by the kernel's CPU number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Core(usize);

/// A thread of this process, identified by its kernel thread id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadId(Pid);

/// A thread's cumulative scheduler statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SchedStats {
    pub run_time: Duration,
    /// Time spent runnable but waiting for a core.
    pub wait_time: Duration,
    /// Number of time slices that the thread has run.
    pub slices: u64,
}

/// Why shards are not pinned.
#[derive(Debug)]
pub struct Unpinned {
    pub level: Level,
    pub reason: String,
}

/// The cores that the calling thread may use, in ascending order. Empty if the kernel does not
/// report them.
pub fn allowed() -> Vec<Core> {
    affinity_of(None)
}

/// The cores that the main thread may use. The main thread is never pinned, so these are all cores
/// of the process.
pub fn process_cores() -> Vec<Core> {
    affinity_of(Some(getpid()))
}

/// How many cores the process can use concurrently, within its cgroup quota. At least one.
pub fn usable_count() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let quota = Cgroups::current().cpu_quota_cores();
    quota.map_or(cores, |quota| quota.min(cores))
}

/// Assigns a core to each of the shards that are about to start.
///
/// # Errors
/// Why the shards should not be pinned: the operator disabled it, the kernel forbids it, there are
/// too few cores, or another container may pin threads to the same cores.
pub fn for_shards(shard_count: u8, pin: Pin) -> Result<Vec<Core>, Unpinned> {
    let unpinned = |level, reason| Err(Unpinned { level, reason });
    if pin == Pin::Never {
        return unpinned(Level::Info, "The pin option is set to never".to_owned());
    }
    if let Err(rejection) = scheduler::capabilities().pinning {
        let reason = format!(
            "Setting thread affinity is not permitted ({})",
            rejection.text()
        );
        return unpinned(Level::Warn, reason);
    }

    let core_count = allowed().len();
    let Some(assigned_cores) = assign_cores(&vec![None; shard_count.into()]) else {
        return unpinned(
            Level::Warn,
            format!("{shard_count} shards on {core_count} cores"),
        );
    };

    // A quota limits CPU time, not the set of cores. Another container with a quota would pick the
    // same cores.
    let quota = usable_count();
    if quota < core_count && pin == Pin::Auto {
        let reason = format!("A quota of {quota} of {core_count} cores");
        return unpinned(Level::Info, reason);
    }
    Ok(assigned_cores)
}

/// Assigns a core to each running thread, preferring the core that the scheduler has put it on.
/// Returns `None` if there are too few cores.
pub fn assign_current_cores(threads: &[ThreadId]) -> Option<Vec<Core>> {
    let current: Vec<_> = threads.iter().map(|thread| thread.last_core()).collect();
    assign_cores(&current)
}

/// Whether this process's cores are reserved for it, or moving threads would not help. That is so
/// if any of these holds:
///
/// - The process may use fewer cores than its parent, so its service manager or `taskset` has
///   chosen them.
/// - Its cgroup is a cpuset partition, so the kernel gives the cores to no other cgroup.
/// - The cores are isolated, so the scheduler moves no threads between them.
/// - There is only one core.
pub fn are_reserved() -> bool {
    let own_cores = allowed();
    // The first process of a container sees no parent.
    let parent_cores = getppid().map_or_else(Vec::new, |parent| affinity_of(Some(parent)));
    let isolated = read_list("/sys/devices/system/cpu/isolated");
    own_cores.len() < 2
        || parent_cores.iter().any(|core| !own_cores.contains(core))
        || own_cores.iter().any(|core| isolated.contains(core))
        || is_partition()
}

/// Pins the calling thread to one core.
///
/// # Errors
/// If the kernel rejects the call, for example because the core is no longer available.
pub fn pin_this_thread(core: Core) -> io::Result<()> {
    if core_affinity::set_for_current(core_affinity::CoreId { id: core.0 }) {
        Ok(())
    } else {
        // `core_affinity` returns no error, but its last system call is the one that failed.
        Err(io::Error::last_os_error())
    }
}

impl Core {
    pub fn new(number: usize) -> Core {
        Core(number)
    }

    /// The core that the calling thread is running on.
    pub fn current() -> Core {
        Core(rustix::thread::sched_getcpu())
    }
}

impl fmt::Display for Core {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl ThreadId {
    /// The calling thread's id.
    pub fn current() -> ThreadId {
        ThreadId(gettid())
    }

    /// Pins the thread to one core. Unlike `core_affinity`, this works from another thread.
    ///
    /// # Errors
    /// If the kernel rejects the call, for example because the core is no longer available.
    pub fn pin(self, core: Core) -> io::Result<()> {
        let mut mask = CpuSet::new();
        mask.set(core.0);
        Ok(sched_setaffinity(Some(self.0), &mask)?)
    }

    /// Lets the thread run on all cores that the calling thread may use.
    ///
    /// # Errors
    /// If the kernel rejects the call.
    pub fn unpin(self) -> io::Result<()> {
        Ok(sched_setaffinity(Some(self.0), &sched_getaffinity(None)?)?)
    }

    /// Whether the thread may run on one core only.
    pub fn is_pinned(self) -> bool {
        affinity_of(Some(self.0)).len() == 1
    }

    /// Reads the thread's scheduler statistics. Returns `None` without `/proc`.
    pub fn sched_stats(self) -> Option<SchedStats> {
        let text = self.read("schedstat")?;
        let mut numbers = text.split_whitespace().map_while(|word| word.parse().ok());
        Some(SchedStats {
            run_time: Duration::from_nanos(numbers.next()?),
            wait_time: Duration::from_nanos(numbers.next()?),
            slices: numbers.next()?,
        })
    }

    /// The core on which the thread runs, or ran last.
    fn last_core(self) -> Option<Core> {
        let stat = self.read("stat")?;
        // The thread name in parentheses may contain anything. The core is the 37th field after it.
        let (_, words) = stat.rsplit_once(')')?;
        words.split_whitespace().nth(36)?.parse().ok().map(Core)
    }

    fn read(self, file: &str) -> Option<String> {
        let number = self.0.as_raw_nonzero();
        fs::read_to_string(format!("/proc/self/task/{number}/{file}")).ok()
    }
}

impl SchedStats {
    /// The difference between these statistics and `earlier`.
    #[must_use]
    pub fn since(self, earlier: SchedStats) -> SchedStats {
        SchedStats {
            run_time: self.run_time.saturating_sub(earlier.run_time),
            wait_time: self.wait_time.saturating_sub(earlier.wait_time),
            slices: self.slices.saturating_sub(earlier.slices),
        }
    }
}

/// The cores that a thread may use. `None` means the calling thread.
fn affinity_of(thread: Option<Pid>) -> Vec<Core> {
    let Ok(mask) = sched_getaffinity(thread) else {
        return Vec::new();
    };
    let cpus = 0..CpuSet::MAX_CPU;
    cpus.filter(|core| mask.is_set(*core)).map(Core).collect()
}

/// Assigns a core to each thread. `current` holds the core of each thread that already has one.
fn assign_cores(current: &[Option<Core>]) -> Option<Vec<Core>> {
    let siblings = |core: Core| {
        read_list(&format!(
            "/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list"
        ))
    };
    assign_from(&allowed(), siblings, current)
}

/// Like `assign_cores`, using the cores in `allowed`. `siblings` returns the SMT siblings of a
/// core, or nothing if it has none.
///
/// No two threads share a physical core while another is free. Subject to that, a thread keeps its
/// current core, and the other threads get the remaining cores in order.
fn assign_from(
    allowed: &[Core],
    siblings: impl Fn(Core) -> Vec<Core>,
    current: &[Option<Core>],
) -> Option<Vec<Core>> {
    let mut candidates: Vec<Core> = Vec::new();
    for core in current.iter().flatten().chain(allowed) {
        if allowed.contains(core) && !candidates.contains(core) {
            candidates.push(*core);
        }
    }

    // Rank the first logical CPU of each physical core before all second ones.
    let mut ranked: Vec<(usize, Core)> = Vec::new();
    for core in candidates {
        let siblings = siblings(core);
        let ranked_siblings = ranked.iter().filter(|(_, other)| siblings.contains(other));
        ranked.push((ranked_siblings.count(), core));
    }
    ranked.sort_cold_by_key(|(rank, _)| *rank);

    let mut free: Vec<Core> = ranked.into_iter().map(|(_, core)| core).collect();
    if free.len() < current.len() {
        return None;
    }
    free.truncate(current.len());

    // A shard keeps its current core if that was chosen. The others get the remaining cores.
    let mut take = |preferred: Core| {
        let index = free.iter().position(|core| *core == preferred)?;
        Some(free.remove(index))
    };
    let kept_cores: Vec<Option<Core>> = current.iter().map(|core| take((*core)?)).collect();
    let mut rest = free.into_iter();
    kept_cores
        .into_iter()
        .map(|core| core.or_else(|| rest.next()))
        .collect()
}

/// Whether this process's cgroup owns its cores exclusively (cgroup v2, `cpuset.cpus.partition`).
fn is_partition() -> bool {
    let kind = Cgroups::current().read_setting("cpuset.cpus.partition");
    // A partition that is not in effect reads `root invalid`, followed by a reason.
    matches!(kind.trim(), "root" | "isolated")
}

/// Reads a file in the kernel's CPU list format. Returns an empty list if it does not exist.
fn read_list(path: &str) -> Vec<Core> {
    parse_list(&fs::read_to_string(path).unwrap_or_default())
}

/// Parses a CPU list such as `0-3,8`.
fn parse_list(text: &str) -> Vec<Core> {
    let ranges = text.trim().split(',').filter_map(|part| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse().ok()?)
    });
    ranges.flatten().map(Core).collect()
}

/// Returns the number of shards to start: `requested` if it is set, and otherwise one per usable
/// core. If the memory limit reduces that number, also returns a line for the log.
pub fn shard_count(requested: Option<u8>, memory_limit: Option<u64>) -> (u8, Option<String>) {
    if let Some(count) = requested {
        return (count, None);
    }

    let cores = u8::try_from(usable_count().clamp(1, SHARDS_MAX)).unwrap_or(1);
    let budget = memory::budget(memory_limit);
    let affordable = u8::try_from(budget.bytes / (MIB_PER_SHARD << 20)).unwrap_or(u8::MAX);
    let count = affordable.clamp(1, cores);

    let log_line = (count < cores).then(|| {
        format!(
            "Using {count} of {cores} cores: one shard for each {MIB_PER_SHARD} MB of the memory \
             limit of {}. Set the shards option to override this",
            budget.describe()
        )
    });
    (count, log_line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cores(numbers: &[usize]) -> Vec<Core> {
        numbers.iter().copied().map(Core).collect()
    }

    /// Places threads on a machine where core `n` and core `n + 4` are one physical core.
    fn placed(allowed: &[usize], current: &[Option<usize>]) -> Option<Vec<usize>> {
        let siblings = |core: Core| cores(&[core.0 % 4, core.0 % 4 + 4]);
        let current: Vec<_> = current.iter().map(|core| core.map(Core)).collect();
        let placed = assign_from(&cores(allowed), siblings, &current)?;
        Some(placed.into_iter().map(|core| core.0).collect())
    }

    #[test]
    fn no_two_shards_share_a_physical_core_while_another_is_free() {
        let cpus = [0, 1, 2, 3, 4, 5, 6, 7];
        assert_eq!(placed(&cpus, &[None; 4]), Some(vec![0, 1, 2, 3]));
        assert_eq!(placed(&cpus, &[None; 6]), Some(vec![0, 1, 2, 3, 4, 5]));
        assert_eq!(placed(&[0, 4, 1, 5], &[None; 2]), Some(vec![0, 1]));
        assert_eq!(placed(&[0, 4, 1, 5], &[None; 3]), Some(vec![0, 1, 4]));
        assert_eq!(placed(&[0, 4], &[None; 3]), None);
        let alone = assign_from(&cores(&[3, 5]), |_| Vec::new(), &[None, None]);
        assert_eq!(alone, Some(cores(&[3, 5])), "nothing is known of siblings");
    }

    #[test]
    fn a_thread_that_runs_keeps_its_core_unless_another_is_there() {
        let cpus = [0, 1, 2, 3, 4, 5, 6, 7];
        assert_eq!(placed(&cpus, &[Some(6), Some(3)]), Some(vec![6, 3]));
        assert_eq!(
            placed(&cpus, &[Some(5), Some(5), None]),
            Some(vec![5, 0, 2]),
            "they were on the same core"
        );
        assert_eq!(
            placed(&cpus, &[Some(1), Some(5)]),
            Some(vec![1, 0]),
            "they were siblings"
        );
        assert_eq!(
            placed(&[0, 1], &[Some(7), Some(0)]),
            Some(vec![1, 0]),
            "the first may no longer be where it is"
        );
    }

    #[test]
    fn lists_of_cores_are_read_as_the_kernel_writes_them() {
        assert_eq!(parse_list("0-2,5,7-8\n"), cores(&[0, 1, 2, 5, 7, 8]));
        assert_eq!(parse_list("\n"), []);
    }

    #[test]
    fn a_rejection_to_pin_has_its_reason() {
        let absent = Core(CpuSet::MAX_CPU - 1);
        if !allowed().contains(&absent) {
            let error = pin_this_thread(absent).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
        }
    }

    #[test]
    fn a_thread_is_pinned_and_let_go_from_outside() {
        let (tell, told) = std::sync::mpsc::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let cpus = allowed();
        let last = *cpus.last().unwrap();
        let thread = std::thread::spawn(move || {
            let id = ThreadId::current();
            pin_this_thread(last).unwrap();
            assert_eq!(id.last_core(), Some(last));
            tell.send(id).unwrap();
            let _ = ended.recv();
        });
        let id = told.recv().unwrap();
        assert!(id.is_pinned());
        assert!(id.sched_stats().unwrap().slices > 0);
        id.unpin().unwrap();
        assert_eq!(affinity_of(Some(id.0)), cpus);
        id.pin(last).unwrap();
        assert_eq!(affinity_of(Some(id.0)), [last]);
        drop(end);
        thread.join().unwrap();
    }
}
