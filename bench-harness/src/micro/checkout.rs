//! The repository checkout being measured: its benchmarks, its baseline, and its version of
//! gungraun (the benchmark framework that drives callgrind).

use super::MicroError;
use serde::Deserialize;
use std::fs;
use std::path::{Path, PathBuf};

const BENCHMARKS: &str = "bench-harness/micro/main.rs";
const BASELINE: &str = "bench-harness/baselines/micro.toml";
const LOCK: &str = "Cargo.lock";

/// A clone of the repository.
#[derive(Debug)]
pub(super) struct Checkout {
    root: PathBuf,
}

/// The fields of `Cargo.lock` that are needed here.
#[derive(Deserialize)]
struct Lock {
    package: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
}

impl Checkout {
    /// Finds the checkout that contains `dir`.
    pub(super) fn find(dir: &Path) -> Result<Checkout, MicroError> {
        let root = dir.ancestors().find(|dir| dir.join(BENCHMARKS).is_file());
        match root {
            Some(root) => Ok(Checkout {
                root: root.to_owned(),
            }),
            None => Err(MicroError::new(format!(
                "`micro` counts the code of a clone of the repository, and {} is not in one: no {BENCHMARKS} there or \
                 above. Change to the clone and try again",
                dir.display()
            ))),
        }
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    /// The path of the committed baseline file.
    pub(super) fn baseline_path(&self) -> PathBuf {
        self.root.join(BASELINE)
    }

    /// The version of gungraun that the benchmarks link. The `gungraun-runner` program must have
    /// the same version.
    pub(super) fn gungraun_version(&self) -> Result<String, MicroError> {
        let path = self.root.join(LOCK);
        let text = fs::read_to_string(&path)
            .map_err(|error| MicroError::new(format!("{}: {error}", path.display())))?;
        let lock: Lock = toml::from_str(&text)
            .map_err(|error| MicroError::new(format!("{}: {error}", path.display())))?;
        let package = lock
            .package
            .into_iter()
            .find(|package| package.name == "gungraun");
        package.map(|package| package.version).ok_or_else(|| {
            MicroError::new(format!(
                "{}: gungraun is not in it; `cargo update --workspace` puts it there",
                path.display()
            ))
        })
    }
}
