//! Limits of an account that change while it has streams. *Control path.*

use super::Home;
use crate::api::Server;
use crate::config::AccountLimits;
use std::rc::Rc;

impl Home {
    /// Changes what the account may store, and the limits of the server. What the account has
    /// stored already stays.
    pub fn set_limits(&mut self, limits: AccountLimits, server: &Rc<Server>) {
        if limits == self.limits && server.limits == self.server.limits {
            return;
        }
        self.limits = limits;
        self.server = Rc::clone(server);
        self.catalog.set_limits(limits);
        self.usage.set_limits(&limits);
        for key in self.by_name.values() {
            if let Some(held) = self.streams.get_mut(*key) {
                held.stream.set_limits(limits, Rc::clone(server));
            }
        }
    }
}
