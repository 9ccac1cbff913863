//! Measures the idle time of this process's cores. *About fifteen times per second on a shard
//! without spare capacity.*

use super::cores::{self, Core};
use std::fs;
use std::time::Duration;

/// For each core that the process may use: the time spent idle, or running niced programs, which
/// would yield the core to a shard. The kernel counts in steps of 10 ms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdleTimes(Vec<(Core, Duration)>);

impl IdleTimes {
    /// Reads `/proc/stat`. The result is empty if that is unavailable.
    pub fn read() -> IdleTimes {
        let text = fs::read_to_string("/proc/stat").unwrap_or_default();
        let ticks_per_second =
            u32::try_from(rustix::param::clock_ticks_per_second()).unwrap_or(u32::MAX);
        IdleTimes::parse(&text, ticks_per_second, &cores::process_cores())
    }

    /// Parses the contents of `/proc/stat`, keeping only the cores in `allowed`.
    pub fn parse(text: &str, ticks_per_second: u32, allowed: &[Core]) -> IdleTimes {
        let parse_line = |line: &str| {
            let mut words = line.strip_prefix("cpu")?.split(' ');
            let core = Core::new(words.next()?.parse().ok()?);
            let mut next = || words.next()?.parse::<u64>().ok();
            let _user = next()?;
            let nice = next()?;
            let _system = next()?;
            let idle = next()?;
            let iowait = next()?;
            // The sum is in ticks. The division below turns it into seconds.
            let seconds = Duration::from_secs(nice.saturating_add(idle).saturating_add(iowait));
            Some((core, seconds.checked_div(ticks_per_second)?))
        };
        let times = text.lines().filter_map(parse_line);
        IdleTimes(times.filter(|(core, _)| allowed.contains(core)).collect())
    }

    /// The most idle time that any one core has had since `earlier`, or `None` if it is unknown.
    pub fn longest_since(&self, earlier: &IdleTimes) -> Option<Duration> {
        let pairs = self.0.iter().zip(&earlier.0);
        let matching = pairs.filter(|((core, _), (other, _))| core == other);
        matching
            .map(|((_, current), (_, previous))| current.saturating_sub(*previous))
            .max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(lines: &str) -> IdleTimes {
        let text = format!("cpu  9 9 9 999999 9 0 0\n{lines}intr 5 0 1 2 3 4\n");
        IdleTimes::parse(&text, 100, &[Core::new(1), Core::new(2)])
    }

    #[test]
    fn idle_and_nice_time_of_allowed_cores_counts() {
        let earlier = times("cpu0 0 0 0 0 0 0\ncpu1 5 5 5 5 5 0\ncpu2 0 0 0 0 0 0\n");
        let later = times("cpu0 0 0 0 90 0 0\ncpu1 50 6 50 7 8 0\ncpu2 0 0 0 4 0 0\n");
        let longest = later.longest_since(&earlier);
        assert_eq!(longest, Some(Duration::from_millis(60)));
    }

    #[test]
    fn an_unknown_text_gives_no_time() {
        let unknown = times("cpu1 5 5\ncpu2 a b c d e\n");
        assert_eq!(unknown.longest_since(&unknown), None);
    }

    #[test]
    fn this_kernel_reports_it() {
        assert_eq!(IdleTimes::read().0.len(), cores::process_cores().len());
    }
}
