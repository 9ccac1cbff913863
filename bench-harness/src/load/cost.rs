//! Measures the CPU time of a load thread.
//!
//! The thread clock is exact, but does not distinguish user and system time. `/proc` does, in ticks
//! of 10 ms. So the exact time is split in proportion to the ticks.

use crate::cost::ticks;
use rustix::time::{ClockId, clock_gettime};
use std::fs;

/// Processor time of the calling thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ThreadTime {
    cpu_ns: u64,
    user_ticks: u64,
    system_ticks: u64,
}

/// The difference of two [`ThreadTime`]s.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct CpuUsage {
    pub(super) user_ns: u64,
    pub(super) system_ns: u64,
}

impl ThreadTime {
    pub(super) fn now() -> ThreadTime {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        let [seconds, nanos] =
            [time.tv_sec, time.tv_nsec].map(|part| u64::try_from(part).unwrap_or(0));
        let stat = fs::read_to_string("/proc/thread-self/stat").unwrap_or_default();
        let (user_ticks, system_ticks) = ticks(&stat).unwrap_or((0, 0));
        ThreadTime {
            cpu_ns: seconds * 1_000_000_000 + nanos,
            user_ticks,
            system_ticks,
        }
    }

    pub(super) fn since(&self, earlier: &ThreadTime) -> CpuUsage {
        let total_ns = self.cpu_ns - earlier.cpu_ns;
        let user = self.user_ticks.saturating_sub(earlier.user_ticks);
        let system = self.system_ticks.saturating_sub(earlier.system_ticks);
        let user_ns = match user + system {
            0 => total_ns,
            ticks => u64::try_from(u128::from(total_ns) * u128::from(user) / u128::from(ticks))
                .unwrap_or(total_ns),
        };
        CpuUsage {
            user_ns,
            system_ns: total_ns - user_ns,
        }
    }
}

impl CpuUsage {
    pub(super) fn total_ns(&self) -> u64 {
        self.user_ns + self.system_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_after_a_name_with_brackets_are_found() {
        let stat = "12 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 77 88 0 0 20";
        assert_eq!(ticks(stat), Some((77, 88)));
    }

    #[test]
    fn exact_time_is_divided_in_the_proportion_of_the_ticks() {
        let earlier = ThreadTime {
            cpu_ns: 100,
            user_ticks: 1,
            system_ticks: 1,
        };
        let later = ThreadTime {
            cpu_ns: 1_100,
            user_ticks: 2,
            system_ticks: 4,
        };
        assert_eq!(
            later.since(&earlier),
            CpuUsage {
                user_ns: 250,
                system_ns: 750
            }
        );
        assert_eq!(earlier.since(&earlier), CpuUsage::default());
    }

    #[test]
    fn work_takes_time() {
        let before = ThreadTime::now();
        let mut rng = crate::rng::Rng::new(1);
        let sum = (0..1_000_000).fold(0_u64, |sum, _| sum ^ rng.next_u64());
        assert!(ThreadTime::now().since(&before).total_ns() > 0, "{sum}");
    }
}
