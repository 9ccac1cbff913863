//! Listeners, configuration files and logs as operators have them.
