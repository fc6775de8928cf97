//! Tests of other drivers and ORMs. They share one program, because linking is slow.

mod guide;
mod orm;
mod services;
mod support;
mod transfers;
