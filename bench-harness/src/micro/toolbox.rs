//! Locates the tools needed for counting. The error lists every missing tool with the command that
//! installs it.

use super::MicroError;
use super::checkout::Checkout;
use std::env;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;
use std::process::Command;

const RUNNER: &str = "gungraun-runner";

/// The programs, and the `PATH` for them.
#[derive(Debug)]
pub(super) struct Toolbox {
    path: OsString,
    cargo: PathBuf,
    rustc: PathBuf,
    valgrind: PathBuf,
}

impl Toolbox {
    /// Looks for all programs in `path`.
    pub(super) fn find(path: &OsStr, checkout: &Checkout) -> Result<Toolbox, MicroError> {
        let version = checkout.gungraun_version()?;
        let mut missing = Vec::new();
        let mut require = |name: &str, hint: &str| match find(path, name) {
            Some(found) => found,
            None => {
                missing.push(format!("{name} is not installed: {hint}"));
                PathBuf::new()
            }
        };
        let toolchain_hint = "it comes with a Rust toolchain, https://rustup.rs";
        let cargo = require("cargo", toolchain_hint);
        let rustc = require("rustc", toolchain_hint);
        let valgrind = require("valgrind", "apt-get install valgrind");
        let install_hint = format!("cargo install {RUNNER} --version {version} --locked");
        let runner = require(RUNNER, &install_hint);
        if missing.is_empty() {
            let found = command_output(Command::new(&runner).arg("--version"))?;
            if found.trim() != format!("{RUNNER} {version}") {
                missing.push(format!(
                    "{} is {:?}, and the benchmarks are built for {version}: {install_hint}",
                    runner.display(),
                    found.trim()
                ));
            }
        }
        if missing.is_empty() {
            return Ok(Toolbox {
                path: path.to_owned(),
                cargo,
                rustc,
                valgrind,
            });
        }
        missing.push("scripts/micro installs the missing tools and continues".to_owned());
        Err(MicroError::new(missing.join("\n")))
    }

    /// Returns a cargo command for the checkout. Environment variables that affect code generation,
    /// such as `RUSTFLAGS` and profile overrides, are removed. Debug info settings are kept: they
    /// do not affect the code, and keeping them lets cargo reuse an existing build.
    pub(super) fn cargo(&self, checkout: &Checkout) -> Command {
        let mut command = Command::new(&self.cargo);
        command.current_dir(checkout.root()).env("PATH", &self.path);
        for (name, _) in env::vars_os() {
            let text = name.to_string_lossy();
            let affects_codegen = text.contains("RUSTFLAGS")
                || text.starts_with("CARGO_PROFILE_") && !text.ends_with("_DEBUG")
                || text.starts_with("GUNGRAUN_");
            if affects_codegen {
                command.env_remove(&name);
            }
        }
        command
    }

    /// Returns the compiler version, queried inside the checkout, which may pin its own toolchain.
    pub(super) fn compiler_version(&self, checkout: &Checkout) -> Result<String, MicroError> {
        command_output(
            Command::new(&self.rustc)
                .arg("-vV")
                .current_dir(checkout.root()),
        )
    }

    pub(super) fn valgrind_version(&self) -> Result<String, MicroError> {
        command_output(Command::new(&self.valgrind).arg("--version"))
    }
}

fn find(path: &OsStr, name: &str) -> Option<PathBuf> {
    env::split_paths(path)
        .map(|dir| dir.join(name))
        .find(|file| file.is_file())
}

/// Runs a command and returns its standard output, or an error if it fails.
pub(super) fn command_output(command: &mut Command) -> Result<String, MicroError> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command
        .output()
        .map_err(|error| MicroError::new(format!("{program} cannot be started: {error}")))?;
    if !output.status.success() {
        return Err(MicroError::new(format!(
            "{program} failed ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
