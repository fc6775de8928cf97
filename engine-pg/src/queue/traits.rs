//! The engine traits of the optional features that are built on queues.

mod fan_ins;
mod policies;
mod workflows;
