//! Frozen: the variant that 0.1.6 added.
//!
//! Nothing here runs. A new field, which the API listing accepts, fails to compile.

use alkstore::RestartRisk;

const _: fn(String) -> RestartRisk = |step| RestartRisk::ReplacedSignal { step };
