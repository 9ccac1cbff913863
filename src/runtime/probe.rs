//! Checks whether this machine can run the broker, and on which driver. *Start-up, and `doctor`.*
//!
//! The broker runs these checks first, because glommio aborts the process on a kernel that is too
//! old, and "Operation not permitted" does not tell an operator which of five settings to change.

use super::doorbell::Doorbells;
use super::driver::{Driver, ring};
use super::engine::{self, remedy};
use std::fmt;
use std::io;
use trunkline_base::ids::ShardId;
use trunkline_configuration::config::{Io, Pin};
use trunkline_os::machine::{cores, locked_memory};

/// The oldest kernel version that has all required features.
const MIN_KERNEL: (u32, u32) = (6, 1);

/// The result of one check.
#[derive(Debug)]
pub struct Finding {
    pub name: &'static str,
    /// What was found.
    pub detail: String,
    /// What to do, if the finding prevents the broker from running.
    pub remedy: Option<String>,
}

/// The results of all checks.
#[derive(Debug)]
pub struct Diagnosis {
    pub findings: Vec<Finding>,
    /// Findings that do not prevent the broker from running, such as io_uring being forbidden.
    pub warnings: Vec<Finding>,
}

/// Runs all checks, and then a dry run of startup with `shards` shards. A finding without a remedy
/// has passed.
pub fn diagnose(
    shards: Option<u8>,
    memory_limit: Option<u64>,
    pin: Pin,
    requested: Io,
) -> Diagnosis {
    let (shards, shortfall_reason) = cores::shard_count(shards, memory_limit);

    let mut findings = Vec::new();
    let mut ring_count = 0;
    if requested != Io::Epoll {
        locked_memory::prepare(shards);
        findings = basic_checks();
        if findings.iter().all(|finding| finding.remedy.is_none()) {
            let error;
            (ring_count, error) = engine::dry_run(shards, requested);
            findings.push(dry_run_finding(shards, ring_count, error));
        }
    }

    // With `auto`, a problem with io_uring is only a warning, because epoll is the fallback.
    let warnings: Vec<Finding> = findings
        .extract_if(.., |finding| {
            requested == Io::Auto && finding.remedy.is_some()
        })
        .collect();

    findings.push(check_placement(shards, pin));
    findings.extend(shortfall_reason.map(|detail| Finding {
        name: "memory",
        detail,
        remedy: None,
    }));

    // The server uses epoll if asked to, or if a shard that needs its ring at startup got none.
    if requested == Io::Epoll
        || !warnings.is_empty() && !engine::gets_ring_later(ShardId(ring_count), requested)
    {
        findings.push(check_epoll());
    } else if findings.iter().all(|finding| finding.remedy.is_none()) {
        findings.push(Finding {
            name: "io",
            detail: Io::IoUring.to_string(),
            remedy: None,
        });
    }

    Diagnosis { findings, warnings }
}

/// The first finding that rules out io_uring. Does not start any shards.
pub(super) fn find_obstacle() -> Option<Finding> {
    basic_checks()
        .into_iter()
        .find(|finding| finding.remedy.is_some())
}

fn basic_checks() -> Vec<Finding> {
    vec![check_kernel(), check_memlock(), check_io_uring()]
}

