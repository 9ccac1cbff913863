//! The build environment: everything besides the code that affects instruction counts, such as the
//! compiler. Counts are only compared within the same environment.

use super::MicroError;
use super::checkout::Checkout;
use super::toolbox::{Toolbox, command_output};
use serde::{Deserialize, Serialize};
use std::fs;
use std::process::Command;

/// The toolchain and machine properties of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BuildEnvironment {
    /// The version line of rustc.
    pub(super) compiler: String,
    pub(super) target: String,
    /// The libc version, which matters because `memcpy` and `memcmp` are counted too.
    pub(super) c_library: String,
    /// The CPU's widest SIMD extension that valgrind also supports. It determines which routines
    /// libc selects.
    pub(super) vectors: String,
    pub(super) valgrind: String,
}

impl BuildEnvironment {
    /// Detects the current machine's environment.
    pub(super) fn detect(
        toolbox: &Toolbox,
        checkout: &Checkout,
    ) -> Result<BuildEnvironment, MicroError> {
        let compiler = toolbox.compiler_version(checkout)?;
        let target = compiler
            .lines()
            .find_map(|line| line.strip_prefix("host: "));
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        Ok(BuildEnvironment {
            compiler: compiler.lines().next().unwrap_or("unknown").to_owned(),
            target: target.unwrap_or("unknown").to_owned(),
            c_library: command_output(Command::new("getconf").arg("GNU_LIBC_VERSION"))
                .map_or_else(|_| "unknown".to_owned(), |text| text.trim().to_owned()),
            vectors: vectors(&cpuinfo).to_owned(),
            valgrind: toolbox.valgrind_version()?.trim().to_owned(),
        })
    }

    /// Describes the differences from the baseline's environment. Empty if the counts are
    /// comparable.
    pub(super) fn differences(&self, baseline: &BuildEnvironment) -> Vec<String> {
        let pairs = [
            ("compiler", &self.compiler, &baseline.compiler),
            ("target", &self.target, &baseline.target),
            ("C library", &self.c_library, &baseline.c_library),
            ("processor", &self.vectors, &baseline.vectors),
            ("valgrind", &self.valgrind, &baseline.valgrind),
        ];
        let differing = pairs
            .iter()
            .filter(|(_, current, recorded)| current != recorded);
        differing
            .map(|(label, current, recorded)| format!("{label}: {current} here, {recorded} there"))
            .collect()
    }
}

/// Returns the widest SIMD extension in `/proc/cpuinfo`. Valgrind supports nothing wider than AVX2.
fn vectors(cpuinfo: &str) -> &'static str {
    let flags = cpuinfo
        .lines()
        .find(|line| line.starts_with("flags") || line.starts_with("Features"))
        .unwrap_or_default();
    let extensions = ["avx2", "avx", "sse4_2", "asimd"];
    let is_supported = |name: &&str| flags.split_whitespace().any(|flag| flag == *name);
    extensions
        .into_iter()
        .find(is_supported)
        .unwrap_or("unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_widest_vectors_are_named() {
        assert_eq!(
            vectors("processor: 0\nflags : sse4_2 avx avx2 avx512f\n"),
            "avx2"
        );
        assert_eq!(vectors("flags : sse2 sse4_2\n"), "sse4_2");
        assert_eq!(vectors("Features : fp asimd\n"), "asimd");
        assert_eq!(vectors(""), "unknown");
    }

    #[test]
    fn another_compiler_is_a_difference() {
        let recorded = BuildEnvironment {
            compiler: "rustc 1.95.0".to_owned(),
            target: "t".to_owned(),
            c_library: "c".to_owned(),
            vectors: "v".to_owned(),
            valgrind: "w".to_owned(),
        };
        assert!(recorded.differences(&recorded).is_empty());
        let current = BuildEnvironment {
            compiler: "rustc 1.96.0".to_owned(),
            ..recorded.clone()
        };
        assert_eq!(
            current.differences(&recorded),
            ["compiler: rustc 1.96.0 here, rustc 1.95.0 there"]
        );
    }
}
