//! Payloads within serialized values: as text, or as an array of bytes if they are not UTF-8.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Text<T, B> {
    Text(T),
    Bytes(B),
}

pub(crate) fn serialize<S: Serializer>(payload: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    let text: Text<&str, &[u8]> = match std::str::from_utf8(payload) {
        Ok(text) => Text::Text(text),
        Err(_) => Text::Bytes(payload),
    };
    text.serialize(serializer)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    Ok(match Text::<String, Vec<u8>>::deserialize(deserializer)? {
        Text::Text(text) => text.into_bytes(),
        Text::Bytes(bytes) => bytes,
    })
}

/// The same for a value that may be missing.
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
