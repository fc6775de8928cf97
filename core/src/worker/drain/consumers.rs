//! The consumers of a drain, whose handlers can put an event off.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use super::step::Turn;
use crate::engine::Engine;
use crate::error::Result;
use crate::worker::Shared;
use crate::worker::consumer::{ConsumerPart, PutOff, Tried};

/// The consumers that wait, by stream and name, each with the time of the drain at which it goes on.
#[derive(Default)]
pub(super) struct Consumers(HashMap<(String, String), (Duration, PutOff)>);

impl Consumers {
    /// Lets a consumer process a page, unless it still waits at the time `now` of the drain.
    pub(super) async fn turn<E: Engine>(
        &mut self,
        part: &ConsumerPart<E>,
        now: Duration,
        shared: &Arc<Shared<E>>,
    ) -> Result<Turn> {
        let name = (part.stream.name().to_owned(), part.consumer.clone());
        if let Some((until, _)) = self.0.get(&name).filter(|(until, _)| *until > now) {
            return Ok(Turn::Idle(Some(*until - now)));
        }
        let put_off = self.0.remove(&name).map(|(_, put_off)| put_off);
        Ok(match part.try_page(shared, put_off).await? {
            Tried::Idle => Turn::Idle(None),
            Tried::Moved => Turn::Worked,
            Tried::Stopped => Turn::Stopped,
            Tried::PutOff(time, put_off) => {
                self.0.insert(name, (now.saturating_add(time), put_off));
                Turn::Worked
            }
        })
    }
}
