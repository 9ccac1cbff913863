//! The cores that this process may use: which shard gets which, and whether other programs may use
//! them. *Start-up, and while shards are moved.*
//!
//! A core here is what the kernel calls a CPU. With SMT, two of them are one physical core. Only
//! the main thread and the thread of the monitor read the files that this module names.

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

/// The buffers of a busy shard take some 4 MiB, which should be a small part of the memory limit.
const MIB_FOR_A_SHARD: u64 = 64;

/// A core, by the number of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Core(usize);

/// A thread of this process, by the number of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThreadId(Pid);

/// What the scheduler has counted for a thread since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scheduled {
    pub ran: Duration,
    /// How long the thread was ready to run while another one had the core.
    pub waited: Duration,
    /// How often the thread got a core.
    pub slices: u64,
}

/// Why shards are not pinned.
#[derive(Debug)]
pub struct Unpinned {
    pub level: Level,
    pub why: String,
}

/// The cores that the calling thread may use, in order. Empty where the kernel does not tell.
pub fn allowed() -> Vec<Core> {
    allowed_to(None)
}

/// The cores that the main thread may use, which is never pinned.
pub fn of_process() -> Vec<Core> {
    allowed_to(Some(getpid()))
}

/// How many cores the process may use at a time, within the quota of its cgroups. At least one.
pub fn usable_at_once() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let quota = Cgroups::of_process().cores();
    quota.map_or(cores, |quota| quota.min(cores))
}

/// A core for each of so many shards that are about to start.
///
/// # Errors
/// Why not to pin them: the operator does not want it, the kernel does not allow it, there are too
/// few cores, or another container may pin threads to the same ones.
pub fn for_shards(shards: u8, pin: Pin) -> Result<Vec<Core>, Unpinned> {
    let unpinned = |level, why| Err(Unpinned { level, why });
    if pin == Pin::Never {
        return unpinned(Level::Info, "The option pin says never".to_owned());
    }
    if let Err(refusal) = scheduler::granted().pinning {
        let why = format!("Threads may not choose their cores ({})", refusal.text());
        return unpinned(Level::Warn, why);
    }
    let have = allowed().len();
    let Some(cores) = place(&vec![None; shards.into()]) else {
        return unpinned(Level::Warn, format!("{shards} shards on {have} cores"));
    };
    // A quota limits the time, not the cores. Another container with a quota would begin with the
    // same core.
    let quota = usable_at_once();
    if quota < have && pin == Pin::Auto {
        let why = format!("A quota of {quota} of {have} cores");
        return unpinned(Level::Info, why);
    }
    Ok(cores)
}

/// A core for each of these running threads. Where possible, it is the one where the scheduler has
/// put the thread. `None` if there are too few.
pub fn where_they_are(threads: &[ThreadId]) -> Option<Vec<Core>> {
    let current: Vec<_> = threads.iter().map(|thread| thread.last_core()).collect();
    place(&current)
}

/// Whether other programs are not expected on the cores of this process, or moving threads would
/// not help:
///
/// - The process may use fewer cores than its parent. So its service manager, or `taskset`, has
///   chosen them.
/// - Its cgroup is a partition: the kernel gives the cores to no other cgroup.
/// - The cores are isolated. The scheduler moves no threads between them.
/// - There is only one core.
pub fn are_reserved() -> bool {
    let own = allowed();
    // The first process of a container sees no parent.
    let of_parent = getppid().map_or_else(Vec::new, |parent| allowed_to(Some(parent)));
    let isolated = read_list("/sys/devices/system/cpu/isolated");
    own.len() < 2
        || of_parent.iter().any(|core| !own.contains(core))
        || own.iter().any(|core| isolated.contains(core))
        || is_partition()
}

/// Pins the calling thread to one core.
///
/// # Errors
/// When the kernel refuses: the core may have gone meanwhile.
pub fn pin_this_thread(core: Core) -> io::Result<()> {
    if core_affinity::set_for_current(core_affinity::CoreId { id: core.0 }) {
        Ok(())
    } else {
        // `core_affinity` gives no reason, but its last call is the one that has failed.
        Err(io::Error::last_os_error())
    }
}

impl Core {
    pub fn numbered(number: usize) -> Core {
        Core(number)
    }

