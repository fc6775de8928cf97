//! Serde adapter that writes payload bytes as a string, or as a byte array if they aren't UTF-8.

use std::fmt;

use serde::de::value::SeqAccessDeserializer;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub(crate) fn serialize<S: Serializer>(payload: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    match std::str::from_utf8(payload) {
        Ok(text) => text.serialize(serializer),
        Err(_) => payload.serialize(serializer),
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    deserializer.deserialize_any(TextOrBytes)
}

/// Accepts either form. An untagged enum would buffer the input first, using 32 bytes of memory per
/// array element.
struct TextOrBytes;

impl<'de> Visitor<'de> for TextOrBytes {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text or an array of bytes")
    }

    fn visit_str<X>(self, text: &str) -> Result<Vec<u8>, X> {
        Ok(text.into())
    }

    fn visit_bytes<X>(self, bytes: &[u8]) -> Result<Vec<u8>, X> {
        Ok(bytes.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, bytes: A) -> Result<Vec<u8>, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(bytes))
    }
}

/// The same adapter for an optional payload.
pub(crate) mod optional {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(
        value: &Option<Vec<u8>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => super::serialize(value, serializer),
            None => serializer.serialize_none(),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Vec<u8>>, D::Error> {
        #[derive(Deserialize)]
        struct Given(#[serde(with = "super")] Vec<u8>);

        Ok(Option::<Given>::deserialize(deserializer)?.map(|given| given.0))
    }
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use crate::engine::StreamEvent;

    #[rstest]
    #[case(b"{\"a\": \"\\u0000\"}", "\"{\\\"a\\\": \\\"\\\\u0000\\\"}\"")]
    #[case(b"", "\"\"")]
    #[case(&[0xff, 0], "[255,0]")]
    fn payloads_are_exact(#[case] payload: &[u8], #[case] written: &str) {
        let event = StreamEvent::new("s", 1, payload.to_vec(), 0);
        let text = serde_json::to_string(&event).expect("an event can be written");
        assert!(text.contains(&format!("\"payload\":{written}")), "{text}");
        let read: StreamEvent = serde_json::from_str(&text).expect("and read");
        assert_eq!(read, event);
    }
}
