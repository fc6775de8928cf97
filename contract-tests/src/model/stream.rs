//! Operations on streams.

use alkstore::Result;
use proptest::collection::vec;
use proptest::prelude::*;

use super::engine::EngineUnderTest;
use super::observation::Observation;
use super::operation::Operation;
use super::values::{Payload, either, key, limit, offset, payload};
use crate::Harness;
use crate::support::publish_mixed;

pub(super) const STREAMS: [&str; 2] = ["s0", "s1"];
pub(super) const CONSUMERS: [&str; 2] = ["c0", "c1"];

type Key = Option<&'static str>;

/// An operation on a stream. Its first number selects the stream, and the second the consumer.
#[derive(Debug, Clone)]
pub(super) enum StreamOperation {
    Publish(usize, Payload),
    PublishWithKey(usize, Key, Payload),
    PublishBatch(usize, Vec<(Key, Payload)>),
    ReadSince(usize, i64, i64),
    ReadFromConsumer(usize, usize, i64),
    SaveOffset(usize, usize, i64),
    GetOffset(usize, usize),
    Rewind(usize, usize, i64),
    Trim(usize, i64),
}

pub(super) fn operation() -> impl Strategy<Value = StreamOperation> {
    use StreamOperation as Op;
    let batch = vec((key(), payload()), 0..=4);
    prop_oneof![
        2 => (either(), payload()).prop_map(|(stream, payload)| Op::Publish(stream, payload)),
        2 => (either(), key(), payload())
            .prop_map(|(stream, key, payload)| Op::PublishWithKey(stream, key, payload)),
        1 => (either(), batch).prop_map(|(stream, events)| Op::PublishBatch(stream, events)),
        2 => (either(), offset(), limit())
            .prop_map(|(stream, offset, limit)| Op::ReadSince(stream, offset, limit)),
        1 => (either(), either(), limit())
            .prop_map(|(stream, consumer, limit)| Op::ReadFromConsumer(stream, consumer, limit)),
        2 => (either(), either(), offset())
            .prop_map(|(stream, consumer, offset)| Op::SaveOffset(stream, consumer, offset)),
        1 => (either(), either()).prop_map(|(stream, consumer)| Op::GetOffset(stream, consumer)),
        1 => (either(), offset()).prop_map(|(stream, up_to)| Op::Trim(stream, up_to)),
    ]
}

/// Returns sequences of operations on streams, with rewinds among them.
pub(super) fn sequence_with_rewinds() -> impl Strategy<Value = Vec<Operation>> {
    let rewind = (either(), either(), offset())
        .prop_map(|(stream, consumer, offset)| StreamOperation::Rewind(stream, consumer, offset));
    let any = (either(), prop_oneof![3 => operation(), 1 => rewind]);
    vec(
        any.prop_map(|(store, one)| Operation::Stream(store, one)),
        1..80,
    )
}

impl<H: Harness> EngineUnderTest<'_, H> {
    pub(super) async fn stream(
        &mut self,
        store: usize,
        operation: &StreamOperation,
    ) -> Result<Observation> {
        use StreamOperation as Op;
        let stream = |number: &usize| self.stores[store].stream(STREAMS[*number]);
        match operation {
            Op::Publish(number, payload) => {
                let offset = stream(number)?.publish(payload).await?;
                Ok(Observation::Offsets(vec![offset]))
            }
            Op::PublishWithKey(number, key, payload) => {
                let offset = stream(number)?.publish_with_key(*key, payload).await?;
                Ok(Observation::Offsets(vec![offset]))
            }
            Op::PublishBatch(number, events) => Ok(Observation::Offsets(
                if events.iter().any(|(key, _)| key.is_some()) {
                    publish_mixed(&self.stores[store], STREAMS[*number], events).await?
                } else {
                    let payloads = events.iter().map(|(_, payload)| payload);
                    stream(number)?.typed().each(payloads).send().await?
                },
            )),
            Op::ReadSince(number, offset, limit) => {
                let events = stream(number)?.read_since(*offset, *limit).await?;
                Ok(Observation::Events(events))
            }
            Op::ReadFromConsumer(number, consumer, limit) => {
                let consumer = CONSUMERS[*consumer];
                let events = stream(number)?.read_from_consumer(consumer, *limit).await?;
                Ok(Observation::Events(events))
            }
            Op::SaveOffset(number, consumer, offset) => {
                let consumer = CONSUMERS[*consumer];
                let moved = stream(number)?.save_offset(consumer, *offset).await?;
                Ok(Observation::Flag(moved))
            }
            Op::GetOffset(number, consumer) => {
                let saved = stream(number)?.get_offset(CONSUMERS[*consumer]).await?;
                Ok(Observation::Count(saved))
            }
            Op::Rewind(number, consumer, offset) => {
                let moved = stream(number)?
                    .rewind(CONSUMERS[*consumer], *offset)
                    .await?;
                Ok(Observation::Flag(moved))
            }
            Op::Trim(number, up_to) => {
                let trimmed = stream(number)?.trim_to(*up_to).await?;
                Ok(Observation::Count(
                    i64::try_from(trimmed).unwrap_or(i64::MAX),
                ))
            }
        }
    }
}
