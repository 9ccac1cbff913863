//! `trunkline completions SHELL`: prints a shell completion script.
//!
//! `clap_complete` generates the script from the command descriptions and the option table. That
//! crate does not support flags such as `-js`, with one dash and several letters. Such a flag is
//! declared as a long flag with a marker prefix. In the generated script, the marker is then
//! rewritten to the one-dash form.

use super::{descriptions, help};
use crate::description::{Description, server_flag};
use crate::output::{show, show_error};
use clap::{Arg, Command};
use clap_complete::Shell;
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::help::{described_rows, with_dashes};
use trunkline_configuration::config::table::{OptionKind, Request};

pub(super) const DESCRIPTION: Description = Description {
    name: "completions",
    summary: "Print a shell completion script for commands and flags",
    details: "The Debian package installs the scripts for all three shells.",
    usages: &["bash|zsh|fish"],
    examples: &[BASH_EXAMPLE],
    arguments: Vec::new,
    commands: &[
        Description {
            name: "bash",
            summary: "Print the completions for bash",
            details: "The package bash-completion loads them from the folder in the example.",
            usages: &[""],
            examples: &[BASH_EXAMPLE],
            arguments: Vec::new,
            commands: &[],
        },
        Description {
            name: "zsh",
            summary: "Print the completions for zsh",
            details: "The file must be in a folder of $fpath before compinit runs.",
            usages: &[""],
            examples: &[(
                "Install them, with fpath+=(~/.zfunc) in ~/.zshrc",
                "completions zsh > ~/.zfunc/_trunkline",
            )],
            arguments: Vec::new,
            commands: &[],
        },
        Description {
            name: "fish",
            summary: "Print the completions for fish",
            details: "fish loads them from the folder in the example.",
            usages: &[""],
            examples: &[(
                "Install them for this user",
                "completions fish > ~/.config/fish/completions/trunkline.fish",
            )],
            arguments: Vec::new,
            commands: &[],
        },
    ],
};

const BASH_EXAMPLE: (&str, &str) = (
    "Install them for bash, for this user",
    "completions bash > ~/.local/share/bash-completion/completions/trunkline",
);

/// The program name in the scripts, even if the program was started through a link.
const PROGRAM: &str = "trunkline";
/// The marker that prefixes a flag with one dash and several letters.
const ONE_DASH_MARKER: &str = "ONE_DASH_";

/// Appended to the bash script. clap's script offers flags everywhere, even where a file is
/// expected. This wrapper offers them only after a dash, so that bash otherwise falls back to file
/// names.
const BASH_EPILOGUE: &str = r#"
_trunkline_without_early_flags() {
    _trunkline "$@"
    [[ $2 == -* ]] && return
    local word words=("${COMPREPLY[@]}")
    COMPREPLY=()
    for word in "${words[@]}"; do
        [[ $word == -* ]] || COMPREPLY+=("$word")
    done
}
complete -F _trunkline_without_early_flags -o bashdefault -o default trunkline
"#;

/// Appended to the fish script, to override clap's `__fish_trunkline_needs_command`, which gives up
/// at a flag such as `-js`. If the command line already has a command, the function must print that
/// command and return 1.
const FISH_EPILOGUE: &str = r#"
function __fish_trunkline_needs_command
    set -l words (commandline -opc)
    string match --invert -- '-*' $words[2]; and return 1
    return 0
end
"#;

/// Returns the exit code of the process.
pub(super) fn run(identity: &Identity, args: &[String]) -> u8 {
    let arg_strs: Vec<&str> = args.iter().map(String::as_str).collect();
    let (shell, epilogue) = match arg_strs[..] {
        ["bash"] => (Shell::Bash, BASH_EPILOGUE),
        ["zsh"] => (Shell::Zsh, ""),
        ["fish"] => (Shell::Fish, FISH_EPILOGUE),
        _ => {
            let program = &identity.program;
            show_error(format_args!(
                "{program}: {}",
                DESCRIPTION.usage_error(program, args)
            ));
            return 1;
        }
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root_command(), PROGRAM, &mut script);
    let script = String::from_utf8_lossy(&script)
        .replace(&format!("--{ONE_DASH_MARKER}"), "-")
        .replace(&format!("-l {ONE_DASH_MARKER}"), "-o ")
        .replace(ONE_DASH_MARKER, "");
    show(script + epilogue);
    0
}

fn root_command() -> Command {
    let help = Command::new("help").about(help::SUMMARY);
    Command::new(PROGRAM)
        .args(server_flags())
        .subcommands(descriptions().map(|command| command.to_clap(PROGRAM)))
        // clap's built-in `help` lists itself as a topic, which makes fish offer no topics at all.
        .disable_help_subcommand(true)
        .subcommand(help.subcommands(descriptions().map(topic)))
}

fn topic(description: &Description) -> Command {
    Command::new(description.name)
        .about(description.summary)
        .subcommands(description.commands.iter().map(topic))
}

/// Returns the server flags as the general help spells them. clap adds `--help` itself.
fn server_flags() -> Vec<Arg> {
    let mut flags = Vec::new();
    for row in
        described_rows().filter(|row| !matches!(row.kind, OptionKind::Request(Request::Help)))
    {
        for name in row.flags.iter().copied() {
            let flag = server_flag(name, row);
            flags.push(if name.len() > 1 && !with_dashes(name).starts_with("--") {
                flag.long(format!("{ONE_DASH_MARKER}{name}"))
            } else {
                flag
            });
        }
    }
    flags
}
