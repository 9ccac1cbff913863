//! The help texts of `trunkline store` and its subcommands.

use crate::description::{Description, config, operand, option, switch};
use clap::{Arg, ArgAction};

pub(crate) const DESCRIPTION: Description = Description {
    name: "store",
    summary: "Check, repair or convert the store of a stopped server",
    details: "It exits with 0 if all is good, with 1 if a stream is damaged or cannot move, and with 2 if\n\
              it could not do its work.",
    forms: &[
        "check|repair|detach|downgrade DIR [-c FILE]",
        "import|export FROM TO [options]",
    ],
    examples: &[
        ("Verify all streams", "store check /var/lib/trunkline"),
        (
            "Copy a store of nats-server into a new one",
            "store import /var/lib/nats /var/lib/trunkline",
        ),
    ],
    arguments: Vec::new,
    commands: &[
        Description {
            name: "check",
            summary: "Verify the files of all streams, and change nothing",
            details: "It exits with 0 if all streams are intact, and with 1 if one is not.",
            forms: &["DIR [-c FILE]"],
            examples: &[
                ("Verify all streams", "store check /var/lib/trunkline"),
                (
                    "Verify an encrypted store",
                    "store check /var/lib/trunkline -c nats.conf",
                ),
            ],
            arguments: in_place,
            commands: &[],
        },
        Description {
            name: "repair",
            summary: "Give each damaged stream new files with all that is intact",
            details: "It needs disk space for a copy of the stream. The old files stay until you remove them.",
            forms: &["DIR [-c FILE]"],
            examples: &[(
                "Bring back a stream that is offline",
                "store repair /var/lib/trunkline",
            )],
            arguments: in_place,
            commands: &[],
        },
        Description {
            name: "detach",
            summary: "Make the store of a cluster's server that of a single server",
            details: "Each replica becomes a stream. If the command is interrupted, run it again.",
            forms: &["DIR [-c FILE]"],
            examples: &[(
                "Go on with one server, without its cluster",
                "store detach /var/lib/trunkline",
            )],
            arguments: in_place,
            commands: &[],
        },
        Description {
            name: "downgrade",
            summary: "Convert a store so that an earlier release can use it",
            details: "Run it as the user of the server. If the command is interrupted, run it again.",
            forms: &["DIR [-c FILE] [--to RELEASE]"],
            examples: &[(
                "Prepare the way back to release 0.3",
                "store downgrade /var/lib/trunkline",
            )],
            arguments: || {
                let to = option(
                    "to",
                    "RELEASE",
                    "The release to go back to: 0.3 to 0.6 [default: 0.3]",
                );
                [in_place(), vec![to]].concat()
            },
            commands: &[],
        },
        Description {
            name: "import",
            summary: "Copy a store of nats-server or nats-streaming-server into a new store",
            details: "The old store stays as it is. For the files of nats-streaming-server, add the flags of that\n\
                      server, because its files do not have its limits.",
            forms: &["FROM TO [options]"],
            examples: &[(
                "See what would move, and how much space it needs",
                "store import /var/lib/nats /var/lib/trunkline --dry-run",
            )],
            arguments: || [copying(), streaming_flags()].concat(),
            commands: &[],
        },
        Description {
            name: "export",
            summary: "Copy a store into a new store for nats-server",
            details: "Trunkline's store stays as it is.",
            forms: &["FROM TO [options]"],
            examples: &[(
                "Go back to nats-server",
                "store export /var/lib/trunkline /var/lib/nats",
            )],
            arguments: || [copying(), vec![domain_flag()]].concat(),
            commands: &[],
        },
    ],
};

/// The flags common to all conversions. `Transfer::from_words` parses these and the next two
/// groups.
pub(crate) fn transfer_flags() -> Vec<Arg> {
    vec![
        switch(
            "dry-run",
            "Only say what would move, and what stands in the way",
        ),
        option("skip", "STREAM", "Leave this stream out; may be repeated")
            .action(ArgAction::Append),
        switch(
            "accept-loss",
            "Convert a stream even if a part of it is lost",
        ),
    ]
}

/// The flags for the files of nats-streaming-server.
pub(crate) fn streaming_flags() -> Vec<Arg> {
    vec![
        option(
            "crc-poly",
            "NUMBER",
            "The file_crc_poly of nats-streaming-server",
        ),
        switch(
            "not-encrypted",
            "Take all messages of nats-streaming-server as plain",
        ),
    ]
}

/// The flag for converting back to nats-server.
pub(crate) fn domain_flag() -> Arg {
    option(
        "domain",
        "NAME",
        "The JetStream domain of the nats-server that gets MQTT sessions",
    )
}

fn in_place() -> Vec<Arg> {
    let directory = operand("directory", "DIR", "The store_dir of the server");
    vec![directory.required(true), key()]
}

fn copying() -> Vec<Arg> {
    let from = operand("from", "FROM", "The store_dir to read").required(true);
    let to = operand("to", "TO", "The store_dir to write, which has no store yet").required(true);
    [vec![from, to, key()], transfer_flags()].concat()
}

fn key() -> Arg {
    config("The configuration with the key of an encrypted store")
}
