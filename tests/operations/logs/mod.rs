//! The lines of the log, and where they go.

mod log_goes_to_syslog;
mod log_is_reopened;
mod log_is_rotated;
mod log_lines_as_json;
mod log_lines_for_the_journal;
mod log_on_a_full_disk;
mod log_quotes_invalid_input;
mod repeated_errors_are_counted;
mod trace_shows_both_directions;
