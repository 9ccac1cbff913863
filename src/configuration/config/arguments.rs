//! Constructors for the clap arguments of the program's commands.
//!
//! *Control path.* No I/O.

use clap::{Arg, ArgAction, ValueHint};

/// A flag without a value. A one-letter name becomes a short flag.
pub fn switch(name: &str, help: &'static str) -> Arg {
    named_flag(name).help(help).action(ArgAction::SetTrue)
}

/// A flag with a value. Values named `FILE` or `DIR` get shell completion.
pub fn option(name: &str, value_name: &str, help: impl Into<String>) -> Arg {
    with_value(named_flag(name).help(help.into()), value_name)
}

/// A positional argument, shown as `value_name` in the help.
pub fn operand(name: &'static str, value_name: &str, help: &'static str) -> Arg {
    let operand = with_value(Arg::new(name).help(help), value_name);
    match operand.get_value_hint() {
        // With `ValueHint::Other`, zsh lists the flags at this position but does not insert them.
        ValueHint::Other => operand.value_hint(ValueHint::Unknown),
        _ => operand,
    }
}

fn named_flag(name: &str) -> Arg {
    let flag = Arg::new(name.to_owned());
    match name.len() {
        1 => flag.short(name.chars().next()),
        _ => flag.long(name.to_owned()),
    }
}

fn with_value(argument: Arg, value_name: &str) -> Arg {
    let hint = match value_name {
        "FILE" | "PATH" | "FILE|TOKEN" => ValueHint::FilePath,
        "DIR" | "FROM" | "TO" => ValueHint::DirPath,
        _ => ValueHint::Other,
    };
    argument.value_name(value_name.to_owned()).value_hint(hint)
}
