//! The load generator against real servers, and against one that makes mistakes.

#![allow(clippy::unwrap_used, reason = "a test may end here")]

mod broker;
mod command;
mod drivers;
mod engine;
mod markup;

mod cli_listing;
mod cli_rejections;
mod cli_run;
mod cli_sweep;
mod cli_thresholds;
mod cli_users;
mod clusters;
mod compare_servers;
mod drivers_bytes;
mod drivers_mosquitto;
mod drivers_redis;
mod faults;
mod load_finds_mistakes;
mod load_on_a_server_that_stalls;
mod load_over_tls;
mod load_over_unix;
mod load_rejections;
mod load_whole_scenarios;
mod micro_command;
mod mqtt;
mod order;
mod replicas;
mod report_files;
mod report_html;
mod report_markdown;
mod running;
mod servers_start;
mod several_loads;
mod shares;
mod streaming;
mod streams;
