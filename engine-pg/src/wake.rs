//! The channels and payloads of wakes, which [`notify`](crate::notify) sends and the
//! [`listener`](crate::listener) receives.

use std::time::Duration;

use alkstore::engine::{Topic, TopicKind};

use crate::sql::MAX_NAME;

/// How often to tell other processes that a wake is pending. Reminders wake no receivers, but keep
/// workers polling in case this process crashes before sending the wake.
pub(crate) const REMINDER_INTERVAL: Duration = Duration::from_secs(1);

/// The sender id for wakes that every process should deliver, including the one that sent them.
pub(crate) const NO_SENDER: u32 = 0;

/// Like [`NO_SENDER`], but the wake is deferred if another open transaction holds the advisory lock
/// for notifying.
pub(crate) const DEFERRABLE: u32 = u32::MAX;

/// Returns the topic's dedicated Postgres channel. Only user channels have one, and only if the
/// name is short enough not to be truncated.
pub(crate) fn notify_channel<'a>(topic: &Topic<'a>) -> Option<&'a str> {
    let has_own = topic.kind == TopicKind::Channel && topic.name.len() <= MAX_NAME;
    has_own.then_some(topic.name)
}

/// Encodes a wake for the internal channel. The engine with the id `sender` ignores the
/// notification, because it wakes its own receivers directly.
pub(crate) fn encode(sender: u32, topic: Topic<'_>) -> String {
    let kind = match topic.kind {
        TopicKind::Channel => 'c',
        TopicKind::Stream => 's',
        TopicKind::Queue => 'q',
        TopicKind::Schedules => 't',
    };
    format!("{sender:08x}{kind}{}", topic.name)
}

/// Decodes a wake into its sender and topic.
pub(crate) fn decode(payload: &str) -> Option<(u32, Topic<'_>)> {
    let (sender, topic) = payload.split_at_checked(8)?;
    let sender = u32::from_str_radix(sender, 16).ok()?;
    let (kind, name) = topic.split_at_checked(1)?;
    let kind = match kind {
        "c" => TopicKind::Channel,
        "s" => TopicKind::Stream,
        "q" => TopicKind::Queue,
        "t" => TopicKind::Schedules,
        _ => return None,
    };
    Some((sender, Topic { kind, name }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_decoded_as_it_was_encoded() {
        for topic in [
            Topic::channel("a: b"),
            Topic::stream("sé"),
            Topic::queue(""),
            Topic::SCHEDULES,
        ] {
            assert_eq!(decode(&encode(7, topic)), Some((7, topic)));
        }
        for garbage in [
            "",
            "0000000",
            "00000000",
            "00000000x",
            "zzzzzzzzq",
            "0000000éq",
        ] {
            assert_eq!(decode(garbage), None);
        }
    }

    #[test]
    fn only_a_short_user_channel_has_its_own_notify_channel() {
        assert!(notify_channel(&Topic::channel(&"a".repeat(63))).is_some());
        assert!(notify_channel(&Topic::channel(&"a".repeat(64))).is_none());
        assert!(notify_channel(&Topic::queue("a")).is_none());
    }
}
