//! The help texts of `trunkline archive` and its subcommands. The arguments are parsed in
//! `arguments`.

use crate::description::{Description, config, operand, option, switch};
use clap::{Arg, ArgAction};

pub(crate) const DESCRIPTION: Description = Description {
    name: "archive",
    summary: "List, verify and restore the archive of streams in an S3 bucket",
    details: "Needs no server or store. Exits with 0 if every stream is complete up to the printed\n\
              time, 1 if it reports a gap, a loss or damage, and 2 if the command failed.",
    usages: &["COMMAND -c FILE [options]"],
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
            details: "Compares the object names in the bucket with the servers' checkpoints. Also shows\n\
                      deployment IDs and the writers of a fork. Given a stream, shows that stream's\n\
                      restore points, which helps to choose a time for --at.",
            usages: &["-c FILE [options] [[ACCOUNT/]STREAM]"],
            examples: &[
                ("See what can be restored", "archive list -c nats.conf"),
                (
                    "Find the last restore point before a purge",
                    "archive list -c nats.conf ORDERS",
                ),
            ],
            arguments: || {
                let stream = operand("stream", "STREAM", "The stream, as NAME or ACCOUNT/NAME");
                [reading_command_arguments(), vec![stream]].concat()
            },
            commands: &[],
        },
        Description {
            name: "verify",
            summary: "Read and check all objects",
            details: "Exits with 1 if a stream has a gap or a loss, if an object is missing or damaged, or if the\n\
                      archive has a fork. With --at, each stream must reach that time.",
            usages: &["-c FILE [options]"],
            examples: &[("Check the whole archive", "archive verify -c nats.conf")],
            arguments: reading_command_arguments,
            commands: &[],
        },
        Description {
            name: "restore",
            summary: "Restore all streams into a new store",
            details: "Afterwards, start a server with DIR as its store_dir. If interrupted, run it again: it\n\
                      keeps what it has downloaded.",
            usages: &["-c FILE [options] DIR"],
            examples: &[(
                "Restore the streams to a point in time",
                "archive restore -c nats.conf --at 2027-01-05T09:30:00Z restored",
            )],
            arguments: || {
                let directory = operand("directory", "DIR", "The store_dir of the new store");
                let acks = switch(
                    "latest-acks",
                    "Keep each stream's last acks and deletions, though jobs may then be missing",
                );
                [
                    reading_command_arguments(),
                    vec![acks, directory.required(true)],
                ]
                .concat()
            },
            commands: &[],
        },
        Description {
            name: "export",
            summary: "Export one stream as a snapshot",
            details: "`nats backup restore stream` loads the snapshot into a running server.",
            usages: &["-c FILE [options] [ACCOUNT/]STREAM DIR"],
            examples: &[(
                "Recover one stream to a point in time",
                "archive export -c nats.conf --at 2027-01-05T09:30:00Z SHOP/ORDERS orders",
            )],
            arguments: || {
                let stream = operand("stream", "STREAM", "The stream, as NAME or ACCOUNT/NAME");
                let directory = operand("directory", "DIR", "The directory for the snapshot");
                let own = vec![stream.required(true), directory.required(true)];
                [reading_command_arguments(), own].concat()
            },
            commands: &[],
        },
        Description {
            name: "resolve",
            summary: "Resolve a fork, so that the servers upload missing data",
            details: "A writer that you discard here is excluded from all later restores.",
            usages: &["-c FILE [options]"],
            examples: &[(
                "Discard the restore points of a writer shown by `archive list`",
                "archive resolve -c nats.conf --discard 5f0c2a9be1d34477",
            )],
            arguments: || {
                let text = "Dismiss a loss, or a stream that vanished without being deleted";
                let forget = option("forget", "ID", text).action(ArgAction::Append);
                [common_arguments(), vec![forget]].concat()
            },
            commands: &[],
        },
    ],
};

fn common_arguments() -> Vec<Arg> {
    vec![
        config("Configuration file with an `archive` block"),
        option("deployment", "ID", "Deployment, if the prefix has several"),
        option("discard", "WRITER", "Ignore this writer's restore points")
            .action(ArgAction::Append),
    ]
}

/// Returns the arguments of the subcommands that read restore points.
fn reading_command_arguments() -> Vec<Arg> {
    let at = "Use the last restore points up to this time [default: latest]";
    let bucket_at = "Read a versioned bucket as it was at this time";
    let extra = vec![
        option("at", "TIME", at),
        option("bucket-at", "TIME", bucket_at),
    ];
    [common_arguments(), extra].concat()
}
