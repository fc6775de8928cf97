//! Encoding and decoding JSON payloads.
//!
//! `serde_json` can write values that it can't read back, such as NaN or very deeply nested ones.
//! The encoder rejects these so that they are never stored. Checking a `serde_json::Value`
//! beforehand wouldn't cover other payload types.

mod buffer;
mod finite;
pub(crate) mod text;

use std::{fmt, io};

use serde::Serialize;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor,
};
use serde_json::de::SliceRead;
use serde_json::ser::{CompactFormatter, Formatter};
use smallvec::SmallVec;

use crate::error::CodecError;
use crate::error::{Error, Result};
use buffer::Buffer;
use finite::Finite;

/// The deepest nesting of arrays and objects that `serde_json` can decode.
const MAX_DEPTH: usize = 127;

/// A death notice wraps a payload in one more object. The second extra level is for serde_json's
/// `arbitrary_precision` feature, under which [`DepthCheck`] sees a number as an object.
const MAX_STORED_DEPTH: usize = MAX_DEPTH + 2;

/// Default exclusive limit on the size of an encoded payload, in bytes.
pub(crate) const DEFAULT_LIMIT: usize = 256 << 20;
/// Maximum total size of one call's payloads, unless the per-payload limit is higher. Postgres
/// limits a statement to less than 1 GiB.
const MAX_BATCH_BYTES: usize = 512 << 20;

/// Each job needs far more memory than its payload, so the limit in bytes isn't enough.
const MAX_BATCH_LENGTH: usize = 10_000_000;

/// Encodes a payload to exactly the bytes of `serde_json::to_vec`.
///
/// Returns [`Error::Codec`] if that fails, if the value nests deeper than 127 containers, or if it
/// holds NaN, infinity or raw JSON that could not be decoded again. Stops with
/// [`Error::PayloadTooLarge`] at `limit` bytes.
pub(crate) fn encode<P: Serialize + ?Sized>(payload: &P, limit: usize) -> Result<Vec<u8>> {
    let mut buffer = Buffer::with_capacity(128);
    write(&mut buffer, payload, limit)?;
    Ok(buffer.bytes)
}

fn write<P: Serialize + ?Sized>(buffer: &mut Buffer, payload: &P, limit: usize) -> Result<()> {
    buffer.limit_next(limit);
    let mut serializer = serde_json::Serializer::with_formatter(
        &mut *buffer,
        DepthLimitedFormatter { levels: MAX_DEPTH },
    );
    let written = payload.serialize(Finite(&mut serializer));
    if buffer.has_reached_limit() {
        return Err(Error::PayloadTooLarge { limit });
    }
    written.map_err(|error| codec("the payload cannot be encoded", error))
}

#[cold]
fn batch_too_large(max: usize) -> Error {
    Error::InvalidArgument {
        argument: "payloads",
        value: "too large".to_owned(),
        reason: format!("a batch must have at most {max} bytes; split it").into(),
    }
}

/// Several payloads, encoded as by [`encode`] into one buffer.
pub(crate) struct Encoded {
    bytes: Vec<u8>,
    ends: SmallVec<[usize; 1]>,
}

impl Encoded {
    pub(crate) fn new<'p, P: Serialize + ?Sized + 'p>(
        payloads: impl ExactSizeIterator<Item = &'p P>,
        limit: usize,
    ) -> Result<Self> {
        if payloads.len() > MAX_BATCH_LENGTH {
            let reason = "a batch must have at most ten million jobs or events; split it";
            return Err(crate::error::refused("payloads", payloads.len(), reason));
        }
        let max = limit.max(MAX_BATCH_BYTES);
        let expected = payloads.len().min(1 << 16);
        let mut buffer = Buffer::with_capacity(128 * expected);
        let mut ends = SmallVec::with_capacity(expected);
        for payload in payloads {
            write(&mut buffer, payload, limit)?;
            if buffer.bytes.len() > max {
                return Err(batch_too_large(max));
            }
            ends.push(buffer.bytes.len());
        }
        Ok(Self {
            bytes: buffer.bytes,
            ends,
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |end| {
            let payload = &self.bytes[start..*end];
            start = *end;
            payload
        })
    }
}

const WRONG_TYPE: &str = "the payload is not of the type that was asked for";
/// The end of [`WRONG_TYPE`], for values other than payloads.
pub(crate) const OTHER_TYPE: &str = "is not of the type that was asked for";

/// Decodes stored bytes; [`Error::Codec`] if they are not a `T`.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    match serde_json::from_slice(bytes) {
        // serde_json reports its recursion limit as a syntax error.
        Err(error) if error.is_syntax() && has_safe_depth(bytes) => {
            T::deserialize(&mut without_depth_limit(bytes))
        }
        result => result,
    }
    .map_err(|error| codec(WRONG_TYPE, error))
}

