//! Reads the process's resource limits from cgroups v1 and v2. *Start-up.*
//!
//! A limit applies to a cgroup and all its descendants, so the effective limit is the lowest among
//! the process's cgroup and its ancestors. A machine may use both versions at once, with each
//! controller in one of them.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "called before the shards start"
)]

use std::fs;
use std::path::{Component, Path, PathBuf};

/// The cgroups of this process.
#[derive(Debug)]
pub struct Cgroups {
    /// The directory that contains `proc` and `sys`.
    root: PathBuf,
    /// The contents of `/proc/self/cgroup`. `mounts` has those of `/proc/self/mountinfo`.
    memberships: String,
    mounts: String,
}

/// A cgroup hierarchy.
#[derive(Clone, Copy)]
enum Hierarchy {
    /// The v1 hierarchy of the named controller.
    V1(&'static str),
    V2,
}

impl Cgroups {
    pub fn current() -> Cgroups {
        Cgroups::with_root(Path::new("/"))
    }

    fn with_root(root: &Path) -> Cgroups {
        Cgroups {
            root: root.to_owned(),
            memberships: read(root, "proc/self/cgroup"),
            mounts: read(root, "proc/self/mountinfo"),
        }
    }

    /// The lowest memory limit. Version 1 represents "unlimited" as a number near 2⁶³.
    pub fn memory_bytes(&self) -> Option<u64> {
        let mut limits = Vec::new();
        for group in self.ancestors(Hierarchy::V2) {
            limits.extend(parse_limit(&read(&group, "memory.max")));
            // Above this, the kernel throttles the process almost to a standstill.
            limits.extend(parse_limit(&read(&group, "memory.high")));
        }

        for group in self.ancestors(Hierarchy::V1("memory")) {
            limits.extend(parse_limit(&read(&group, "memory.limit_in_bytes")));
            // `hierarchical_memory_limit` covers the ancestors that a container cannot see.
            let stats = read(&group, "memory.stat");
            let mut lines = stats.lines();
            let inherited = lines.find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
            limits.extend(inherited.and_then(parse_limit));
        }

        limits.into_iter().min()
    }

    /// The lowest CPU quota, rounded down to whole cores but at least one.
    pub fn cpu_quota_cores(&self) -> Option<usize> {
        let v2_quotas = self
            .ancestors(Hierarchy::V2)
            .into_iter()
            .filter_map(|group| {
                let cpu_max = read(&group, "cpu.max");
                let (quota, period) = cpu_max.split_once(' ')?;
                parse_limit(quota)?.checked_div(parse_limit(period)?)
            });
        let groups = self.ancestors(Hierarchy::V1("cpu"));
        let v1_quotas = groups.iter().filter_map(|group| {
            let quota = parse_limit(&read(group, "cpu.cfs_quota_us"))?;
            quota.checked_div(parse_limit(&read(group, "cpu.cfs_period_us"))?)
        });
        usize::try_from(v2_quotas.chain(v1_quotas).min()?.max(1)).ok()
    }

    /// Reads a file of the process's own v2 cgroup. Returns an empty string if there is none.
    pub(super) fn read_setting(&self, name: &str) -> String {
        let groups = self.ancestors(Hierarchy::V2);
        let own_group = groups.first();
        own_group.map(|group| read(group, name)).unwrap_or_default()
    }

    /// The directories of the process's cgroup and of its mounted ancestors, innermost first.
    fn ancestors(&self, hierarchy: Hierarchy) -> Vec<PathBuf> {
        let mut memberships = self.memberships.lines();
        let Some(own_group) = memberships.find_map(|line| hierarchy.parse_membership(line)) else {
            return Vec::new();
        };

        let mut directories = Vec::new();
        for (mount_root, mount_point) in self
            .mounts
            .lines()
            .filter_map(|line| hierarchy.parse_mount(line))
        {
            // A mount may expose a subtree that does not contain the process.
            let is_inside = |path: &&Path| !path.components().any(|c| c == Component::ParentDir);
            if let Some(path) = own_group.strip_prefix(mount_root).ok().filter(is_inside) {
                let mount_point = self.root.join(mount_point.trim_start_matches('/'));
                directories.extend(path.ancestors().map(|group| mount_point.join(group)));
            }
        }
        directories
    }
}

impl Hierarchy {
    /// Parses the cgroup path from a line of `/proc/self/cgroup`, if the line is for this
    /// hierarchy.
    fn parse_membership(self, line: &str) -> Option<&Path> {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let is_match = match self {
            Hierarchy::V1(name) => controllers.split(',').any(|controller| controller == name),
            Hierarchy::V2 => controllers.is_empty(),
        };
        is_match.then(|| Path::new(path))
    }

