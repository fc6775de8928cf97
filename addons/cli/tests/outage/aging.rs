//! Checks that a long-lived store keeps nothing that it shouldn't.
//!
//! The API can't show a leaked row, so these tests read every table in the database's catalog.

mod app;
mod erasure;
mod tables;
mod year;