fn without_depth_limit(bytes: &[u8]) -> serde_json::Deserializer<SliceRead<'_>> {
    let mut values = serde_json::Deserializer::from_slice(bytes);
    values.disable_recursion_limit();
    values
}

/// Whether `bytes` is valid JSON that can't exhaust the stack.
#[cold]
fn has_safe_depth(bytes: &[u8]) -> bool {
    let mut values = without_depth_limit(bytes);
    let levels = MAX_STORED_DEPTH;
    DepthCheck { levels }.deserialize(&mut values).is_ok() && values.end().is_ok()
}

/// Checks that `text` is JSON that a handler could decode. This doesn't build the value, so it uses
/// little memory.
///
/// # Errors
///
/// [`Error::Codec`] if the JSON is malformed, contains an out-of-range number, or is nested more
/// than 127 levels deep.
///
/// ```
/// assert!(alkstore::engine::check_payload("[1,]").is_err());
/// ```
pub fn check_payload(text: &str) -> Result<()> {
    check(text, MAX_DEPTH).map_err(|error| codec("the payload cannot be decoded", error))
}

fn check(text: &str, levels: usize) -> serde_json::Result<()> {
    let mut values = serde_json::Deserializer::from_str(text);
    DepthCheck { levels }.deserialize(&mut values)?;
    values.end()
}

fn codec(context: &'static str, source: serde_json::Error) -> Error {
    Error::Codec(CodecError { context, source })
}

/// Returns the levels left after entering an array or object, or an error if none were left.
fn enter(levels: usize) -> io::Result<usize> {
    if levels == 0 {
        let reason = "it nests deeper than 127 arrays and objects";
        return Err(io::Error::other(reason));
    }
    Ok(levels - 1)
}

/// Checks that raw JSON can be decoded again, without keeping its value: it may nest too deep, or
/// hold numbers or strings that no decoder accepts.
struct DepthCheck {
    /// How many more levels may be entered.
    levels: usize,
}

impl<'de> DeserializeSeed<'de> for DepthCheck {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for DepthCheck {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<X>(self) -> Result<(), X> {
        Ok(())
    }

    fn visit_bool<X>(self, _: bool) -> Result<(), X> {
        Ok(())
    }

    fn visit_i64<X>(self, _: i64) -> Result<(), X> {
        Ok(())
    }

    fn visit_u64<X>(self, _: u64) -> Result<(), X> {
        Ok(())
    }

    fn visit_f64<X>(self, _: f64) -> Result<(), X> {
        Ok(())
    }

    fn visit_str<X>(self, _: &str) -> Result<(), X> {
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let levels = enter(self.levels).map_err(A::Error::custom)?;
        while items.next_element_seed(Self { levels })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let levels = enter(self.levels).map_err(A::Error::custom)?;
        while entries.next_key_seed(Self { levels })?.is_some() {
            entries.next_value_seed(Self { levels })?;
        }
        Ok(())
    }
}

/// The compact formatter with a limit to the nesting depth. Serialization recurses only through
/// this type, so a value of any depth is refused before it can exhaust the stack.
struct DepthLimitedFormatter {
    /// How many more levels may be entered.
    levels: usize,
}

impl Formatter for DepthLimitedFormatter {
    fn begin_array<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.levels = enter(self.levels)?;
        CompactFormatter.begin_array(writer)
    }