    /// The one on which the calling thread runs.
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
    /// The calling thread's.
    pub fn current() -> ThreadId {
        ThreadId(gettid())
    }

    /// Pins the thread to one core from another thread, which `core_affinity` cannot do.
    ///
    /// # Errors
    /// When the kernel refuses: the core may have gone meanwhile.
    pub fn pin(self, core: Core) -> io::Result<()> {
        let mut only = CpuSet::new();
        only.set(core.0);
        Ok(sched_setaffinity(Some(self.0), &only)?)
    }

    /// Lets the thread run on all cores that the calling thread may use.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn unpin(self) -> io::Result<()> {
        Ok(sched_setaffinity(Some(self.0), &sched_getaffinity(None)?)?)
    }

    /// Whether the thread may run on one core only.
    pub fn is_pinned(self) -> bool {
        allowed_to(Some(self.0)).len() == 1
    }

    /// `None` without `/proc`.
    pub fn scheduled(self) -> Option<Scheduled> {
        let text = self.read("schedstat")?;
        let mut numbers = text.split_whitespace().map_while(|word| word.parse().ok());
        Some(Scheduled {
            ran: Duration::from_nanos(numbers.next()?),
            waited: Duration::from_nanos(numbers.next()?),
            slices: numbers.next()?,
        })
    }

    /// The core on which the thread runs, or ran last.
    fn last_core(self) -> Option<Core> {
        let stat = self.read("stat")?;
        // The name in brackets may contain anything. The core is the 37th word behind it.
        let (_, words) = stat.rsplit_once(')')?;
        words.split_whitespace().nth(36)?.parse().ok().map(Core)
    }

    fn read(self, file: &str) -> Option<String> {
        let number = self.0.as_raw_nonzero();
        fs::read_to_string(format!("/proc/self/task/{number}/{file}")).ok()
    }
}

impl Scheduled {
    /// What was counted since `before`.
    #[must_use]
    pub fn since(self, before: Scheduled) -> Scheduled {
        Scheduled {
            ran: self.ran.saturating_sub(before.ran),
            waited: self.waited.saturating_sub(before.waited),
            slices: self.slices.saturating_sub(before.slices),
        }
    }
}

/// The cores that a thread may use. `None` is the calling thread.
fn allowed_to(thread: Option<Pid>) -> Vec<Core> {
    let Ok(mask) = sched_getaffinity(thread) else {
        return Vec::new();
    };
    let all = 0..CpuSet::MAX_CPU;
    all.filter(|core| mask.is_set(*core)).map(Core).collect()
}

/// A core for each thread. Some threads have one already.
fn place(current: &[Option<Core>]) -> Option<Vec<Core>> {
    let siblings = |core: Core| {
        read_list(&format!(
            "/sys/devices/system/cpu/cpu{core}/topology/thread_siblings_list"
        ))
    };
    place_on(&allowed(), siblings, current)
}

/// The same, on these cores. `siblings` are the cores that are one physical core with another;
/// without any it is alone.
///
/// No two threads share a physical core while another is free. Within that a thread keeps its core,
/// and the others get what is left, in order.
fn place_on(
    allowed: &[Core],
    siblings: impl Fn(Core) -> Vec<Core>,
    current: &[Option<Core>],
) -> Option<Vec<Core>> {
    let mut order: Vec<Core> = Vec::new();
    for core in current.iter().flatten().chain(allowed) {
        if allowed.contains(core) && !order.contains(core) {
            order.push(*core);
        }
    }
    // First one of each physical core, then the second ones.
    let mut ranked: Vec<(usize, Core)> = Vec::new();
    for core in order {
        let siblings = siblings(core);
        let before = ranked.iter().filter(|(_, other)| siblings.contains(other));
        ranked.push((before.count(), core));
    }
    ranked.sort_cold_by_key(|(rank, _)| *rank);
    let mut free: Vec<Core> = ranked.into_iter().map(|(_, core)| core).collect();
    if free.len() < current.len() {
        return None;
    }
    free.truncate(current.len());
    let mut take = |wanted: Core| {
        let index = free.iter().position(|core| *core == wanted)?;
        Some(free.remove(index))
    };
    let kept: Vec<Option<Core>> = current.iter().map(|core| take((*core)?)).collect();
    let mut rest = free.into_iter();
    kept.into_iter()
        .map(|core| core.or_else(|| rest.next()))
        .collect()
}