impl Finding {
    fn write(&self, label: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{label:<4}  {:<12} {}", self.name, self.detail)?;
        match &self.remedy {
            Some(remedy) => writeln!(f, "      {:<12} {remedy}", "->"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for warning in &self.warnings {
            warning.write("warn", f)?;
        }
        for finding in &self.findings {
            finding.write(finding.remedy.as_ref().map_or("ok", |_| "FAIL"), f)?;
        }
        Ok(())
    }
}

fn check_epoll() -> Finding {
    let error = Driver::with_epoll().err();
    Finding {
        name: "io",
        detail: Io::Epoll.to_string(),
        remedy: error.map(|error| format!("epoll cannot be used: {error}")),
    }
}

fn check_kernel() -> Finding {
    let release = rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned();
    let is_new_enough = parse_kernel_version(&release).is_none_or(|version| version >= MIN_KERNEL);
    let (major, minor) = MIN_KERNEL;
    Finding {
        name: "kernel",
        remedy: (!is_new_enough).then(|| {
            format!(
                "Linux {major}.{minor} or newer is needed (multishot receive, deferred task work)"
            )
        }),
        detail: format!("Linux {release}"),
    }
}

fn parse_kernel_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release
        .split(|c: char| !c.is_ascii_digit())
        .map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

fn check_memlock() -> Finding {
    let limit = locked_memory::limit_bytes();
    let is_enough = limit.is_none_or(|limit| limit >= locked_memory::BASE_BYTES);
    let detail = limit.map_or_else(
        || "unlimited".to_owned(),
        |limit| format!("{} KiB", limit / 1024),
    );
    Finding {
        name: "memlock",
        detail,
        remedy: (!is_enough).then(|| {
            format!(
                "locked memory is limited below {} KiB: raise it with `ulimit -l`, in limits.conf, \
                 with systemd's LimitMEMLOCK=, or with docker run --ulimit memlock=-1",
                locked_memory::BASE_BYTES / 1024
            )
        }),
    }
}

fn check_io_uring() -> Finding {
    let (detail, remedy) = match try_ring() {
        // Not a failure here, because the shards wait for lockable memory.
        Err((_, error)) if error.kind() == io::ErrorKind::OutOfMemory => {
            ("available, if memory can be locked".to_owned(), None)
        }
        Ok(()) => ("available, with every feature needed".to_owned(), None),
        Err((step, error)) => (format!("{step}: {error}"), Some(remedy(&error))),
    };
    Finding {
        name: "io_uring",
        detail,
        remedy,
    }
}

/// Builds a test ring. On failure, returns the step that failed. The ring is small, because the
/// kernel is slow to release its locked memory, which the shards need.
fn try_ring() -> Result<(), (&'static str, io::Error)> {
    ring::builder()
        .setup_cqsize(16)
        .build(8)
        .map_err(|error| ("setting up a ring", error))?;
    Doorbells::new(1).map_err(|error| ("creating an eventfd", error))?;
    Ok(())
}

fn dry_run_finding(shards: u8, built_count: u8, error: Option<io::Error>) -> Finding {
    let detail = match &error {
        None => format!("{shards} can start"),
        Some(error) => format!("{built_count} of {shards} can start: {error}"),
    };
    let hint = match built_count {
        0 => String::new(),
        built_count => format!("; `--shards {built_count}` fits"),
    };
    Finding {
        name: "shards",
        detail,
        remedy: error.map(|error| remedy(&error) + &hint),
    }
}

fn check_placement(shards: u8, pin: Pin) -> Finding {
    let core_count = cores::allowed().len();
    let pin_note = match cores::for_shards(shards, pin) {
        Ok(_) => String::new(),
        Err(unpinned) => format!("; the shards are not pinned: {}", unpinned.reason),
    };
    Finding {
        name: "cores",
        detail: format!("{core_count} in the affinity mask{pin_note}"),
        // This process is running, so there is at least one core.
        remedy: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_are_compared_as_numbers() {
        assert_eq!(parse_kernel_version("6.18.44-fc-v657"), Some((6, 18)));
        assert_eq!(parse_kernel_version("5.9"), Some((5, 9)));
        assert!(parse_kernel_version("5.10.0").expect("numbers") < MIN_KERNEL);
        assert!(parse_kernel_version("10.0-rc1").expect("numbers") > MIN_KERNEL);
    }

    #[test]
    fn this_machine_can_run_it() {
        let diagnosis = diagnose(Some(1), None, Pin::default(), Io::IoUring);
        let mut findings = diagnosis.findings.iter();
        assert!(
            findings.all(|finding| finding.remedy.is_none()),
            "{diagnosis}"
        );
    }
}
