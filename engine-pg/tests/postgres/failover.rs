//! Server failures, read-only standbys and replication.

mod read_only;
mod replica_role;
mod replication;
mod server;