    /// Parses the root cgroup and the mount point from a line of `mountinfo`, if it mounts this
    /// hierarchy.
    fn parse_mount(self, line: &str) -> Option<(String, String)> {
        let (fields, file_system) = line.split_once(" - ")?;
        let mut file_system = file_system.split(' ');
        let kind = file_system.next()?;
        let options = file_system.nth(1)?;
        let is_match = match self {
            Hierarchy::V1(name) => {
                kind == "cgroup" && options.split(',').any(|controller| controller == name)
            }
            Hierarchy::V2 => kind == "cgroup2",
        };
        if !is_match {
            return None;
        }

        // The fourth and fifth fields are the root and the mount point.
        let mut fields = fields.split(' ').skip(3).map(unescape);
        fields.next().zip(fields.next())
    }
}

/// Decodes a path from `mountinfo`, which escapes four characters in octal.
fn unescape(path: &str) -> String {
    let escapes = [
        ("\\040", " "),
        ("\\011", "\t"),
        ("\\012", "\n"),
        ("\\134", "\\"),
    ];
    let replace = |path: String, (escape, plain): &(&str, &str)| path.replace(escape, plain);
    escapes.iter().fold(path.to_owned(), replace)
}

/// Reads a file, or returns an empty string if it cannot be read.
fn read(directory: &Path, name: &str) -> String {
    let bytes = fs::read(directory.join(name)).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Parses a limit. Returns `None` for `max` and -1, which mean unlimited.
fn parse_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V2: &str = "30 24 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
    const V1: &str = "31 24 0:27 / /v1/cpuset rw - cgroup cgroup rw,cpuset\n\
                      32 24 0:28 / /v1/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
                      33 24 0:29 / /v1/memory rw - cgroup cgroup rw,memory\n";

    /// Writes these files to a scratch directory, and returns the resulting memory and core limits.
    fn limits(
        own_group: &str,
        mounts: &str,
        files: &[(&str, &str)],
    ) -> (Option<u64>, Option<usize>) {
        let process = std::process::id();
        let thread = std::thread::current().id();
        let root = std::env::temp_dir().join(format!("trunkline-cgroups-{process}-{thread:?}"));
        let current = [
            ("proc/self/cgroup", own_group),
            ("proc/self/mountinfo", mounts),
        ];
        for (path, text) in files.iter().chain(&current) {
            let path = root.join(path);
            fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
            fs::write(path, format!("{text}\n")).expect("a file");
        }
        let cgroups = Cgroups::with_root(&root);
        let limits = (cgroups.memory_bytes(), cgroups.cpu_quota_cores());
        fs::remove_dir_all(root).expect("the scratch directory is removed");
        limits
    }

    #[test]
    fn the_lowest_ancestor_counts_in_version_2() {
        let files = [
            ("cg/a/memory.max", "900"),
            ("cg/a/b/memory.max", "200"),
            ("cg/a/b/c/memory.max", "max"),
            ("cg/a/other/memory.max", "1"),
            ("cg/a/cpu.max", "250000 100000"),
            ("cg/a/b/cpu.max", "max 100000"),
            ("cg/a/b/c/cpu.max", "400000 50000"),
        ];
        assert_eq!(limits("0::/a/b/c", V2, &files), (Some(200), Some(2)));
    }

    #[test]
    fn the_lowest_ancestor_counts_in_version_1_beside_version_2() {
        let own_group = "5:cpuset:/x\n4:memory:/a/b\n3:cpu,cpuacct:/c/d\n0::/a/b";
        let files = [
            ("v1/memory/a/memory.limit_in_bytes", "200"),
            ("v1/memory/a/b/memory.limit_in_bytes", "9223372036854771712"),
            ("v1/cpu,cpuacct/c/cpu.cfs_quota_us", "300000"),
            ("v1/cpu,cpuacct/c/cpu.cfs_period_us", "100000"),
            ("v1/cpu,cpuacct/c/d/cpu.cfs_quota_us", "-1"),
            ("v1/cpu,cpuacct/c/d/cpu.cfs_period_us", "100000"),
        ];
        assert_eq!(
            limits(own_group, &[V1, V2].concat(), &files),
            (Some(200), Some(3))
        );
    }

    #[test]
    fn the_limit_at_which_the_kernel_throttles_counts() {
        let files = [("cg/a/memory.high", "200"), ("cg/a/b/memory.max", "900")];
        assert_eq!(limits("0::/a/b", V2, &files), (Some(200), None));
    }

    #[test]
    fn a_container_has_its_own_cgroup_at_the_mount_point() {
        let files = [("cg/memory.max", "200"), ("cg/cpu.max", "50000 100000")];
        assert_eq!(limits("0::/", V2, &files), (Some(200), Some(1)));

        let mount = r"33 24 0:29 /pods/a\134x2db /v1/my\040memory ro - cgroup cgroup rw,memory";
        let files = [
            ("v1/my memory/memory.limit_in_bytes", "900"),
            (
                "v1/my memory/memory.stat",
                "rss 1\nhierarchical_memory_limit 200",
            ),
        ];
        assert_eq!(
            limits(r"4:memory:/pods/a\x2db", mount, &files),
            (Some(200), None)
        );
    }

    #[test]
    fn other_cgroups_and_unreadable_files_are_no_limit() {
        let files = [("cg/memory.max", "200"), ("a/memory.max", "200")];
        assert_eq!(limits("0::/../a", V2, &files), (None, None));
        assert_eq!(limits("", "", &files), (None, None));
        let files = [("cg/memory.max", "much"), ("cg/cpu.max", "100000 0")];
        assert_eq!(limits("0::/gone", V2, &files), (None, None));
    }
}
