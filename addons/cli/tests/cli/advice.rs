//! What the CLI and the dashboard advise after an outage, and what happens if an operator follows it.

mod branches;
mod children;
mod death_handlers;
mod expired;
mod groups;
mod keys;
mod longer_retries;
mod output;
mod sagas;
mod service;
mod stored_failures;
