//! `trunkline completions SHELL`: prints the script with which a shell completes the command line.
//!
//! `clap_complete` writes the script from the descriptions of the commands and the table of
//! options. It does not know flags such as `-js`, with one dash and several letters. So these get a
//! long name with a mark, and the mark is replaced in the finished script.

use super::{descriptions, help};
use crate::description::{Description, server_flag};
use crate::output::{show, show_error};
use clap::{Arg, Command};
use clap_complete::Shell;
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::help::{dashed, described_rows};
use trunkline_configuration::config::table::{OptionKind, Request};

pub(super) const DESCRIPTION: Description = Description {
    name: "completions",
    summary: "Print the script with which a shell completes commands and flags",
    details: "The Debian package installs the scripts for all three shells.",
    forms: &["bash|zsh|fish"],
    examples: &[FOR_BASH],
    arguments: Vec::new,
    commands: &[
        Description {
            name: "bash",
            summary: "Print the completions for bash",
            details: "The package bash-completion loads them from the folder in the example.",
            forms: &[""],
            examples: &[FOR_BASH],
            arguments: Vec::new,
            commands: &[],
        },
        Description {
            name: "zsh",
            summary: "Print the completions for zsh",
            details: "The file must be in a folder of $fpath before compinit runs.",
            forms: &[""],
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
            forms: &[""],
            examples: &[(
                "Install them for this user",
                "completions fish > ~/.config/fish/completions/trunkline.fish",
            )],
            arguments: Vec::new,
            commands: &[],
        },
    ],
};

const FOR_BASH: (&str, &str) = (
    "Install them for bash, for this user",
    "completions bash > ~/.local/share/bash-completion/completions/trunkline",
);

/// The scripts are for this name, also if a link has started the program.
const PROGRAM: &str = "trunkline";
/// Stands before the name of a flag that has one dash and several letters.
const ONE_DASH: &str = "ONE_DASH_";

/// clap's script offers flags in every place, also where a file belongs. This offers them only
/// after a dash, so that bash falls back to the names of files.
const BASH_ENDING: &str = r#"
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

/// clap's function of this name gives up at a flag such as `-js`. It must print the command and
/// fail if the line has one.
const FISH_ENDING: &str = r#"
function __fish_trunkline_needs_command
    set -l words (commandline -opc)
    string match --invert -- '-*' $words[2]; and return 1
    return 0
end
"#;

/// Returns the exit code of the process.
pub(super) fn run(identity: &Identity, words: &[String]) -> u8 {
    let words_as_text: Vec<&str> = words.iter().map(String::as_str).collect();
    let (shell, ending) = match words_as_text[..] {
        ["bash"] => (Shell::Bash, BASH_ENDING),
        ["zsh"] => (Shell::Zsh, ""),
        ["fish"] => (Shell::Fish, FISH_ENDING),
        _ => {
            let program = &identity.program;
            show_error(format_args!(
                "{program}: {}",
                DESCRIPTION.refusal(program, words)
            ));
            return 1;
        }
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut whole_program(), PROGRAM, &mut script);
    let script = String::from_utf8_lossy(&script)
        .replace(&format!("--{ONE_DASH}"), "-")
        .replace(&format!("-l {ONE_DASH}"), "-o ")
        .replace(ONE_DASH, "");
    show(script + ending);
    0
}

fn whole_program() -> Command {
    let help = Command::new("help").about(help::SUMMARY);
    Command::new(PROGRAM)
        .args(server_flags())
        .subcommands(descriptions().map(|it| it.to_clap(PROGRAM)))
        // clap's own `help` has itself as a topic, and fish then offers no topic at all.
        .disable_help_subcommand(true)
        .subcommand(help.subcommands(descriptions().map(topic)))
}

fn topic(description: &Description) -> Command {
    Command::new(description.name)
        .about(description.summary)
        .subcommands(description.commands.iter().map(topic))
}

/// The flags that the general help describes, as it spells them. clap adds `--help` itself.
fn server_flags() -> Vec<Arg> {
    let mut flags = Vec::new();
    for row in described_rows().filter(|it| !matches!(it.kind, OptionKind::Request(Request::Help)))
    {
        for name in row.flags.iter().copied() {
            let flag = server_flag(name, row);
            flags.push(if name.len() > 1 && !dashed(name).starts_with("--") {
                flag.long(format!("{ONE_DASH}{name}"))
            } else {
                flag
            });
        }
    }
    flags
}
