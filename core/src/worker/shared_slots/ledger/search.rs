//! Visits every state that three sources can reach, looking for lost slots, wrong choices and starvation.

use std::collections::HashSet;

use super::{AccountId, Ledger};

/// What a source knows from its own calls, independently of the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Source {
    id: AccountId,
    priority: i64,
    max: usize,
    is_closed: bool,
    wants: bool,
    granted: usize,
    taken: usize,
    /// Which sources of the same priority were served while this one had nothing.
    overtaken_by: [bool; 3],
}

impl Source {
    fn held(&self) -> usize {
        self.granted + self.taken
    }

    fn could_use_slot(&self) -> bool {
        self.wants && self.held() < self.max
    }
}

#[derive(Clone, Copy)]
enum Event {
    Wake,
    Pause,
    Take,
    Finish,
    Close,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    size: usize,
    ledger: Ledger,
    sources: [Source; 3],
}

impl World {
    fn new(size: usize, sources: [(i64, usize); 3]) -> Self {
        let mut ledger = Ledger::new(size);
        let sources = sources.map(|(priority, max)| Source {
            id: ledger.open(priority, max),
            priority,
            max,
            is_closed: false,
            wants: true,
            granted: 0,
            taken: 0,
            overtaken_by: [false; 3],
        });
        Self {
            size,
            ledger,
            sources,
        }
    }

    /// Returns `None` if the event can't happen now.
    fn after(mut self, index: usize, event: Event) -> Option<Self> {
        let (ledger, source) = (&mut self.ledger, &mut self.sources[index]);
        match event {
            Event::Finish => {
                source.taken = source.taken.checked_sub(1)?;
                ledger.give_back(source.id);
            }
            _ if source.is_closed => return None,
            Event::Wake => {
                source.wants = true;
                ledger.set_wants(source.id, true);
            }
            Event::Take => {
                assert_eq!(ledger.take(source.id), source.granted);
                source.taken += std::mem::take(&mut source.granted);
            }
            Event::Pause => {
                (source.wants, source.granted, source.overtaken_by) = (false, 0, [false; 3]);
                ledger.set_wants(source.id, false);
            }
            Event::Close => {
                (source.wants, source.granted, source.is_closed) = (false, 0, true);
                ledger.close(source.id);
            }
        }
        while let Some(id) = self.ledger.grant() {
            self.check_grant(id);
        }
        let held: usize = self.sources.iter().map(Source::held).sum();
        let is_needed = self.sources.iter().any(Source::could_use_slot);
        assert!(held <= self.size, "too many slots: {self:?}");
        assert!(held == self.size || !is_needed, "a slot was lost: {self:?}");
        Some(self)
    }

    fn check_grant(&mut self, id: AccountId) {
        let index = self
            .sources
            .iter()
            .position(|source| source.id == id)
            .unwrap();
        let winner = self.sources[index].clone();
        assert!(winner.could_use_slot(), "{self:?}");
        for rival in self
            .sources
            .iter_mut()
            .filter(|rival| rival.could_use_slot())
        {
            assert!(winner.priority >= rival.priority);
            if winner.priority == rival.priority {
                assert!(winner.held() <= rival.held());
                assert!(!rival.overtaken_by[index], "{rival:?} is starving");
                rival.overtaken_by[index] = rival.held() == 0;
            }
        }
        self.sources[index].granted += 1;
        self.sources[index].overtaken_by = [false; 3];
    }
}

#[test]
fn no_order_of_events_loses_a_slot_or_starves_a_source() {
    let setups = [
        [(0, 1), (0, 2), (0, 3)],
        [(0, 3), (0, 3), (1, 2)],
        [(-1, 3), (1, 1), (0, 2)],
    ];
    let mut pending =
        Vec::from_iter((1..=3).flat_map(|size| setups.map(|setup| World::new(size, setup))));
    let mut seen = HashSet::new();
    while let Some(world) = pending.pop() {
        for event in [
            Event::Wake,
            Event::Pause,
            Event::Take,
            Event::Finish,
            Event::Close,
        ] {
            let next = (0..3).filter_map(|index| world.clone().after(index, event));
            pending.extend(next.filter(|next| seen.insert(next.clone())));
        }
    }
    assert!(seen.len() > 1000, "{}", seen.len());
}
