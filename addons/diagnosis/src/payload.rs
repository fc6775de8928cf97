//! Validating JSON that an operator has typed.

use alkstore::engine::check_payload;
use serde_json::value::RawValue;

use crate::Result;

/// Parses a payload from a command line or a form. `example` shows how to type a string there.
pub fn parse(text: &str, example: &str) -> Result<Box<RawValue>> {
    let invalid =
        |error| format!("the payload is not JSON: {error}; strings need quotes, as in {example}");
    let payload = serde_json::from_str(text).map_err(|error| error.to_string());
    Ok(payload.and_then(validate).map_err(invalid)?)
}

/// Checks that a handler can decode the payload. Returns the original text, because decoding and
/// re-encoding it would round long numbers.
pub fn validate(payload: Box<RawValue>) -> Result<Box<RawValue>, String> {
    check_payload(payload.get()).map_err(|error| format!("{error:#}"))?;
    Ok(payload)
}
