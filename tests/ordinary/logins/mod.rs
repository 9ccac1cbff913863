//! Logins: tokens, resolvers and callouts, on every listener.
