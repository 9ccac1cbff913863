//! Logins: no listener and no spelling of a token lets a client past a rule.

mod callouts;
mod doors;
mod every_listener;
mod realm;
mod resolvers;
mod spellings;
mod stored_subjects;
mod token_files;
mod token_spelling;
mod token_updates;
