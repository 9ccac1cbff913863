//! The help texts of `trunkline archive` and its commands. `arguments` reads their words.

use crate::description::{Description, config, operand, option};
use clap::{Arg, ArgAction};

pub(crate) const DESCRIPTION: Description = Description {
    name: "archive",
    summary: "List, verify and restore the archive of streams in an S3 bucket",
    details: "It needs no server and no store. It exits with 0 if all is good, with 1 if something is\n\
              missing or damaged, and with 2 if it could not do its work.",
    forms: &["COMMAND -c FILE [options]"],
    examples: &[
        ("See what can be restored", "archive list -c nats.conf"),
        (
            "Restore all streams into a new store",
            "archive restore -c nats.conf restored",
        ),
    ],
    arguments: Vec::new,
    commands: &[
        Description {
            name: "list",
            summary: "Show the streams, and how far back each can be restored",
            details: "It also shows the ids of deployments, and the writers of a fork.",
            forms: &["-c FILE [options]"],
            examples: &[("See what can be restored", "archive list -c nats.conf")],
            arguments: common,
            commands: &[],
        },
        Description {
            name: "verify",
            summary: "Read and check all objects",
            details: "It exits with 1 if an object is missing or damaged, or if the archive has a fork.",
            forms: &["-c FILE [options]"],
            examples: &[("Check the whole archive", "archive verify -c nats.conf")],
            arguments: common,
            commands: &[],
        },
        Description {
            name: "restore",
            summary: "Write all streams as a new store",
            details: "Afterwards, start a server with DIR as its store_dir.",
            forms: &["-c FILE [options] DIR"],
            examples: &[(
                "Restore the streams as they were at a time",
                "archive restore -c nats.conf --at 2027-01-05T09:30:00Z restored",
            )],
            arguments: || {
                let directory = operand("directory", "DIR", "The store_dir of the new store");
                [common(), vec![at(), directory.required(true)]].concat()
            },
            commands: &[],
        },
        Description {
            name: "export",
            summary: "Write one stream as a snapshot",
            details: "`nats backup restore stream` loads the snapshot into a running server.",
            forms: &["-c FILE [options] [ACCOUNT/]STREAM DIR"],
            examples: &[(
                "Get back one stream as it was at a time",
                "archive export -c nats.conf --at 2027-01-05T09:30:00Z SHOP/ORDERS orders",
            )],
            arguments: || {
                let stream = operand("stream", "STREAM", "The stream, as NAME or ACCOUNT/NAME");
                let directory = operand("directory", "DIR", "The directory for the snapshot");
                let own = vec![at(), stream.required(true), directory.required(true)];
                [common(), own].concat()
            },
            commands: &[],
        },
        Description {
            name: "resolve",
            summary: "End a fork, and let the servers upload what is missing",
            details: "A writer that you discard here is left out of all later restores.",
            forms: &["-c FILE [options]"],
            examples: &[(
                "Give up the points of a writer that `archive list` has shown",
                "archive resolve -c nats.conf --discard 5f0c2a9be1d34477",
            )],
            arguments: common,
            commands: &[],
        },
    ],
};

fn common() -> Vec<Arg> {
    vec![
        config("A configuration with the block `archive`"),
        option("deployment", "ID", "Choose one, if the prefix has several"),
        option("discard", "WRITER", "Leave out the points of this writer")
            .action(ArgAction::Append),
    ]
}

fn at() -> Arg {
    option(
        "at",
        "TIME",
        "Take the last point up to this time [default: the newest]",
    )
}
