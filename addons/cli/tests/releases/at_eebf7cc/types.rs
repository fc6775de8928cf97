//! Frozen: the exhaustive struct that 0.1.7 added.
//!
//! Nothing here runs. A new field, which the API listing accepts, fails to compile.

use alkstore::engine::Stamp;

const _: fn(i64) -> Stamp = Stamp;
