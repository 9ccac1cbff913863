//! `scenarios` and `servers`: print what is available.

use super::choice::ServerOptions;
use super::{Failure, print};
use crate::scenario::file::ScenarioFile;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, clap::Args)]
pub(super) struct ScenarioArguments {
    /// Show this scenario as JSON
    #[arg(value_name = "SCENARIO")]
    name: Option<String>,
    /// A file of scenarios, instead of the built-in ones
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub(super) struct ServerArguments {
    #[command(flatten)]
    choice: ServerOptions,
}

pub(super) fn scenarios(arguments: &ScenarioArguments) -> Result<ExitCode, Failure> {
    let file = read(arguments.file.as_ref())?;
    if let Some(name) = &arguments.name {
        let scenario = serde_json::to_string_pretty(file.named(name)?)?;
        print(&format!("{scenario}\n"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let width = file.names().map(str::len).max().unwrap_or(0);
    let lines = file.scenarios().iter().map(|scenario| {
        format!("{:<width$}  {}", scenario.name, scenario.about)
            .trim_end()
            .to_owned()
            + "\n"
    });
    let mut text: String = lines.collect();
    if !file.groups().is_empty() {
        text += "\nGroups for `compare --scenarios`:\n";
    }
    for group in file.groups() {
        text += &format!("{:<width$}  {}\n", group.name, group.members.join(", "));
    }
    print(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// Reads the scenario file at `path`, or returns the built-in scenarios.
pub(super) fn read(path: Option<&PathBuf>) -> Result<ScenarioFile, Failure> {
    match path {
        Some(path) => Ok(ScenarioFile::read(path)?),
        None => Ok(ScenarioFile::built_in()),
    }
}

pub(super) fn servers(arguments: &ServerArguments) -> Result<ExitCode, Failure> {
    let table = arguments.choice.table()?;
    let mut text = String::new();
    for server in table.servers() {
        let program = match server.program() {
            Ok(path) => path.display().to_string(),
            Err(error) => error.to_string(),
        };
        let unsupported: Vec<String> = server.cannot.iter().map(ToString::to_string).collect();
        let command: Vec<&str> = server
            .command
            .iter()
            .chain(&server.flags)
            .map(|argument| {
                if argument.is_empty() {
                    "\"\""
                } else {
                    argument
                }
            })
            .collect();
        text += &format!("{}: {}\n", server.name, server.about);
        text += &format!(
            "  program     {program}\n  started by  {}\n",
            command.join(" ")
        );
        if !unsupported.is_empty() {
            text += &format!("  lacks       {}\n", unsupported.join(", "));
        }
    }
    print(&text)?;
    Ok(ExitCode::SUCCESS)
}
