//! Tests of other drivers and ORMs. They share one program, because linking is slow.

mod guide;
mod orm;
mod services;
mod support;
mod transfers;

// Included by path, because the rest of that crate takes minutes to compile.
#[path = "../../../../contract-tests/src"]
#[allow(dead_code, unused_imports, reason = "we use only part of it")]
mod contract_tests {
    pub mod postgres_server;
}

use contract_tests::postgres_server;
