//! Topics: the names that receivers listen to.

/// Something that receivers can watch for changes, such as a channel, stream or queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Topic<'a> {
    /// Kind of the topic. A queue and a channel of the same name are two topics.
    pub kind: TopicKind,
    /// Name, unique within its kind.
    pub name: &'a str,
}

/// Kind of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum TopicKind {
    /// A channel of `notify`.
    Channel,
    /// A stream; a publish wakes it.
    Stream,
    /// A queue; an enqueue and a retry wake it.
    Queue,
    /// All schedules; a new or changed schedule wakes them.
    Schedules,
}

impl<'a> Topic<'a> {
    /// Topic of all schedules.
    pub const SCHEDULES: Topic<'static> = Topic {
        kind: TopicKind::Schedules,
        name: "schedules",
    };

    /// Returns the topic of a channel.
    #[must_use]
    pub fn channel(name: &'a str) -> Self {
        Self {
            kind: TopicKind::Channel,
            name,
        }
    }

    /// Returns the topic of a stream.
    #[must_use]
    pub fn stream(name: &'a str) -> Self {
        Self {
            kind: TopicKind::Stream,
            name,
        }
    }

    /// Returns the topic of a queue.
    #[must_use]
    pub fn queue(name: &'a str) -> Self {
        Self {
            kind: TopicKind::Queue,
            name,
        }
    }
}

/// Set of topics to wake after a commit.
#[derive(Debug, Clone, Default)]
pub struct TopicSet(Vec<(TopicKind, Box<str>)>);

impl TopicSet {
    /// Adds a topic if it is not in the set.
    pub fn add(&mut self, topic: Topic<'_>) {
        if !self.iter().any(|known| known == topic) {
            self.0.push((topic.kind, topic.name.into()));
        }
    }

    /// Returns the topics in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = Topic<'_>> {
        self.0
            .iter()
            .map(|(kind, name)| Topic { kind: *kind, name })
    }
}
