//! The functions that other clients call in SQL.

mod clients;
mod commands;
mod sql_producers;
