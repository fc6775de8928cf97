//! Statistics and repairs.

mod old_snapshot;
mod repairs;
mod workers_down;
