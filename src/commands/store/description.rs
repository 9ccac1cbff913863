//! The help texts of `trunkline store` and its subcommands.

use crate::description::{Description, config, operand, option, switch};
use clap::{Arg, ArgAction};

pub(crate) const DESCRIPTION: Description = Description {
    name: "store",
    summary: "Check, repair or convert the store of a stopped server",
    details: "Exits with 0 on success, 1 if a stream is damaged or cannot be converted, and 2 if\n\
              the command failed.",
    usages: &[
        "check|repair|detach|downgrade DIR [-c FILE]",
        "import|export FROM TO [options]",
    ],
    examples: &[
        ("Verify all streams", "store check /var/lib/trunkline"),
        (
            "Copy a nats-server store into a new store",
            "store import /var/lib/nats /var/lib/trunkline",
        ),
    ],
    arguments: Vec::new,
    commands: &[
        Description {
            name: "check",
            summary: "Verify the files of all streams without changing them",
            details: "Exits with 0 if all streams are intact, and 1 otherwise.",
            usages: &["DIR [-c FILE]"],
            examples: &[
                ("Verify all streams", "store check /var/lib/trunkline"),
                (
                    "Verify an encrypted store",
                    "store check /var/lib/trunkline -c nats.conf",
                ),
            ],
            arguments: in_place_arguments,
            commands: &[],
        },
        Description {
            name: "repair",
            summary: "Rebuild each damaged stream from its intact data",
            details: "Needs disk space for a copy of the stream. The old files are kept until you remove them.",
            usages: &["DIR [-c FILE]"],
            examples: &[(
                "Recover an offline stream",
                "store repair /var/lib/trunkline",
            )],
            arguments: in_place_arguments,
            commands: &[],
        },
        Description {
            name: "detach",
            summary: "Convert a cluster member's store for a standalone server",
            details: "Each replica becomes a stream. If the command is interrupted, run it again.",
            usages: &["DIR [-c FILE]"],
            examples: &[(
                "Run one server without its cluster",
                "store detach /var/lib/trunkline",
            )],
            arguments: in_place_arguments,
            commands: &[],
        },
        Description {
            name: "downgrade",
            summary: "Convert a store so that an earlier release can use it",
            details: "Run it as the server's user. If the command is interrupted, run it again.",
            usages: &["DIR [-c FILE] [--to RELEASE]"],
            examples: &[(
                "Prepare a rollback to release 0.3",
                "store downgrade /var/lib/trunkline",
            )],
            arguments: || {
                let to = option(
                    "to",
                    "RELEASE",
                    "The release to downgrade to: 0.3 to 0.6 [default: 0.3]",
                );
                [in_place_arguments(), vec![to]].concat()
            },
            commands: &[],
        },
        Description {
            name: "import",
            summary: "Copy a store of nats-server or nats-streaming-server into a new store",
            details: "The old store is not modified. For nats-streaming-server, also pass that server's\n\
                      flags, because its files do not record its limits.",
            usages: &["FROM TO [options]"],
            examples: &[(
                "Preview the import and the space it needs",
                "store import /var/lib/nats /var/lib/trunkline --dry-run",
            )],
            arguments: || [copy_arguments(), streaming_flags()].concat(),
            commands: &[],
        },
        Description {
            name: "export",
            summary: "Copy a store into a new store for nats-server",
            details: "Trunkline's store is not modified.",
            usages: &["FROM TO [options]"],
            examples: &[(
                "Go back to nats-server",
                "store export /var/lib/trunkline /var/lib/nats",
            )],
            arguments: || [copy_arguments(), vec![domain_flag()]].concat(),
            commands: &[],
        },
    ],
};

/// The flags common to all conversions. `Conversion::from_args` parses these, as well as
/// `streaming_flags` and `domain_flag`.
pub(crate) fn conversion_flags() -> Vec<Arg> {
    vec![
        switch(
            "dry-run",
            "Only report what would be migrated, and any blockers",
        ),
        option("skip", "STREAM", "Skip this stream; may be repeated").action(ArgAction::Append),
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
            "Treat all nats-streaming-server messages as plaintext",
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

fn in_place_arguments() -> Vec<Arg> {
    let directory = operand("directory", "DIR", "The store_dir of the server");
    vec![directory.required(true), key_config_flag()]
}

fn copy_arguments() -> Vec<Arg> {
    let from = operand("from", "FROM", "The store_dir to read").required(true);
    let to = operand("to", "TO", "The store_dir to write; must not hold a store").required(true);
    [vec![from, to, key_config_flag()], conversion_flags()].concat()
}

fn key_config_flag() -> Arg {
    config("Configuration file with the key of an encrypted store")
}