/// Whether no other cgroup has the cores of this process (cgroup v2, `cpuset.cpus.partition`).
fn is_partition() -> bool {
    let kind = Cgroups::of_process().setting("cpuset.cpus.partition");
    // A partition that is not in force is `root invalid`, with a reason.
    matches!(kind.trim(), "root" | "isolated")
}

/// Reads a list of cores as the kernel writes it. Empty where there is no such file.
fn read_list(path: &str) -> Vec<Core> {
    parse_list(&fs::read_to_string(path).unwrap_or_default())
}

/// `0-3,8` and the like.
fn parse_list(text: &str) -> Vec<Core> {
    let ranges = text.trim().split(',').filter_map(|part| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse().ok()?..=last.parse().ok()?)
    });
    ranges.flatten().map(Core).collect()
}

/// How many shards to start. Unless the operator says a number, that is one for each core that the
/// process may use at a time. If its memory allows fewer, there is also a line for the log.
pub fn shard_count(asked: Option<u8>, memory_limit: Option<u64>) -> (u8, Option<String>) {
    if let Some(count) = asked {
        return (count, None);
    }
    let cores = u8::try_from(usable_at_once().clamp(1, SHARDS_MAX)).unwrap_or(1);
    let budget = memory::budget(memory_limit);
    let affordable = u8::try_from(budget.bytes / (MIB_FOR_A_SHARD << 20)).unwrap_or(u8::MAX);
    let count = affordable.clamp(1, cores);
    let why_fewer = (count < cores).then(|| {
        format!(
            "Using {count} of {cores} cores: one shard for each {MIB_FOR_A_SHARD} MB of the memory \
             limit of {}. The option shards sets another number",
            budget.described()
        )
    });
    (count, why_fewer)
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
        let placed = place_on(&cores(allowed), siblings, &current)?;
        Some(placed.into_iter().map(|core| core.0).collect())
    }

    #[test]
    fn no_two_shards_share_a_physical_core_while_another_is_free() {
        let all = [0, 1, 2, 3, 4, 5, 6, 7];
        assert_eq!(placed(&all, &[None; 4]), Some(vec![0, 1, 2, 3]));
        assert_eq!(placed(&all, &[None; 6]), Some(vec![0, 1, 2, 3, 4, 5]));
        assert_eq!(placed(&[0, 4, 1, 5], &[None; 2]), Some(vec![0, 1]));
        assert_eq!(placed(&[0, 4, 1, 5], &[None; 3]), Some(vec![0, 1, 4]));
        assert_eq!(placed(&[0, 4], &[None; 3]), None);
        let alone = place_on(&cores(&[3, 5]), |_| Vec::new(), &[None, None]);
        assert_eq!(alone, Some(cores(&[3, 5])), "nothing is known of siblings");
    }

    #[test]
    fn a_thread_that_runs_keeps_its_core_unless_another_is_there() {
        let all = [0, 1, 2, 3, 4, 5, 6, 7];
        assert_eq!(placed(&all, &[Some(6), Some(3)]), Some(vec![6, 3]));
        assert_eq!(
            placed(&all, &[Some(5), Some(5), None]),
            Some(vec![5, 0, 2]),
            "they were on the same core"
        );
        assert_eq!(
            placed(&all, &[Some(1), Some(5)]),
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
    fn a_refusal_to_pin_has_its_reason() {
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
        let all = allowed();
        let last = *all.last().unwrap();
        let thread = std::thread::spawn(move || {
            let id = ThreadId::current();
            pin_this_thread(last).unwrap();
            assert_eq!(id.last_core(), Some(last));
            tell.send(id).unwrap();
            let _ = ended.recv();
        });
        let id = told.recv().unwrap();
        assert!(id.is_pinned());
        assert!(id.scheduled().unwrap().slices > 0);
        id.unpin().unwrap();
        assert_eq!(allowed_to(Some(id.0)), all);
        id.pin(last).unwrap();
        assert_eq!(allowed_to(Some(id.0)), [last]);
        drop(end);
        thread.join().unwrap();
    }
}