    fn end_array<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.levels += 1;
        CompactFormatter.end_array(writer)
    }

    fn begin_object<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.levels = enter(self.levels)?;
        CompactFormatter.begin_object(writer)
    }

    fn end_object<W: io::Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.levels += 1;
        CompactFormatter.end_object(writer)
    }

    fn write_raw_fragment<W: io::Write + ?Sized>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        check(fragment, self.levels).map_err(|error| io::Error::other(error.to_string()))?;
        CompactFormatter.write_raw_fragment(writer, fragment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Serializer;
    use serde::ser::SerializeSeq;
    use serde_json::{Value, json};

    fn encode(payload: &impl Serialize) -> Result<Vec<u8>> {
        super::encode(payload, DEFAULT_LIMIT)
    }

    /// Nested arrays, created while they are serialized.
    struct Deep(usize);

    impl Serialize for Deep {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            let mut seq = serializer.serialize_seq(None)?;
            if self.0 > 1 {
                seq.serialize_element(&Deep(self.0 - 1))?;
            }
            seq.end()
        }
    }

    #[test]
    fn the_bytes_are_those_of_serde_json() {
        #[derive(Serialize)]
        enum Shape {
            Unit,
            Tuple(i8, f64),
            Struct {
                name: &'static str,
                none: Option<u64>,
            },
        }
        let values = (
            json!({"b": [1, {}, []], "a": "\u{0}\u{7f}é🦀", "max": u64::MAX, "min": i64::MIN}),
            [
                Shape::Unit,
                Shape::Tuple(-1, 0.1),
                Shape::Struct {
                    name: "x\n",
                    none: None,
                },
            ],
            (
                u128::MAX,
                i128::MIN,
                0.1f32,
                'c',
                std::net::Ipv4Addr::LOCALHOST,
            ),
        );
        let plain = serde_json::to_vec(&values).expect("serde_json encodes it");
        assert_eq!(encode(&values).expect("so do we"), plain);
    }

    #[test]
    fn nan_is_refused_in_every_kind_of_container() {
        #[derive(Serialize)]
        struct Newtype(f32);
        #[derive(Serialize)]
        struct Pair(u8, f64);
        #[derive(Serialize)]
        struct Named {
            float: f64,
        }
        #[derive(Serialize)]
        enum Variant {
            Newtype(f64),
            Tuple(u8, f64),
            Struct { float: f64 },
        }
        let encode_all = |float: f64, short: f32| {
            [
                encode(&float),
                encode(&Some(float)),
                encode(&vec![float]),
                encode(&(0, float)),
                encode(&std::collections::BTreeMap::from([("key", float)])),
                encode(&Newtype(short)),
                encode(&Pair(0, float)),
                encode(&Named { float }),
                encode(&Variant::Newtype(float)),
                encode(&Variant::Tuple(0, float)),
                encode(&Variant::Struct { float }),
            ]
        };
        assert!(encode_all(0.5, 0.5).iter().all(Result::is_ok));
        for encoded in encode_all(f64::NAN, f32::INFINITY) {
            assert!(matches!(encoded, Err(Error::Codec(_))), "{encoded:?}");
        }
    }

    #[test]
    fn the_deepest_value_reads_back() {
        let bytes = encode(&Deep(127)).expect("127 levels are allowed");
        assert!(decode::<Value>(&bytes).is_ok());
        assert!(matches!(encode(&Deep(128)), Err(Error::Codec(_))));
    }

    #[test]
    fn a_very_deep_value_does_not_exhaust_the_stack() {
        assert!(matches!(encode(&Deep(100_000)), Err(Error::Codec(_))));
        let stored = "[".repeat(100_000) + &"]".repeat(100_000);
        assert!(decode::<Value>(stored.as_bytes()).is_err());
    }

    #[test]
    fn siblings_do_not_add_up() {
        let wide = vec![[[1u8]]; 1000];
        assert!(encode(&wide).is_ok());
    }
}
