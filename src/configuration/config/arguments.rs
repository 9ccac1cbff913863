//! The kinds of arguments that the program's commands take, as clap describes them.
//!
//! *Control path.* Pure.

use clap::{Arg, ArgAction, ValueHint};

/// A flag without a value. A name of one letter gets one dash.
pub fn switch(name: &str, help: &'static str) -> Arg {
    named(name).help(help).action(ArgAction::SetTrue)
}

/// A flag with a value. The shells complete a `FILE` and a `DIR`.
pub fn option(name: &str, value: &str, help: impl Into<String>) -> Arg {
    with_value(named(name).help(help.into()), value)
}

/// An argument without a flag, which the help shows as `value`.
pub fn operand(name: &'static str, value: &str, help: &'static str) -> Arg {
    let operand = with_value(Arg::new(name).help(help), value);
    match operand.get_value_hint() {
        // While zsh waits for such a value, it lists the flags but inserts none.
        ValueHint::Other => operand.value_hint(ValueHint::Unknown),
        _ => operand,
    }
}

fn named(name: &str) -> Arg {
    let flag = Arg::new(name.to_owned());
    match name.len() {
        1 => flag.short(name.chars().next()),
        _ => flag.long(name.to_owned()),
    }
}

fn with_value(argument: Arg, value: &str) -> Arg {
    let hint = match value {
        "FILE" | "PATH" | "FILE|TOKEN" => ValueHint::FilePath,
        "DIR" | "FROM" | "TO" => ValueHint::DirPath,
        _ => ValueHint::Other,
    };
    argument.value_name(value.to_owned()).value_hint(hint)
}
